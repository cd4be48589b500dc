---
# The file has a line for each proxy. `ikada-dp leave` deletes a token, and then all proxies join again.
# A removal of the package deletes the file.
- name: Read the arguments of the last joins
  ansible.builtin.shell:
    cmd: |
      set -o pipefail
      last=$(cat /etc/ikada/ansible-proxy.json 2> /dev/null)
      tokens=$(find /etc/ikada/dp -maxdepth 1 -name '*.token' 2> /dev/null | wc -l)
      if [ "$tokens" -ge "$(wc -l <<< "$last")" ]; then echo "$last"; fi
    executable: /bin/bash
  register: ikada_proxy_last
  changed_when: false

- name: Find the services that have joined on this machine
  ansible.builtin.find:
    paths: /etc/ikada
    patterns: "*.token"
    recurse: true
    depth: 2
  register: ikada_proxy_tokens

- name: Begin the list of this run's arguments
  ansible.builtin.set_fact:
    ikada_proxy_wanted_lines: []
    ikada_proxy_has_joined: false

- name: Join the mesh with each proxy
  ansible.builtin.include_tasks: join.yml
  loop: "{{ ikada_proxy_list }}"
  loop_control:
    loop_var: ikada_proxy_current
    label: "{{ ikada_proxy_current.enroll | join(' ') }}"

# Unlike its resources, this record stays when a service has no instance for a while.
- name: Record on the node that the services have had an instance
  ansible.builtin.file:
    path: /var/lib/ikada-ansible/services/{{ item.mesh }}/{{ item.service }}
    state: directory
    mode: "0755"
  delegate_to: "{{ ikada_proxy_node }}"
  loop: "{{ ikada_proxy_list | selectattr('service', 'ne', '') }}"
  loop_control:
    label: "{{ item.service }}"

- name: Record the arguments
  ansible.builtin.copy:
    content: "{{ ikada_proxy_wanted_lines | join('\n') }}"
    dest: /etc/ikada/ansible-proxy.json
    mode: "0644"

- name: Hot restart the proxies that run a replaced ikada-dp or Envoy
  ansible.builtin.shell:
    cmd: |
      set -e -o pipefail
      for unit in $(systemctl list-units --state active --plain --no-legend 'ikada-dp@*' | cut -d ' ' -f 1); do
        main=$(systemctl show --property MainPID --value "$unit")
        # After a hot restart the old Envoy stays for a while, so one current Envoy is enough.
        # Other children, such as an ingress's tunnel process, run ikada-dp.
        envoys=$(for child in $(cat /proc/"$main"/task/*/children); do readlink "/proc/$child/exe" || true; done | sed '\|^/usr/bin/ikada-dp$|d')
        if [ "$(readlink "/proc/$main/exe")" != /usr/bin/ikada-dp ] || ! grep -qv ' (deleted)$' <<< "$envoys"; then
          systemctl reload "$unit"
          reloaded=yes
        fi
      done
      if [ -n "${reloaded-}" ]; then
        systemctl try-restart ikada-dp-firewall ikada-dp-dns 'ikada-dp-docker@*' 'ikada-dp-podman@*'
        echo reloaded
      fi
    executable: /bin/bash
  register: ikada_proxy_reload
  changed_when: ikada_proxy_reload.stdout != ""
