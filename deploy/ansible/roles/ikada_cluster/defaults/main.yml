---
# Set ikada_cluster_group to the inventory group that has exactly the nodes of this host's cluster.
ikada_cluster_nodes: "{{ groups[ikada_cluster_group] }}"
# Whether this cluster is a global.
ikada_cluster_is_global: false
# The nodes of the global, if this cluster is one of its zones, and the zone's name.
ikada_cluster_global_nodes: []
ikada_cluster_zone: "{{ ikada_cluster_group | replace('_', '-') }}"
# Whether the mesh of a new cluster has certificates of five days instead of one, so that calls outlast a weekend without nodes.
ikada_cluster_production: false
# More arguments of `ikada-cp init`, such as [--profile, wan].
ikada_cluster_init: []
# The address at which the other nodes reach this one. If it is empty, ikada-cp chooses it.
ikada_cluster_advertise: ""
