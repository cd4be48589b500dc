---
# The directory that `make packages` wrote, on the machine that runs Ansible.
ikada_install_packages: "{{ playbook_dir }}/../../target/packages"
# An Envoy program on the machine that runs Ansible, for the proxies' machines.
# If it is empty, those that have no `envoy` of their own get the package ikada-envoy, if that is among the packages.
ikada_install_envoy: ""
# Whether the new release checks each running node before anything is installed.
ikada_install_check: true
# The names of the upgrade notes that you have reviewed, separated by commas.
ikada_install_check_ignore: ""
# What to install.
ikada_install_node: false
ikada_install_proxy: false
