---
# Every node is asked, also with --limit. A first node that has lost its disk must join the others, and not create a second cluster.
- name: Find the nodes that have data
  ansible.builtin.stat:
    path: /var/lib/ikada-cp/IDENTITY
    get_checksum: false
  delegate_to: "{{ item }}"
  loop: "{{ ikada_cluster_nodes }}"
  register: ikada_cluster_data

- name: Note the members
  ansible.builtin.set_fact:
    ikada_cluster_members: "{{ ikada_cluster_data.results | selectattr('stat.exists') | map(attribute='item') }}"
    ikada_cluster_options: "{{ ['--advertise', ikada_cluster_advertise] if ikada_cluster_advertise else [] }}"

- name: Start the members
  ansible.builtin.systemd_service:
    name: ikada-cp
    enabled: true
    state: started
  when: inventory_hostname in ikada_cluster_members

# A first node that could not reach its global has data, and is not part of that global yet.
- name: Find out whether an earlier run was interrupted
  ansible.builtin.stat:
    path: /etc/ikada/init-unfinished
    get_checksum: false
  register: ikada_cluster_unfinished

- name: Create the cluster
  when: (ikada_cluster_members == [] or ikada_cluster_unfinished.stat.exists) and inventory_hostname == ikada_cluster_nodes[0]
  block:
    - name: Get the zone's token from the global
      ansible.builtin.command:
        argv: [ikadactl, enroll, --zone, "{{ ikada_cluster_zone }}"]
      delegate_to: "{{ ikada_cluster_global_nodes | first | default(inventory_hostname) }}"
      when: ikada_cluster_global_nodes != []
      register: ikada_cluster_zone_token
      changed_when: true
      no_log: true

    # The input and the output are tokens. Without no_log, Ansible writes a task's input to the machine's journal.
    - name: Create the first node
      ansible.builtin.shell:
        cmd: >-
          ikada-cp init {{ '--global' if ikada_cluster_is_global else '-' if ikada_cluster_global_nodes else '' }}
          {{ '--production' if ikada_cluster_production | bool else '' }}
          {{ (ikada_cluster_options + ikada_cluster_init) | map('quote') | join(' ') }} > /dev/null
        stdin: "{{ ikada_cluster_zone_token.stdout | default('') }}"
      register: ikada_cluster_created
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report why the first node was not created
      ansible.builtin.fail:
        msg: "{{ ikada_cluster_created.stderr | default('') or ikada_cluster_created.msg | default('') }}"
      when: ikada_cluster_created is not skipped and ikada_cluster_created.rc | default(1) != 0

- name: Add the other nodes
  when: inventory_hostname not in (ikada_cluster_members or ikada_cluster_nodes[:1])
  block:
    - name: Get a join token from a member
      ansible.builtin.command:
        argv: [ikadactl, enroll, --node, --uses, "1"]
      delegate_to: "{{ (ikada_cluster_members or ikada_cluster_nodes) | first }}"
      register: ikada_cluster_token
      changed_when: true
      no_log: true

    - name: Join the cluster
      ansible.builtin.command:
        argv: "{{ ['ikada-cp', 'join', '-'] + ikada_cluster_options }}"
        stdin: "{{ ikada_cluster_token.stdout }}"
      register: ikada_cluster_joined
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report why the node has not joined
      ansible.builtin.fail:
        msg: "{{ ikada_cluster_joined.stderr | default('') or ikada_cluster_joined.msg | default('') }}"
      when: ikada_cluster_joined is not skipped and ikada_cluster_joined.rc | default(1) != 0

# A node restarts only while its cluster is healthy, so a restart that goes wrong stops the others.
- name: Restart the nodes that run a replaced program, one at a time
  ansible.builtin.shell:
    cmd: |
      set -e
      wait_until_healthy() {
        timeout 300 sh -c 'until ikadactl cluster status --check > /dev/null; do sleep 1; done' || ikadactl cluster status --check >&2
      }
      wait_until_healthy
      if [ "$(readlink "/proc/$(systemctl show --property MainPID --value ikada-cp)/exe")" != /usr/bin/ikada-cp ]; then
        systemctl restart ikada-cp
        wait_until_healthy
        echo restarted
      fi
  throttle: 1
  register: ikada_cluster_restart
  changed_when: ikada_cluster_restart.stdout == "restarted"
