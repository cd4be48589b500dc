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
      ikada_proxy_workloads:
        - {service: web, ports: [8080/http], units: [web]}
    app-1:
      ikada_proxy_workloads:
        - {service: app, ports: [8080/http], units: [app]}
  vars:
    ikada_proxy_zone: main
    # These services are new and have no callers yet, so they are strict from the start.
    ikada_proxy_adopt: false
