//! Derives Dataplanes, zone proxies, MeshServices and Workloads from Pods and Services.
