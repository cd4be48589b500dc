---
# One cluster of three nodes, and two workloads.
all:
  vars:
    ansible_user: root
ikada_globals:
ikada_zones:
  children:
    main:
      hosts:
        cp-1:
        cp-2:
        cp-3:
      vars:
        ikada_cluster_group: main
ikada_proxies:
  hosts:
    web-1:
      ikada_proxy_enroll: [web, --port, 8080/http]
      ikada_proxy_join: [--transparent-proxy, --application-unit, web]
    app-1:
      ikada_proxy_enroll: [app, --port, 8080/http]
      ikada_proxy_join: [--transparent-proxy, --application-unit, app]
  vars:
    ikada_proxy_zone: main
