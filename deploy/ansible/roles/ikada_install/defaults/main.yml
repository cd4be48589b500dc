---
# The directory that `make packages` wrote, on the machine that runs Ansible.
ikada_install_packages: "{{ playbook_dir }}/../../target/packages"
# An Envoy program on the machine that runs Ansible, to install in place of the package ikada-envoy.
ikada_install_envoy: ""
# Whether to install that package. With neither, the proxies' machines must already have `envoy`.
ikada_install_envoy_package: "{{ ikada_install_envoy == '' and query('fileglob', ikada_install_packages ~ '/ikada-envoy*') != [] }}"
# Whether the new release checks each running node before anything is installed.
ikada_install_check: true
# The names of the upgrade notes that you have reviewed, separated by commas.
ikada_install_check_ignore: ""
# What to install.
ikada_install_node: false
ikada_install_proxy: false
