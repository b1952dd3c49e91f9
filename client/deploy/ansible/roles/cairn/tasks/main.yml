- name: Copy the package
  ansible.builtin.copy:
    src: "{{ cairn_package }}"
    dest: "{{ cairn_package_copy }}"
    mode: "0644"

- name: Install the .deb
  ansible.builtin.apt:
    deb: "{{ cairn_package_copy }}"
  when: cairn_package.endswith('.deb')

- name: Install the .rpm
  ansible.builtin.dnf:
    name: "{{ cairn_package_copy }}"
    disable_gpg_check: true
  when: cairn_package.endswith('.rpm')

# Only on request: a host that was installed anew must not create a second cluster.
- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ ['cairn', 'setup', 'new', '--role', cairn_roles | join(',')] + cairn_options }}"
  register: cairn_setup
  changed_when: cairn_setup.rc == 0 and (cairn_setup.stdout | from_json).changed
  when: cairn_creates

- name: Join the cluster
  ansible.builtin.import_tasks: join.yml
  when: not cairn_creates
