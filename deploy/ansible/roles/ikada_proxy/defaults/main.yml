---
# Set ikada_proxy_zone to the inventory group of the zone's nodes.
ikada_proxy_node: "{{ groups[ikada_proxy_zone] | first }}"
# The proxies of the machine, which join in this order. The README lists the keys of an entry.
# For a single proxy, you can instead set ikada_proxy_enroll to all arguments of `ikadactl enroll`, and ikada_proxy_join to those of `ikada-dp join`.
ikada_proxy_workloads:
  - enroll: "{{ ikada_proxy_enroll }}"
    join: "{{ ikada_proxy_join }}"
ikada_proxy_join: []
# Whether a new service with ports goes on accepting plain text, until you run `ikadactl adopt strict`.
ikada_proxy_adopt: true
# Whether the playbook stops at the first batch whose calls fail.
ikada_proxy_check: true
# For how long it measures the calls before and after each batch.
ikada_proxy_baseline_seconds: 10
ikada_proxy_watch_seconds: 60
