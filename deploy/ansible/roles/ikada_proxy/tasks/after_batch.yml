---
- name: Note whether a proxy of the machine has changed
  ansible.builtin.set_fact:
    ikada_proxy_has_changed: "{{ ikada_proxy_has_joined or ikada_proxy_reload is changed }}"

# A batch that an earlier run has left unfinished is watched even if this run has changed nothing.
- name: Stop if the batch has made calls fail
  ikada_batch_calls:
    step: "{{ 'after' if ikada_proxy_must_watch else 'discard' }}"
    machines: "{{ ikada_proxy_batch }}"
    services: "{{ ikada_proxy_batch | map('extract', hostvars, 'ikada_proxy_own_services') | flatten }}"
    seconds: "{{ ikada_proxy_watch_seconds | int }}"
  vars:
    ikada_proxy_must_watch: >-
      {{ ikada_proxy_check | bool
         and (ikada_proxy_baseline.resumed or ikada_proxy_batch | map('extract', hostvars, 'ikada_proxy_has_changed') is any) }}
  delegate_to: "{{ ikada_proxy_node }}"
  when: inventory_hostname == ikada_proxy_batch[0]
  register: ikada_proxy_verdict

- name: Show what was measured
  ansible.builtin.debug:
    msg: "{{ ikada_proxy_verdict.summary }}"
  when: ikada_proxy_verdict.summary is defined
