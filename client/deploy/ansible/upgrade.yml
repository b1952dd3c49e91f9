- name: Upgrade Cairn, one host at a time
  hosts: cairn
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the host
      ansible.builtin.import_role:
        name: cairn
        tasks_from: upgrade
