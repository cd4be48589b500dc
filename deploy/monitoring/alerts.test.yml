# Run with `promtool test rules alerts.test.yml`. In each test a fault begins after ten minutes, beside series that stay healthy.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - series: up{instance="cp-1", job="kuma-control-plane"}
        values: 1x9 0x60
      - series: up{instance="cp-2", job="kuma-control-plane"}
        values: 1x70
    alert_rule_test:
      - {alertname: IkadaNodeDown, eval_time: 11m, exp_alerts: []}
      - alertname: IkadaNodeDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape the node cp-1.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodedown

  - interval: 1m
    input_series:
      - series: raft_leader{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 3x9 0x60
      - series: raft_leader{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 3x70
    alert_rule_test:
      - {alertname: IkadaNoLeader, eval_time: 10m, exp_alerts: []}
      - alertname: IkadaNoLeader
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: critical}
            exp_annotations:
              summary: The node cp-1 has no leader, and accepts no writes.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanoleader

  - interval: 1m
    input_series:
      - series: raft_alarms{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 0x9 1x60
      - series: raft_alarms{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaStoreAlarm, eval_time: 10m, exp_alerts: []}
      - alertname: IkadaStoreAlarm
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: critical}
            exp_annotations:
              summary: The store of the node cp-1 has an alarm.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadastorealarm

  - interval: 1m
    input_series:
      - series: raft_term{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 1x9 2+1x60
      - series: raft_term{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 1x20 2 3 4x47
    alert_rule_test:
      - {alertname: IkadaFrequentElections, eval_time: 9m, exp_alerts: []}
      - alertname: IkadaFrequentElections
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: warning}
            exp_annotations:
              summary: The node cp-1 has seen more than three elections in 15 minutes.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadafrequentelections

  - interval: 1m
    input_series:
      - series: raft_peer_contact_age_seconds{instance="cp-1", job="kuma-control-plane", zone="east", peer="7"}
        values: 0.1x9 90x60
      - series: raft_peer_contact_age_seconds{instance="cp-2", job="kuma-control-plane", zone="east", peer="7"}
        values: 0.1x70
    alert_rule_test:
      - {alertname: IkadaMemberUnreachable, eval_time: 10m, exp_alerts: []}
      - alertname: IkadaMemberUnreachable
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, peer: "7", severity: warning}
            exp_annotations:
              summary: The leader of east cannot reach the member 7.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadamemberunreachable

  - interval: 1m
    input_series:
      - series: raft_peer_lag_entries{instance="cp-1", job="kuma-control-plane", zone="east", peer="7"}
        values: 1000x9 1001x60
      - series: raft_peer_lag_entries{instance="cp-2", job="kuma-control-plane", zone="east", peer="7"}
        values: 1000x70
    alert_rule_test:
      - {alertname: IkadaMemberLagging, eval_time: 19m, exp_alerts: []}
      - alertname: IkadaMemberLagging
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, peer: "7", severity: warning}
            exp_annotations:
              summary: The member 7 of east is more than 1000 log entries behind.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadamemberlagging

  - interval: 1m
    input_series:
      - series: raft_fsync_seconds{instance="cp-1", job="kuma-control-plane", zone="east", quantile="0.5"}
        values: 0.004x9 0.06x60
      - series: raft_fsync_seconds{instance="cp-2", job="kuma-control-plane", zone="east", quantile="0.5"}
        values: 0.004x70
      - series: raft_fsync_seconds{instance="cp-2", job="kuma-control-plane", zone="east", quantile="0.99"}
        values: 0.2x70
    alert_rule_test:
      - {alertname: IkadaSlowDisk, eval_time: 24m, exp_alerts: []}
      - alertname: IkadaSlowDisk
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, quantile: "0.5", severity: warning}
            exp_annotations:
              summary: The median log sync of the node cp-1 takes more than 50 ms.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaslowdisk

  - interval: 1m
    input_series:
      - series: ikada_data_dir_free_bytes{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 3000000000x9 1000000000x60
      - series: ikada_data_dir_free_bytes{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 1000000000x70
      - series: ikada_data_dir_size_bytes{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 100000000000x70
      - series: ikada_data_dir_size_bytes{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 5000000000x70
    alert_rule_test:
      - {alertname: IkadaDiskNearlyFull, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaDiskNearlyFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: warning}
            exp_annotations:
              summary: Less than 2 GiB and a tenth of the data disk of the node cp-1 are free.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadadisknearlyfull

  - interval: 1m
    input_series:
      - series: process_open_fds{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 600x9 750x60
      - series: process_open_fds{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 600x70
      - series: process_max_fds{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 1000x70
      - series: process_max_fds{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 1000x70
    alert_rule_test:
      - {alertname: IkadaTooManyOpenFiles, eval_time: 19m, exp_alerts: []}
      - alertname: IkadaTooManyOpenFiles
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: warning}
            exp_annotations:
              summary: The node cp-1 uses more than 70% of its open-file limit.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadatoomanyopenfiles

  - interval: 1m
    input_series:
      - series: ikada_cluster_differing_settings{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 0x9 1x60
      - series: ikada_cluster_differing_settings{instance="cp-2", job="kuma-control-plane", zone="west"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaSettingsDiffer, eval_time: 24m, exp_alerts: []}
      - alertname: IkadaSettingsDiffer
        eval_time: 30m
        exp_alerts:
          - exp_labels: {zone: east, severity: warning}
            exp_annotations:
              summary: The nodes of east differ in settings that must agree.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadasettingsdiffer

  - interval: 1m
    input_series:
      - series: ikada_backup_failures_total{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 0x9 1x60
      - series: ikada_backup_failures_total{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 2x70
    alert_rule_test:
      - {alertname: IkadaBackupFailed, eval_time: 9m, exp_alerts: []}
      - alertname: IkadaBackupFailed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: warning}
            exp_annotations:
              summary: A scheduled backup of the node cp-1 has failed.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadabackupfailed

  - interval: 1m
    input_series:
      - series: ikada_backup_last_success_timestamp_seconds{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 0x70
      - series: ikada_backup_last_success_timestamp_seconds{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 0x70
      - series: ikada_backup_interval_seconds{instance="cp-1", job="kuma-control-plane", zone="east"}
        values: 300x70
      - series: ikada_backup_interval_seconds{instance="cp-2", job="kuma-control-plane", zone="east"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaBackupOld, eval_time: 24m, exp_alerts: []}
      - alertname: IkadaBackupOld
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, severity: critical}
            exp_annotations:
              summary: The newest backup of the node cp-1 is more than two intervals old.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadabackupold

  - interval: 1m
    input_series:
      - series: ikada_proxies_waiting{instance="cp-1", job="kuma-control-plane", zone="east", waits_for="rejected"}
        values: 0x9 2x60
      - series: ikada_proxies_waiting{instance="cp-2", job="kuma-control-plane", zone="east", waits_for="rejected"}
        values: 0x70
      - series: ikada_proxies_waiting{instance="cp-2", job="kuma-control-plane", zone="east", waits_for="ack"}
        values: 5x70
    alert_rule_test:
      - {alertname: IkadaConfigRejected, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaConfigRejected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, waits_for: rejected, severity: critical}
            exp_annotations:
              summary: Proxies of the node cp-1 reject their configuration.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaconfigrejected

  - interval: 1m
    input_series:
      - series: ikada_proxies_waiting{instance="cp-1", job="kuma-control-plane", zone="east", waits_for="failed"}
        values: 0x9 2x60
      - series: ikada_proxies_waiting{instance="cp-2", job="kuma-control-plane", zone="east", waits_for="failed"}
        values: 0x70
      - series: ikada_proxies_waiting{instance="cp-2", job="kuma-control-plane", zone="east", waits_for="generate"}
        values: 5x70
    alert_rule_test:
      - {alertname: IkadaConfigNotGenerated, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaConfigNotGenerated
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, waits_for: failed, severity: critical}
            exp_annotations:
              summary: The node cp-1 cannot generate the configuration of some proxies.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaconfignotgenerated

  - interval: 1m
    input_series:
      - series: ikada_propagation_seconds_sum{instance="cp-1", job="kuma-control-plane", zone="east", stage="total"}
        values: 0+1x9 30+30x60
      - series: ikada_propagation_seconds_count{instance="cp-1", job="kuma-control-plane", zone="east", stage="total"}
        values: 0+1x70
      - series: ikada_propagation_seconds_sum{instance="cp-2", job="kuma-control-plane", zone="west", stage="total"}
        values: 0x70
      - series: ikada_propagation_seconds_count{instance="cp-2", job="kuma-control-plane", zone="west", stage="total"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaSlowPropagation, eval_time: 19m, exp_alerts: []}
      - alertname: IkadaSlowPropagation
        eval_time: 30m
        exp_alerts:
          - exp_labels: {zone: east, severity: warning}
            exp_annotations:
              summary: Changes take more than 10 seconds on average to reach a proxy in east.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaslowpropagation

  - interval: 1m
    input_series:
      - series: ikada_mesh_ca_expiration_timestamp_seconds{instance="cp-1", job="kuma-control-plane", zone="east", mesh="default"}
        values: 2592900x70
      - series: ikada_mesh_ca_expiration_timestamp_seconds{instance="cp-1", job="kuma-control-plane", zone="east", mesh="other"}
        values: 300000000x70
    alert_rule_test:
      - {alertname: IkadaCaExpiring, eval_time: 9m, exp_alerts: []}
      - alertname: IkadaCaExpiring
        eval_time: 30m
        exp_alerts:
          - exp_labels: {mesh: default, severity: warning}
            exp_annotations:
              summary: The CA of the mesh default expires within 30 days.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacaexpiring

  - interval: 1m
    input_series:
      - series: xds_cert_expiration_timestamp_seconds{instance="cp-1", job="kuma-control-plane", zone="east", mesh="default"}
        values: 4500x70
      - series: xds_cert_expiration_timestamp_seconds{instance="cp-2", job="kuma-control-plane", zone="east", mesh="default"}
        values: 86400x70
    alert_rule_test:
      - {alertname: IkadaProxyCertificateExpiring, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaProxyCertificateExpiring
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, mesh: default, severity: critical}
            exp_annotations:
              summary: The certificate of a proxy of the node cp-1 expires within an hour.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxycertificateexpiring

  - interval: 1m
    input_series:
      - series: cert_generation_failure{instance="cp-1", job="kuma-control-plane", zone="east", mesh="default"}
        values: _x10 1+1x60
      - series: cert_generation_failure{instance="cp-2", job="kuma-control-plane", zone="east", mesh="default"}
        values: 4x70
    alert_rule_test:
      - {alertname: IkadaCertificatesNotIssued, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaCertificatesNotIssued
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, mesh: default, severity: critical}
            exp_annotations:
              summary: The node cp-1 cannot issue certificates in the mesh default.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacertificatesnotissued

  - interval: 1m
    input_series:
      - series: up{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east"}
        values: 1x9 0x60
      - series: up{dataplane="web-2", job="kuma-dataplanes", mesh="default", zone="east"}
        values: 1x70
    alert_rule_test:
      - {alertname: IkadaProxyDown, eval_time: 19m, exp_alerts: []}
      - alertname: IkadaProxyDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {dataplane: web-1, job: kuma-dataplanes, mesh: default, zone: east, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape the proxy web-1 in east.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxydown

  - interval: 1m
    input_series:
      - series: envoy_control_plane_connected_state{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east"}
        values: 1x9 0x60
      - series: envoy_control_plane_connected_state{dataplane="web-2", job="kuma-dataplanes", mesh="default", zone="east"}
        values: 1x70
    alert_rule_test:
      - {alertname: IkadaProxyDisconnected, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaProxyDisconnected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {dataplane: web-1, job: kuma-dataplanes, mesh: default, zone: east, severity: warning}
            exp_annotations:
              summary: The proxy web-1 in east has no connection to the control plane.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxydisconnected

  - interval: 1m
    input_series:
      - series: envoy_http_downstream_rq_xx{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east", service="web", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="2"}
        values: 0+90x70
      - series: envoy_http_downstream_rq_xx{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east", service="web", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="5"}
        values: 0x9 10+10x60
      - series: envoy_http_downstream_rq_xx{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east", service="cli", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="2"}
        values: 0+99x70
      - series: envoy_http_downstream_rq_xx{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east", service="cli", envoy_http_conn_manager_prefix="localhost_80", envoy_response_code_class="5"}
        values: 0+1x70
      - series: envoy_http_downstream_rq_xx{dataplane="web-1", job="kuma-dataplanes", mesh="default", zone="east", service="cli", envoy_http_conn_manager_prefix="web", envoy_response_code_class="5"}
        values: 0+99x70
    alert_rule_test:
      - {alertname: IkadaServiceErrors, eval_time: 19m, exp_alerts: []}
      - alertname: IkadaServiceErrors
        eval_time: 30m
        exp_alerts:
          - exp_labels: {mesh: default, service: web, zone: east, severity: warning}
            exp_annotations:
              summary: The service web in east answers more than 5% of its requests with a 5xx.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaserviceerrors

  - interval: 1m
    input_series:
      - series: ikada_zone_connected{instance="cp-1", job="kuma-control-plane", zone="Global", zone_name="east"}
        values: 1x9 0x60
      - series: ikada_zone_connected{instance="cp-1", job="kuma-control-plane", zone="Global", zone_name="west"}
        values: 0x70
      - series: ikada_zone_connected{instance="cp-2", job="kuma-control-plane", zone="Global", zone_name="west"}
        values: 1x70
    alert_rule_test:
      - {alertname: IkadaZoneDisconnected, eval_time: 11m, exp_alerts: []}
      - alertname: IkadaZoneDisconnected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {zone_name: east, severity: critical}
            exp_annotations:
              summary: The zone east has no connection to the global.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonedisconnected

  - interval: 1m
    input_series:
      - series: ikada_kds_lag_seconds{instance="cp-1", job="kuma-control-plane", zone="east", zone_name="east"}
        values: 2x9 61x60
      - series: ikada_kds_lag_seconds{instance="cp-2", job="kuma-control-plane", zone="east", zone_name="east"}
        values: 2x70
    alert_rule_test:
      - {alertname: IkadaZoneSyncLagging, eval_time: 11m, exp_alerts: []}
      - alertname: IkadaZoneSyncLagging
        eval_time: 30m
        exp_alerts:
          - exp_labels: {instance: cp-1, job: kuma-control-plane, zone: east, zone_name: east, severity: warning}
            exp_annotations:
              summary: The sync of the zone east is more than a minute behind.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonesynclagging

  - interval: 1m
    input_series:
      - series: ikada_kds_frozen{instance="cp-1", job="kuma-control-plane", zone="east", zone_name="east"}
        values: 0x9 1x60
      - series: ikada_kds_frozen{instance="cp-1", job="kuma-control-plane", zone="east", zone_name="west"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaZoneFrozen, eval_time: 10m, exp_alerts: []}
      - alertname: IkadaZoneFrozen
        eval_time: 30m
        exp_alerts:
          - exp_labels: {zone_name: east, severity: critical}
            exp_annotations:
              summary: The zone east is frozen, and gets no policy changes.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonefrozen

  - interval: 1m
    input_series:
      - series: ikada_zone_unsynced_resources{instance="cp-1", job="kuma-control-plane", zone="east", zone_name="east", reason="refused"}
        values: 0x9 3x60
      - series: ikada_zone_unsynced_resources{instance="cp-1", job="kuma-control-plane", zone="east", zone_name="west", reason="refused"}
        values: 0x70
    alert_rule_test:
      - {alertname: IkadaResourcesNotSynced, eval_time: 14m, exp_alerts: []}
      - alertname: IkadaResourcesNotSynced
        eval_time: 30m
        exp_alerts:
          - exp_labels: {zone_name: east, severity: warning}
            exp_annotations:
              summary: Some resources do not cross the connection of the zone east.
              runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaresourcesnotsynced
