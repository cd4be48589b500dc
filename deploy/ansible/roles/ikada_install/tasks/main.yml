---
- name: Find the package manager
  ansible.builtin.stat:
    path: /usr/bin/apt-get
    get_checksum: false
  register: ikada_install_apt

- name: Find an Envoy of the machine's own
  ansible.builtin.shell:
    cmd: PATH=$PATH:/usr/local/bin command -v envoy || true
  when: ikada_install_proxy
  register: ikada_install_own_envoy
  changed_when: false

- name: Choose the packages
  vars:
    ikada_install_envoy_package: >-
      {{ ikada_install_proxy and ikada_install_envoy == '' and ikada_install_own_envoy.stdout == ''
         and query('fileglob', ikada_install_packages ~ '/ikada-envoy*') != [] }}
    ikada_install_names: >-
      {{ (['ikadactl', 'ikada-cp'] if ikada_install_node else [])
         + (['ikada-dp'] if ikada_install_proxy else [])
         + (['ikada-envoy'] if ikada_install_envoy_package | bool else []) }}
    ikada_install_patterns: >-
      {{ ikada_install_names | map('regex_replace', '$', '_*.deb' if ikada_install_apt.stat.exists else '-*.rpm') }}
    ikada_install_found: >-
      {{ query('fileglob', *([ikada_install_packages] | product(ikada_install_patterns) | map('path_join'))) }}
    ikada_install_copies: >-
      {{ ikada_install_found | map('basename') | map('regex_replace', '^', '/var/cache/ikada/') }}
  block:
    - name: Check that there is one file for each package
      ansible.builtin.assert:
        that: ikada_install_found | length == ikada_install_names | length
        fail_msg: "{{ ikada_install_packages }} must have one file for each of {{ ikada_install_patterns | join(', ') }}. Run `make packages`."
        quiet: true

    - name: Copy the packages
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: /var/cache/ikada/
        mode: "0644"
      loop: "{{ ikada_install_found }}"

    # With any_errors_fatal, one node that fails keeps the packages from all machines.
    - name: Check the running node with the new release
      ansible.builtin.script:
        cmd: check-upgrade.sh {{ ikada_install_copies | map('quote') | join(' ') }}
        executable: /bin/bash
      environment:
        IGNORED_NOTES: "{{ ikada_install_check_ignore }}"
      when: ikada_install_node and ikada_install_check | bool
      register: ikada_install_checked
      changed_when: false

    - name: Show the result of the check
      ansible.builtin.debug:
        var: ikada_install_checked.stdout_lines
      when: ikada_install_checked.stdout | default('') != ""

    # Ansible's apt module takes one file at a time, and ikada-cp needs the ikadactl of its own version.
    # dnf installs an older file without being asked to.
    - name: Install the packages
      ansible.builtin.command:
        argv: >-
          {{ (['apt-get', '--allow-downgrades'] if ikada_install_apt.stat.exists else ['dnf']) + ['install', '-y']
             + ikada_install_copies }}
      environment:
        LC_ALL: C
        DEBIAN_FRONTEND: noninteractive
        # The packages exempt only Ikada's units. needrestart would restart an application whose libraries an earlier upgrade has replaced.
        NEEDRESTART_SUSPEND: "1"
      register: ikada_install_result
      changed_when: "'Setting up ' in ikada_install_result.stdout or 'Running transaction' in ikada_install_result.stdout"

- name: Install Envoy
  ansible.builtin.copy:
    src: "{{ ikada_install_envoy }}"
    dest: /usr/local/bin/envoy
    mode: "0755"
  when: ikada_install_proxy and ikada_install_envoy != ""
