---
# A global and two zones. Each cluster has one node here; list three for high availability.
# The workload in the west calls the one in the east, through an ingress on the east's node.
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
      ikada_proxy_enroll: [--ingress]
    stock-1:
      ikada_proxy_zone: east
      ikada_proxy_enroll: [stock, --port, 8080/http]
      ikada_proxy_join: [--transparent-proxy]
    shop-1:
      ikada_proxy_zone: west
      ikada_proxy_enroll: [shop, --port, 8080/http]
      ikada_proxy_join: [--transparent-proxy]
