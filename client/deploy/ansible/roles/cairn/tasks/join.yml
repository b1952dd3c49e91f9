- name: Check for an existing configuration
  ansible.builtin.stat:
    path: /etc/cairn/cairn.toml
  register: cairn_config

- name: Check for a credential left by a failed run
  ansible.builtin.stat:
    path: "{{ cairn_join_file }}"
  register: cairn_left

- name: Issue a credential to a new host
  when: not (cairn_config.stat.exists or cairn_left.stat.exists or ansible_check_mode)
  block:
    - name: Create the credential
      ansible.builtin.command:
        argv: [cairn, access, create, "{{ cairn_name }}", --role, "{{ cairn_roles | join(',') }}"]
      delegate_to: "{{ cairn_admin_host }}"
      register: cairn_credential
      failed_when: false
      no_log: true

    # no_log also hides the error message.
    - name: Report why the credential could not be created
      ansible.builtin.fail:
        msg: >-
          {{ cairn_admin_host }} reported: {{ cairn_credential.stderr or cairn_credential.msg }}
          (If there is no cluster yet, add -e cairn_new_cluster=true.)
      when: cairn_credential.rc != 0

    - name: Store the credential
      ansible.builtin.copy:
        content: "{{ cairn_credential.stdout }}\n"
        dest: "{{ cairn_join_file }}"
        mode: "0600"
      no_log: true

# Metadata servers join one at a time.
- name: Set up the host
  ansible.builtin.command:
    argv: "{{ ['cairn', 'setup', 'join'] + ([cairn_join_file] if cairn_has_file else []) + cairn_options }}"
  vars:
    cairn_has_file: "{{ cairn_left.stat.exists or not cairn_config.stat.exists }}"
  throttle: 1
  register: cairn_setup
  changed_when: cairn_setup.rc == 0 and (cairn_setup.stdout | from_json).changed

- name: Remove the copy of the credential
  ansible.builtin.file:
    path: "{{ cairn_join_file }}"
    state: absent
