# Alerts for Prometheus. Each has an entry in docs/operate/runbook.md, and a row in the fault matrix, tests/system/faults.
groups:
  - name: ikada-nodes
    rules:
      - alert: IkadaNodeDown
        expr: up{job="kuma-control-plane"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the node {{ $labels.instance }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodedown

      # `up` has no zone, so a node's earlier series supply it. `absent` covers discovered targets, which vanish.
      - alert: IkadaControlPlaneDown
        expr: |-
          max by (zone) (0 * last_over_time(raft_term{job="kuma-control-plane"}[24h]) + on (instance) group_left () max by (instance) (up{job="kuma-control-plane"})) == 0
          or on () absent(up{job="kuma-control-plane"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus reaches no node of {{ or $labels.zone "any control plane" }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacontrolplanedown

      - alert: IkadaNodeUnfit
        expr: ikada_node_fit{job="kuma-control-plane"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} is behind, or has a hung disk or an outvoted clock.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodeunfit

      # A change of the limit must not restart the wait, so only the summary has it.
      - alert: IkadaNodeOverloaded
        expr: sum by (zone, instance) (ikada_node_overload_proxies{job="kuma-control-plane"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: About {{ $value }} proxies wait for the node {{ $labels.instance }}.{{ with printf "ikada_node_overload_proxies{instance=%q} > 0" $labels.instance | query }} It has reached its {{ . | first | label "limit" }} limit.{{ end }}
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodeoverloaded

      - alert: IkadaClusterDegraded
        expr: min by (zone) (ikada_cluster_healthy{job="kuma-control-plane"}) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The cluster of {{ $labels.zone }} is not healthy, and may not tolerate another failure.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaclusterdegraded

      - alert: IkadaNoLeader
        expr: raft_leader{job="kuma-control-plane"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} has no leader, and accepts no writes.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanoleader

      - alert: IkadaWritesStopped
        expr: ikada_cluster_writable{job="kuma-control-plane"} == 0 and raft_leader{job="kuma-control-plane"} != 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} has a leader, but its cluster commits no writes.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadawritesstopped

      - alert: IkadaOtherCluster
        expr: max by (zone) (ikada_cluster_other_nodes{job="kuma-control-plane"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Nodes of another cluster call the nodes of {{ $labels.zone }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaothercluster

      - alert: IkadaStoreAlarm
        expr: raft_alarms{job="kuma-control-plane"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store of the node {{ $labels.instance }} has an alarm.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadastorealarm

      - alert: IkadaFrequentElections
        expr: changes(raft_term{job="kuma-control-plane"}[15m]) > 3 and raft_voters{job="kuma-control-plane"} > 1
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} has seen more than three elections in 15 minutes.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadafrequentelections

      # A member that has never answered this leader has no contact age.
      - alert: IkadaMemberUnreachable
        expr: |-
          raft_peer_contact_age_seconds{job="kuma-control-plane"} > 30
          or (raft_peer_lag_entries{job="kuma-control-plane"} unless raft_peer_contact_age_seconds{job="kuma-control-plane"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.zone }} cannot reach the member {{ $labels.peer }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadamemberunreachable

      # A leader counts its whole log for a member that has never answered it. IkadaMemberUnreachable reports that member.
      - alert: IkadaMemberLagging
        expr: raft_peer_lag_entries{job="kuma-control-plane"} > 1000 and raft_peer_contact_age_seconds{job="kuma-control-plane"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The member {{ $labels.peer }} of {{ $labels.zone }} is more than 1000 log entries behind.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadamemberlagging

      - alert: IkadaSlowDisk
        expr: raft_fsync_seconds{job="kuma-control-plane", quantile="0.5"} > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The median log sync of the node {{ $labels.instance }} takes more than 50 ms.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaslowdisk

      - alert: IkadaDiskNearlyFull
        expr: |-
          ikada_data_dir_free_bytes{job="kuma-control-plane"} < 2 * 1024 ^ 3
          and ikada_data_dir_free_bytes{job="kuma-control-plane"} < ikada_data_dir_size_bytes{job="kuma-control-plane"} / 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Less than 2 GiB and a tenth of the data disk of the node {{ $labels.instance }} are free.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadadisknearlyfull

      - alert: IkadaStoreNearQuota
        expr: max by (zone) (ikada_store_size_bytes{job="kuma-control-plane"} / (ikada_store_quota_bytes{job="kuma-control-plane"} > 0)) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The store uses 80% of its quota or more. At the quota, writes that add data are rejected.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadastorenearquota

      - alert: IkadaTooManyOpenFiles
        expr: process_open_fds{job="kuma-control-plane"} / process_max_fds{job="kuma-control-plane"} > 0.7
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} uses more than 70% of its open-file limit.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadatoomanyopenfiles

      - alert: IkadaSettingsDiffer
        expr: max by (zone) (ikada_cluster_differing_settings{job="kuma-control-plane"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The nodes of {{ $labels.zone }} differ in settings that must agree.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadasettingsdiffer

      - alert: IkadaBackupFailed
        expr: increase(ikada_backup_failures_total{job="kuma-control-plane"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A scheduled backup of the node {{ $labels.instance }} has failed.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadabackupfailed

      - alert: IkadaBackupOld
        expr: |-
          time() - ikada_backup_last_success_timestamp_seconds{job="kuma-control-plane"}
          > 2 * (ikada_backup_interval_seconds{job="kuma-control-plane"} > 0)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The newest backup of the node {{ $labels.instance }} is more than two intervals old.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadabackupold

  - name: ikada-proxies
    rules:
      - alert: IkadaConfigRejected
        expr: ikada_proxies_waiting{job="kuma-control-plane", waits_for="rejected"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Proxies of the node {{ $labels.instance }} reject their configuration.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaconfigrejected

      - alert: IkadaConfigNotGenerated
        expr: ikada_proxies_waiting{job="kuma-control-plane", waits_for="failed"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} cannot generate the configuration of some proxies.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaconfignotgenerated

      - alert: IkadaDerivationStopped
        expr: max by (zone, mesh, cause) (ikada_derivation_problems{job="kuma-control-plane", cause=~"vips-exhausted|derivation-stopped"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: New services of the mesh {{ $labels.mesh }} in {{ $labels.zone }} may get no address or name ({{ $labels.cause }}).
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaderivationstopped

      - alert: IkadaProtectionGap
        # What the global cannot examine, its zones can.
        expr: |-
          max by (zone, mesh, cause) (ikada_protection_gaps{job="kuma-control-plane", cause!="SelectsNoProxy"}
          unless ikada_protection_gaps{job="kuma-control-plane", zone="Global", cause="Unknown"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A protection of the mesh {{ $labels.mesh }} in {{ $labels.zone }} may not stop what it was written to stop ({{ $labels.cause }}).
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaprotectiongap

      - alert: IkadaSlowPropagation
        expr: |-
          sum by (zone) (rate(ikada_propagation_seconds_sum{job="kuma-control-plane", stage="total"}[5m]))
          / sum by (zone) (rate(ikada_propagation_seconds_count{job="kuma-control-plane", stage="total"}[5m])) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Changes take more than 10 seconds on average to reach a proxy in {{ $labels.zone }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaslowpropagation

      - alert: IkadaProxyDown
        expr: up{job="kuma-dataplanes"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the proxy {{ $labels.dataplane }} in {{ $labels.zone }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxydown

      - alert: IkadaProxyDisconnected
        expr: envoy_control_plane_connected_state{job="kuma-dataplanes"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The proxy {{ $labels.dataplane }} in {{ $labels.zone }} has no connection to the control plane.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxydisconnected

      - alert: IkadaProxiesOffline
        expr: |-
          sum by (zone, instance) (ikada_proxies{job="kuma-control-plane", state="offline"}) > 0
          unless on (zone, instance) ikada_proxies{job="kuma-control-plane", state!="offline"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} knows proxies, and none of them is connected to its cluster.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxiesoffline

      - alert: IkadaProxyMisregistered
        expr: max by (zone, mesh, cause) (ikada_proxy_problems{job="kuma-control-plane", cause=~"proxy-address-stale|proxy-duplicate-name"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A proxy in {{ $labels.zone }} is not the machine that its clients are sent to ({{ $labels.cause }}).
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxymisregistered

      - alert: IkadaServiceDown
        expr: max by (mesh, service, service_zone) (ikada_service_down{job="kuma-control-plane"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The service {{ $labels.service }} of the mesh {{ $labels.mesh }} has no ready instance{{ with $labels.service_zone }} in {{ . }}{{ end }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaservicedown

      - alert: IkadaCallsFailing
        expr: max by (mesh, service, service_zone) (ikada_incident{job="kuma-control-plane", level="critical"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Calls to the service {{ $labels.service }} of the mesh {{ $labels.mesh }} fail{{ with $labels.service_zone }} in {{ . }}{{ end }}.{{ with printf "ikada_incident{mesh=%q,service=%q,service_zone=%q,level='critical'}" $labels.mesh $labels.service $labels.service_zone | query }} The cause is {{ . | first | label "cause" }}{{ with . | first | label "root_service" }} at the service {{ . }}, on which it depends{{ end }}.{{ end }}
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacallsfailing

      - alert: IkadaServiceVanished
        expr: max by (mesh, service, service_zone) (ikada_service_vanished{job="kuma-control-plane"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The service {{ $labels.service }} of the mesh {{ $labels.mesh }} has lost its last Dataplane. Unless it was retired, it is down.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaservicevanished

      - alert: IkadaServiceErrors
        expr: |-
          sum by (zone, mesh, service) (rate(envoy_http_downstream_rq_xx{job="kuma-dataplanes",
            envoy_http_conn_manager_prefix=~"localhost_.*|self_inbound_.*", envoy_response_code_class="5"}[5m]))
          / sum by (zone, mesh, service) (rate(envoy_http_downstream_rq_total{job="kuma-dataplanes",
            envoy_http_conn_manager_prefix=~"localhost_.*|self_inbound_.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The service {{ $labels.service }} in {{ $labels.zone }} answers more than 5% of its requests with a 5xx.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaserviceerrors

  - name: ikada-credentials
    rules:
      - alert: IkadaCaExpiring
        expr: |-
          min by (kind, mesh, name) (
            ikada_credential_expiration_timestamp_seconds{job="kuma-control-plane", kind=~"mesh-ca|identity-ca"} - time()
            < ignoring (level) ikada_credential_notice_seconds{job="kuma-control-plane", level="warning"})
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }}{{ with $labels.name }} {{ . }}{{ end }}{{ with $labels.mesh }} of the mesh {{ . }}{{ end }} expires within 30 days.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacaexpiring

      - alert: IkadaCredentialExpiring
        expr: |-
          min by (zone, kind, mesh, name) (
            ikada_credential_expiration_timestamp_seconds{job="kuma-control-plane", kind!~"mesh-ca|identity-ca|proxy-certificate"} - time()
            < ignoring (level) ikada_credential_notice_seconds{job="kuma-control-plane", level="warning"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }}{{ with $labels.name }} {{ . }}{{ end }}{{ with $labels.mesh }} of the mesh {{ . }}{{ end }} in {{ $labels.zone }} expires in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacredentialexpiring

      - alert: IkadaCredentialExpiryImminent
        expr: |-
          min by (zone, kind, mesh, name) (
            ikada_credential_expiration_timestamp_seconds{job="kuma-control-plane", kind!="proxy-certificate"} - time()
            < ignoring (level) ikada_credential_notice_seconds{job="kuma-control-plane", level="critical"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.kind }}{{ with $labels.name }} {{ . }}{{ end }}{{ with $labels.mesh }} of the mesh {{ . }}{{ end }} in {{ $labels.zone }} expires in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacredentialexpiryimminent

      - alert: IkadaProxyCertificateExpiring
        expr: |-
          min by (zone, instance, mesh) (
            ikada_credential_expiration_timestamp_seconds{job="kuma-control-plane", kind="proxy-certificate"} - time()
            < ignoring (level) ikada_credential_notice_seconds{job="kuma-control-plane", level="warning"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The certificate of a proxy of the node {{ $labels.instance }} is not renewed, and expires in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaproxycertificateexpiring

      - alert: IkadaCertificatesNotIssued
        expr: increase(cert_generation_failure{job="kuma-control-plane"}[10m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} cannot issue certificates in the mesh {{ $labels.mesh }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadacertificatesnotissued

      - alert: IkadaExternalCaFailing
        expr: |-
          (ikada_external_ca_deadline_timestamp_seconds{job="kuma-control-plane"} - time() or 0 * ikada_external_ca_failing{job="kuma-control-plane"})
          and ikada_external_ca_failing{job="kuma-control-plane"} == 1
        labels: {severity: warning}
        annotations:
          summary: The external CA {{ $labels.name }} of the mesh {{ $labels.mesh }} fails the node {{ $labels.instance }}.{{ if gt $value 0.0 }} The first certificate expires in {{ $value | humanizeDuration }}.{{ end }}
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaexternalcafailing

      - alert: IkadaNodeCertificateRejected
        expr: increase(ikada_dp_server_certificate_rejections_total{job="kuma-control-plane"}[5m]) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Proxies do not trust the certificate of the node {{ $labels.instance }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadanodecertificaterejected

  - name: ikada-zones
    rules:
      - alert: IkadaZoneDisconnected
        expr: min by (zone_name) (max by (zone, zone_name) (ikada_zone_connected{job="kuma-control-plane"})) == 0 unless on (zone_name) ikada_zone_disabled{job="kuma-control-plane"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The zone {{ $labels.zone_name }} is disconnected from the global, or has not synced since it connected.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonedisconnected

      - alert: IkadaZoneUnreachable
        expr: max by (from_zone, to_zone) (ikada_zone_path{job="kuma-control-plane", state=~"failing|degraded"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Calls from the zone {{ $labels.from_zone }} do not reach {{ $labels.to_zone }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazoneunreachable

      - alert: IkadaZoneSyncLagging
        expr: ikada_kds_lag_seconds{job="kuma-control-plane"} > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The sync of the zone {{ $labels.zone_name }} is more than a minute behind.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonesynclagging

      - alert: IkadaZoneFrozen
        expr: max by (zone_name) (ikada_kds_frozen{job="kuma-control-plane"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The zone {{ $labels.zone_name }} is frozen, and gets no policy changes.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadazonefrozen

      - alert: IkadaResourcesNotSynced
        expr: max by (zone_name) (ikada_zone_unsynced_resources{job="kuma-control-plane"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Some resources do not cross the connection of the zone {{ $labels.zone_name }}.
          runbook_url: https://github.com/ikada/ikada/blob/main/docs/operate/runbook.md#ikadaresourcesnotsynced
