# Scrapes a global, two zones and their proxies. Replace the host names with yours.
# The dashboards and the alerts select by the two job names, as Kuma's dashboards do. See docs/operate/monitor.md.
# The nodes need `diagnostics.publicMetrics: true`. Otherwise give each cluster its own job and its own entry below, with a user token:
#   authorization: {credentials_file: /etc/prometheus/east.token}
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Each node reports only on itself and on its own proxies, so list every node, and not a name that they share.
  - job_name: kuma-control-plane
    static_configs:
      - targets:
          - global-1.example.org:5680
          - global-2.example.org:5680
          - global-3.example.org:5680
          - east-1.example.org:5680
          - west-1.example.org:5680

  - job_name: kuma-dataplanes
    # One entry for each zone. Any node of a zone lists all of its proxies.
    # This port is local to the node until you set monitoringAssignmentServer.interface.
    http_sd_configs:
      - url: http://east-1.example.org:5676/http_sd
        refresh_interval: 15s
      - url: http://west-1.example.org:5676/http_sd
        refresh_interval: 15s
    relabel_configs:
      # These are the proxy's tags. Under a MeshMetric there are none here, because the sidecar adds them to each series.
      # A tag must not replace one of Prometheus' own labels, such as __address__, job or instance.
      - action: labelmap
        regex: __meta_kuma_label_([a-zA-Z].*)
      - target_label: job
        replacement: kuma-dataplanes
      - source_labels: [__meta_kuma_dataplane]
        target_label: instance
      # The dashboards find gateways by this label, which the sidecar adds only under a MeshMetric.
      - source_labels: [__meta_kuma_label_kuma_io_mesh_gateway]
        regex: .+
        target_label: kuma_proxy_role
        replacement: gateway
      - source_labels: [__meta_kuma_mesh]
        target_label: mesh
      - source_labels: [__meta_kuma_service]
        target_label: service
      - source_labels: [__meta_kuma_dataplane]
        target_label: dataplane
      # With kuma_sd_configs, replace this source by `replacement: ZONE`.
      - source_labels: [__meta_ikada_zone]
        target_label: zone
