---
ikada_proxy_list: "{{ ikada_proxy_workloads | ikada_proxies(ikada_proxy_adopt | bool) }}"
