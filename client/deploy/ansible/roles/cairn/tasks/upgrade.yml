- name: Install the package
  ansible.builtin.import_tasks: package.yml
  vars:
    cairn_allows_downgrade: true

# Independent of the installation result, so that a failed run resumes where it stopped.
- name: Find the services that still run the old binary
  ansible.builtin.shell: |
    for unit in cairn-meta cairn-node cairn-mover cairn-console cairn-export cairn-block; do
      process=$(systemctl show --property MainPID --value $unit)
      [ "$process" = 0 ] || [ "/proc/$process/exe" -ef /usr/bin/cairn ] || echo $unit
    done
  register: cairn_stale
  changed_when: false
  check_mode: false

- name: Switch these services to the new binary
  vars:
    cairn_exports: "{{ cairn_stale.stdout_lines | intersect(['cairn-export', 'cairn-block']) }}"
    cairn_others: "{{ cairn_stale.stdout_lines | difference(cairn_exports) }}"
    cairn_is_needed: "{{ cairn_others | intersect(['cairn-meta', 'cairn-node']) | length > 0 }}"
  block:
    - name: Wait until the host can be restarted safely
      ansible.builtin.command:
        argv: "{{ ['cairn', 'upgrade', 'wait', cairn_name] + cairn_wait_options }}"
      delegate_to: "{{ cairn_admin_host }}"
      when: cairn_is_needed

    - name: Reload the exports, keeping their connections
      ansible.builtin.command:
        argv: "{{ ['systemctl', 'reload'] + cairn_exports }}"
      when: cairn_exports | length > 0

    # The reservation ends only when both the node and the metadata server have restarted.
    - name: Restart the servers
      ansible.builtin.command:
        argv: "{{ ['systemctl', 'try-restart', 'cairn-mover', 'cairn-console']
          + (['cairn-meta', 'cairn-node'] if cairn_is_needed else []) }}"
      when: cairn_others | length > 0

    - name: End the reservation of the restart
      ansible.builtin.command:
        argv: [cairn, upgrade, wait, "{{ cairn_name }}", --done]
      delegate_to: "{{ cairn_admin_host }}"
      when: cairn_is_needed
