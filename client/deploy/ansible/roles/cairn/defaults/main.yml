# client/guide/install/ansible.md describes these variables. cairn_package and cairn_admin_host have no default.
cairn_roles: [node, hypervisor]
cairn_devices: []
cairn_name: "{{ inventory_hostname }}"
cairn_setup_options: []
cairn_wait_options: []
cairn_new_cluster: false
cairn_cluster_name: ""
cairn_smartmontools: true
