- name: Install Cairn
  hosts: cairn
  become: true
  gather_facts: false
  roles: [cairn]
