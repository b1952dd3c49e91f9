- name: Install the package
  ansible.builtin.import_tasks: package.yml

# Only on request: a reinstalled host must not create a second cluster.
- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ ['cairn', 'setup', 'new', '--role', cairn_roles | join(',')] + cairn_options }}"
  register: cairn_setup
  changed_when: cairn_setup.rc == 0 and (cairn_setup.stdout | from_json).changed
  when: cairn_creates

- name: Join the cluster
  ansible.builtin.import_tasks: join.yml
  when: not cairn_creates
