---
- name: Join the mesh, unless this proxy has joined with these arguments
  vars:
    ikada_proxy_flags: "{{ ikada_proxy_service['join'] | default([]) }}"
    ikada_proxy_wanted: "{{ {'zone': ikada_proxy_zone, 'enroll': ikada_proxy_service.enroll, 'join': ikada_proxy_flags} | to_json(sort_keys=true) }}"
  block:
    - name: Get a token from the zone
      ansible.builtin.command:
        argv: "{{ ['ikadactl', 'enroll'] + ikada_proxy_service.enroll }}"
      delegate_to: "{{ ikada_proxy_node }}"
      when: ikada_proxy_wanted not in ikada_proxy_last.stdout_lines
      register: ikada_proxy_token
      changed_when: true
      no_log: true

    # Without no_log, Ansible writes the token to the machine's journal.
    - name: Start the proxy
      ansible.builtin.command:
        argv: "{{ ['ikada-dp', 'join', '-'] + ikada_proxy_flags }}"
        stdin: "{{ ikada_proxy_token.stdout }}"
      when: ikada_proxy_wanted not in ikada_proxy_last.stdout_lines
      register: ikada_proxy_joined
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report why the proxy has not joined
      ansible.builtin.fail:
        msg: "{{ ikada_proxy_joined.stderr | default('') or ikada_proxy_joined.msg | default('') }}"
      when: ikada_proxy_joined is not skipped and ikada_proxy_joined.rc | default(1) != 0

    - name: Add the arguments to the list
      ansible.builtin.set_fact:
        ikada_proxy_wanted_lines: "{{ ikada_proxy_wanted_lines + [ikada_proxy_wanted] }}"
