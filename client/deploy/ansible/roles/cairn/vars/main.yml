cairn_package_copy: /var/cache/cairn{{ cairn_package | splitext | last }}
cairn_join_file: /root/.cairn-join.cairn
cairn_creates: "{{ cairn_new_cluster | bool and inventory_hostname == cairn_admin_host }}"
cairn_options: "{{ ['--json', '--name', cairn_name] + ['--device'] | product(cairn_devices) | flatten + cairn_setup_options }}"
