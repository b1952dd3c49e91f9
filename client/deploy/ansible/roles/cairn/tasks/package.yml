- name: Copy the package
  ansible.builtin.copy:
    src: "{{ cairn_package }}"
    dest: "{{ cairn_package_copy }}"
    mode: "0644"

- name: Install the .deb
  ansible.builtin.apt:
    deb: "{{ cairn_package_copy }}"
    allow_downgrade: "{{ cairn_allows_downgrade | default(false) }}"
  when: cairn_package.endswith('.deb')

- name: Install the .rpm
  ansible.builtin.dnf:
    name: "{{ cairn_package_copy }}"
    disable_gpg_check: true
    allow_downgrade: "{{ cairn_allows_downgrade | default(false) }}"
  when: cairn_package.endswith('.rpm')
