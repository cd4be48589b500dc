---
# A global and two zones. Each cluster has one node here; list three for high availability.
# The two workloads of a machine in the west call the one in the east, through an ingress on the east's node.
all:
  vars:
    ansible_user: root
ikada_globals:
  hosts:
    global-1:
  vars:
    ikada_cluster_group: ikada_globals
ikada_zones:
  children:
    west:
      hosts:
        west-1:
      vars:
        ikada_cluster_group: west
    east:
      hosts:
        east-1:
      vars:
        ikada_cluster_group: east
ikada_proxies:
  hosts:
    east-1:
      ikada_proxy_zone: east
      ikada_proxy_workloads:
        - enroll: [--ingress]
    stock-1:
      ikada_proxy_zone: east
      ikada_proxy_workloads:
        - {service: stock, ports: [8080/http], units: [stock]}
    shop-1:
      ikada_proxy_zone: west
      ikada_proxy_workloads:
        - {service: shop, ports: [8080/http], units: [shop]}
        - {service: reports, users: [reports]}
  vars:
    # These services are new and have no callers yet, so they are strict from the start.
    ikada_proxy_adopt: false
