# Run with `promtool test rules alerts.test.yml`. The fault matrix in tests/system/faults raises every alert with a real fault, but within seconds.
# These tests cover what depends on the real durations.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: Interim responses do not dilute the share of a service's errors.
    interval: 15s
    input_series:
      - series: envoy_http_downstream_rq_total{job="kuma-dataplanes", service="api", envoy_http_conn_manager_prefix="localhost_80"}
        values: 0+100x60
      - series: envoy_http_downstream_rq_xx{job="kuma-dataplanes", service="api", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="1"}
        values: 0+100x60
      - series: envoy_http_downstream_rq_xx{job="kuma-dataplanes", service="api", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="2"}
        values: 0+92x60
      - series: envoy_http_downstream_rq_xx{job="kuma-dataplanes", service="api", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="5"}
        values: 0+8x60
    promql_expr_test:
      - expr: count(ALERTS{alertname="IkadaServiceErrors", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: A restart with a failover raises nothing, and a node without a leader is reported after a minute.
    interval: 15s
    input_series:
      - series: up{instance="cp-1", job="kuma-control-plane"}
        values: 1 0x5 1x20
      - series: raft_leader{instance="cp-2", job="kuma-control-plane"}
        values: 1 0x2 2x23
      - series: raft_leader{instance="cp-3", job="kuma-control-plane"}
        values: 1 0x26
      - series: raft_peer_lag_entries{instance="cp-2", job="kuma-control-plane", peer="1"}
        values: _x4 5x2 0x19
      - series: raft_peer_contact_age_seconds{instance="cp-2", job="kuma-control-plane", peer="1"}
        values: _x7 0.1x19
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[6m]))
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="IkadaNoLeader", instance="cp-3"}', value: 1}
    alert_rule_test:
      - alertname: IkadaNoLeader
        eval_time: 75s
        exp_alerts:
          - exp_labels: {instance: cp-3, job: kuma-control-plane, severity: critical}
            exp_annotations:
              summary: The node cp-3 has no leader, and accepts no writes.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanoleader

  - name: A member that has never answered the leader is unreachable, and not said to be behind.
    interval: 1m
    input_series:
      - series: raft_peer_lag_entries{instance="cp-1", job="kuma-control-plane", peer="2"}
        values: 5000x15
      - series: raft_peer_lag_entries{instance="cp-1", job="kuma-control-plane", peer="3"}
        values: 5000x15
      - series: raft_peer_contact_age_seconds{instance="cp-1", job="kuma-control-plane", peer="3"}
        values: 0.1x15
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing", alertname=~"IkadaMember.*"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="IkadaMemberUnreachable", peer="2"}', value: 1}
          - {labels: '{alertname="IkadaMemberLagging", peer="3"}', value: 1}

  - name: A short storm raises nothing, and a lasting overload is reported whatever its limit becomes.
    interval: 1m
    input_series:
      - series: ikada_node_overload_proxies{instance="cp-1", job="kuma-control-plane", zone="east", limit="cpu"}
        values: 0 0 800 0
      - series: ikada_node_overload_proxies{instance="cp-2", job="kuma-control-plane", zone="east", limit="cpu"}
        values: 0 900 900 0
      - series: ikada_node_overload_proxies{instance="cp-2", job="kuma-control-plane", zone="east", limit="memory"}
        values: 0 0 0 400
    alert_rule_test:
      - alertname: IkadaNodeOverloaded
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: cp-2, zone: east, severity: warning}
            exp_annotations:
              summary: About 400 proxies wait for the node cp-2. It has reached its memory limit.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodeoverloaded

  - name: Only a lasting gap is reported, and not a policy that waits for its first proxy.
    interval: 1m
    input_series:
      - series: ikada_protection_gaps{job="kuma-control-plane", mesh="default", cause="NotHttp"}
        values: 1x10
      - series: ikada_protection_gaps{job="kuma-control-plane", mesh="default", cause="NoCertificate"}
        values: 1x2 stale
      - series: ikada_protection_gaps{job="kuma-control-plane", mesh="default", cause="SelectsNoProxy"}
        values: 1x10
    promql_expr_test:
      - expr: count by (cause) (count_over_time(ALERTS{alertstate="firing", alertname="IkadaProtectionGap"}[10m]))
        eval_time: 10m
        exp_samples:
          - {labels: '{cause="NotHttp"}', value: 1}

  - name: A zone that does not sync is reported, unless it is disabled.
    interval: 1m
    input_series:
      - series: ikada_zone_connected{job="kuma-control-plane", zone_name="west"}
        values: 0x5
      - series: ikada_zone_connected{job="kuma-control-plane", zone_name="drained"}
        values: 0x5
      - series: ikada_zone_disabled{job="kuma-control-plane", zone_name="drained"}
        values: 1x5
    alert_rule_test:
      - alertname: IkadaZoneDisconnected
        eval_time: 3m
        exp_alerts:
          - exp_labels: {zone_name: west, severity: critical}
            exp_annotations:
              summary: The zone west is disconnected from the global, or has not synced since it connected.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonedisconnected

  - name: A path between zones is reported if it keeps failing, whatever its cause becomes.
    interval: 1m
    input_series:
      - series: up{instance="cp-1", job="kuma-control-plane"}
        values: 1x10
      - series: ikada_zone_path{job="kuma-control-plane", from_zone="a", to_zone="b", state="failing", cause="ingress-unreachable"}
        values: 1x1 stale
      - series: ikada_zone_path{job="kuma-control-plane", from_zone="a", to_zone="b", state="failing", cause="ingress-missing"}
        values: _x2 1x3
      - series: ikada_zone_path{job="kuma-control-plane", from_zone="a", to_zone="c", state="failing", cause="ingress-missing"}
        values: 1x1 stale
      - series: ikada_zone_path{job="kuma-control-plane", from_zone="b", to_zone="a", state="no-traffic"}
        values: 1x5
    promql_expr_test:
      - expr: count by (from_zone, to_zone) (count_over_time(ALERTS{alertstate="firing"}[3m]))
        eval_time: 3m
        exp_samples:
          - {labels: '{from_zone="a", to_zone="b"}', value: 1}

  - name: A service that is down for a deployment raises nothing.
    interval: 1m
    input_series:
      - series: up{instance="cp-1", job="kuma-control-plane"}
        values: 1x10
      - series: ikada_service_down{job="kuma-control-plane", mesh="default", service="deployed", service_zone="east"}
        values: 1x3 stale
      - series: ikada_service_down{job="kuma-control-plane", mesh="default", service="dead", service_zone="east"}
        values: 1x10
    promql_expr_test:
      - expr: count by (alertname, service) (count_over_time(ALERTS{alertstate="firing"}[6m]))
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="IkadaServiceDown", service="dead"}', value: 1}

  - name: Only a cluster without any node pages, and neither a renamed nor a retired one.
    interval: 1m
    input_series:
      - series: up{instance="west-1", job="kuma-control-plane"}
        values: 1 0x30
      - series: raft_term{instance="west-1", job="kuma-control-plane", zone="west"}
        values: 1 stale
      - series: up{instance="east-1", job="kuma-control-plane"}
        values: 1 0x30
      - series: raft_term{instance="east-1", job="kuma-control-plane", zone="renamed"}
        values: 1 stale
      - series: up{instance="east-2", job="kuma-control-plane"}
        values: 1x30
      - series: raft_term{instance="east-2", job="kuma-control-plane", zone="renamed"}
        values: 1 stale
      - series: raft_term{instance="east-2", job="kuma-control-plane", zone="east"}
        values: _ 1x30
      - series: up{instance="retired-1", job="kuma-control-plane"}
        values: 1 0 stale
      - series: raft_term{instance="retired-1", job="kuma-control-plane", zone="retired"}
        values: 1 stale
    promql_expr_test:
      - expr: count by (alertname, zone) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="IkadaControlPlaneDown", zone="west"}', value: 1}

  - name: It pages if all targets vanish.
    interval: 1m
    input_series:
      - series: up{instance="cp-1", job="kuma-control-plane"}
        values: 1 stale
    alert_rule_test:
      - alertname: IkadaControlPlaneDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus reaches no node of any control plane.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacontrolplanedown
