---
- name: Join the mesh, unless this proxy has joined with these arguments
  vars:
    ikada_proxy_wanted: >-
      {{ {'zone': ikada_proxy_zone, 'enroll': ikada_proxy_current.enroll, 'join': ikada_proxy_current['join']} | to_json(sort_keys=true) }}
    ikada_proxy_must_join: "{{ ikada_proxy_wanted not in ikada_proxy_last.stdout_lines }}"
    ikada_proxy_is_adopted: "{{ 'new' in ikada_proxy_novelty.stdout_lines | default([]) }}"
  block:
    # --adopt would make a strict service permissive again.
    - name: Find out whether the service is new
      ansible.builtin.script:
        cmd: is-new-service.sh {{ ikada_proxy_current.mesh | quote }} {{ ikada_proxy_current.service | quote }}
        executable: /bin/bash
      delegate_to: "{{ ikada_proxy_node }}"
      when:
        - ikada_proxy_must_join
        - ikada_proxy_current.adopt
        - ikada_proxy_current.service ~ '.token' not in ikada_proxy_tokens.files | map(attribute='path') | map('basename')
      register: ikada_proxy_novelty
      changed_when: false

    # With the throttle, the first machines of a service do not write its policy at the same time.
    - name: Get a token from the zone
      ansible.builtin.command:
        argv: "{{ ['ikadactl', 'enroll'] + ikada_proxy_current.enroll + (['--adopt'] if ikada_proxy_is_adopted else []) }}"
      delegate_to: "{{ ikada_proxy_node }}"
      throttle: 1
      when: ikada_proxy_must_join
      register: ikada_proxy_token
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report why there is no token
      ansible.builtin.fail:
        msg: "{{ ikada_proxy_token.stderr | default('') or ikada_proxy_token.msg | default('') }}"
      when: ikada_proxy_token is not skipped and ikada_proxy_token.rc | default(1) != 0

    # Without no_log, Ansible writes the token to the machine's journal.
    - name: Start the proxy
      ansible.builtin.command:
        argv: "{{ ['ikada-dp', 'join', '-'] + ikada_proxy_current['join'] }}"
        stdin: "{{ ikada_proxy_token.stdout }}"
      when: ikada_proxy_must_join
      register: ikada_proxy_joined
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report why the proxy has not joined
      ansible.builtin.fail:
        msg: "{{ ikada_proxy_joined.stderr | default('') or ikada_proxy_joined.msg | default('') }}"
      when: ikada_proxy_joined is not skipped and ikada_proxy_joined.rc | default(1) != 0

    # Only the standard output of `enroll` has the token.
    - name: Show who can call the service, and who may be locked out
      vars:
        ikada_proxy_output: "{{ ikada_proxy_token.stderr_lines + ikada_proxy_joined.stderr_lines + ikada_proxy_joined.stdout_lines }}"
      ansible.builtin.debug:
        msg: "{{ ikada_proxy_output }}"
      when:
        - ikada_proxy_must_join
        - ikada_proxy_is_adopted or ikada_proxy_output | select('match', 'Note|Warning') is any

    - name: Add the arguments to the list
      ansible.builtin.set_fact:
        ikada_proxy_wanted_lines: "{{ ikada_proxy_wanted_lines + [ikada_proxy_wanted] }}"
        ikada_proxy_has_joined: "{{ ikada_proxy_has_joined or ikada_proxy_must_join }}"
