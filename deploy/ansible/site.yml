---
- name: Install the packages of the nodes
  hosts: ikada_globals:ikada_zones
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: ikada_install
      ikada_install_node: true

- name: Run the global
  hosts: ikada_globals
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: ikada_cluster
      ikada_cluster_is_global: true

- name: Run the zones
  hosts: ikada_zones
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: ikada_cluster
      ikada_cluster_global_nodes: "{{ groups.ikada_globals | default([]) }}"

- name: Run the proxies, batch by batch
  hosts: ikada_proxies
  become: true
  gather_facts: false
  any_errors_fatal: true
  # The last size repeats. Ansible reads no inventory variable here, so set this one with -e.
  serial: "{{ ikada_batches | default([1, '10%', '25%']) }}"
  tasks:
    - name: Begin the batch
      ansible.builtin.import_role:
        name: ikada_proxy
        tasks_from: before_batch.yml

    - name: Install the packages
      ansible.builtin.import_role:
        name: ikada_install
      vars:
        ikada_install_proxy: true

    - name: Join and reload the proxies
      ansible.builtin.import_role:
        name: ikada_proxy

    - name: End the batch
      ansible.builtin.import_role:
        name: ikada_proxy
        tasks_from: after_batch.yml
