- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Install smartctl, which reads the health of the disks
  ansible.builtin.package:
    name: smartmontools
  when: cairn_smartmontools | bool and 'node' in cairn_roles

# Only on request: a reinstalled host must not create a second cluster.
- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ ['cairn', 'setup', 'new', '--role', cairn_roles | join(',')] + cairn_naming + cairn_options }}"
  vars:
    cairn_naming: "{{ ['--cluster-name', cairn_cluster_name | string] if cairn_cluster_name else [] }}"
  register: cairn_setup
  changed_when: cairn_setup.rc == 0 and (cairn_setup.stdout | from_json).changed
  when: cairn_creates

- name: Join the cluster
  ansible.builtin.import_tasks: join.yml
  when: not cairn_creates
