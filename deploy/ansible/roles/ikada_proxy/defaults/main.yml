---
# Set ikada_proxy_zone to the inventory group of the zone's nodes,
# and ikada_proxy_enroll to the arguments of `ikadactl enroll`, such as [web, --port, 8080/http] or [--ingress].
ikada_proxy_node: "{{ groups[ikada_proxy_zone] | first }}"
# More arguments of `ikada-dp join`, such as [--transparent-proxy, --application-unit, web].
ikada_proxy_join: []
# For several proxies on a machine, set this in place of those two variables. They join in this order.
ikada_proxy_services:
  - enroll: "{{ ikada_proxy_enroll }}"
    join: "{{ ikada_proxy_join }}"
