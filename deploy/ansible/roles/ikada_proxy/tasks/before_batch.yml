---
# A role's variables cannot be read for another machine, and facts can. A wrong workload fails here, before anything changes.
- name: Note the machine's services and its node
  ansible.builtin.set_fact:
    ikada_proxy_own_services: "{{ ikada_proxy_list | map(attribute='service') }}"
    ikada_proxy_own_node: "{{ ikada_proxy_node }}"

- name: List the node of each machine # noqa: run-once[task]
  ansible.builtin.set_fact:
    ikada_proxy_batch_nodes: "{{ dict(ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars, 'ikada_proxy_own_node'))) }}"
  run_once: true

- name: Find the machines that share this one's node
  ansible.builtin.set_fact:
    ikada_proxy_batch: "{{ ikada_proxy_batch_nodes | dict2items | selectattr('value', 'eq', ikada_proxy_own_node) | map(attribute='key') }}"

- name: Note which calls fail before the batch
  ikada_batch_calls:
    step: before
    machines: "{{ ikada_proxy_batch }}"
    services: "{{ ikada_proxy_batch | map('extract', hostvars, 'ikada_proxy_own_services') | flatten }}"
    seconds: "{{ ikada_proxy_baseline_seconds | int }}"
  delegate_to: "{{ ikada_proxy_node }}"
  when: ikada_proxy_check | bool and inventory_hostname == ikada_proxy_batch[0]
  register: ikada_proxy_baseline
