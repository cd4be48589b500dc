# Where Ikada's output differs on purpose from the corpus or from a recording of Kuma. The runners in Rust and in Python read this file.
# The manual's table of differences from Kuma has a row for each entry.
#
#   name    a short name, which the runners print
#   reason  why Ikada differs
#   cases   `<suite>/<case>` of the corpus, `live/<scenario>`, or `differences/<case>`
#   paths   where the two documents may differ: the last keys and list indices of the path, joined by `/`
#   kuma    optional: the value that Kuma must have there; `null` means that the field is absent
#   ikada   optional: the value that Ikada must have there
#
# In `cases` and `paths`, `*` stands for any text, including `/`. Lists of different lengths differ at the path of the list.
# Give `kuma` and `ikada` where you can: without them, any value at the path passes.

- name: inspector-timeout
  reason: A permissive TCP inbound waits 1 second for the client's first bytes, so that a server that speaks first is heard.
  cases: [envoyconfig-sidecars/meshtls.inbound-permissive, xds-inbound/*-mode-permissive]
  paths: [listenerFiltersTimeout]
  kuma: null
  ikada: 1s

- name: inspector-timeout-continues
  reason: After that second, the inbound treats the client as plain TCP. Kuma closes the connection after 15 seconds.
  cases: [envoyconfig-sidecars/meshtls.inbound-permissive, xds-inbound/*-mode-permissive]
  paths: [continueOnListenerFiltersTimeout]
  kuma: null
  ikada: true

- name: cross-zone-connections-are-renewed
  reason: A client opens a new connection to another zone after 50 requests, so that the ingress spreads them over the instances.
  cases: [live/multizone*]
  paths: [commonHttpProtocolOptions/maxRequestsPerConnection]
  kuma: null
  ikada: 50

- name: multi-zone-connections-are-renewed
  reason: The same holds for a MeshMultiZoneService, for which Kuma sets no HTTP options.
  cases: [live/multizone-services*]
  paths: ["*_mzsvc_*/commonHttpProtocolOptions"]
  kuma: null
  ikada: {maxRequestsPerConnection: 50}

- name: ads-keepalive
  reason: Envoy sends HTTP/2 pings to the control plane, so that it leaves a node that has lost power within 30 seconds.
  cases: [bootstrap/*, live/*/bootstrap-*]
  paths: [staticResources/clusters/1/*/http2ProtocolOptions/connectionKeepalive]
  kuma: null
  ikada: {interval: 10s, timeout: 10s}

- name: ads-keepalive-with-token-file
  reason: The gRPC client that Envoy uses with a reloadable token leaves a silent node in the same time.
  cases: [bootstrap/*]
  paths: [grpc.keepalive_timeout_ms/intValue]
  kuma: "30000"
  ikada: "10000"

# Recorded differences in which Ikada keeps its behaviour.

- name: identity-status
  reason: A MeshIdentity has its own messages, one more condition and `status.inUse`. With a generated CA it is active without `insecureAllowSelfSigned`.
  cases: [differences/08-*, differences/31-*]
  paths: [status/conditions, status/inUse]

- name: otel-relay-defaults
  reason: The configuration for the sidecar's OpenTelemetry relay has its defaults written out.
  cases: [differences/25-*]
  paths: [directResponse/body/inlineString]

- name: service-without-proxies
  reason: A MeshService that selects no proxy is not ready for TLS.
  cases: [differences/28-*]
  paths: [status/tls/status]
  kuma: Ready
  ikada: NotReady

- name: trust-needs-exclusive-mesh
  reason: A MeshTrust has no effect unless `meshServices.mode` is `Exclusive`.
  cases: [differences/32-*]
  paths: [combinedValidationContext, "mesh_ca:secret:*", system_trust_bundle]

- name: passthrough-timeout
  reason: HTTP requests that a MeshPassthrough allows have no timeout of 15 seconds.
  cases: [differences/33-*]
  paths: [routeConfig/validateClusters, route/timeout]
  kuma: null

- name: passthrough-inspects-only-where-needed
  reason: A MeshPassthrough with only HTTP matches needs no inspector, so servers that speak first are not blocked.
  cases: [differences/33-*]
  paths: ["outbound:passthrough:ipv4/listenerFilters", filterChainMatch/applicationProtocols]

- name: permission-denials
  reason: A client that `from` denies is denied. Kuma's principals allow it.
  cases: [differences/34-*]
  paths: [MeshTrafficPermission/principals]

- name: permission-rules-and-from
  reason: Denials in `from` stay in force beside `rules`.
  cases: [differences/35-*]
  paths: [filterChains/0/filters]

- name: server-names-are-checked
  reason: A client checks the name of the server also with a MeshTrust, and accepts no server for a service without endpoints.
  cases: [differences/36-*, differences/49-*]
  paths: [matchTypedSubjectAltNames]

- name: tls-versions-on-all-outbounds
  reason: The versions of a MeshTLS also apply to a delegated gateway and to connections to the egress.
  cases: [differences/37-*, differences/38-*]
  paths: [commonTlsContext/tlsParams]
  kuma: null

- name: no-ipv6-listener-without-ipv6
  reason: A proxy without IPv6 would reject a listener on `::`.
  cases: [differences/39-*]
  paths: ["inbound:passthrough:ipv6"]
  ikada: null

- name: port-by-name-or-number
  reason: A port is the same whether a reference gives its name or its number. It has one cluster and gets the policies of its `sectionName`.
  cases: [differences/40-*, differences/41-*]
  paths: [connectTimeout, "*.Cluster/kri_msvc_*", "*.ClusterLoadAssignment/kri_msvc_*", route/cluster]

- name: subset-clusters-get-policies
  reason: The cluster of a backendRef with tags gets the policies of the mesh.
  cases: [differences/42-*]
  paths: [thresholds/0/maxConnections]
  kuma: null

- name: mirror-cluster
  reason: A mirror to a MeshService uses the cluster of that service.
  cases: [differences/43-*]
  paths: ["*.Cluster/store", "*.ClusterLoadAssignment/store", requestMirrorPolicies/0/cluster]

- name: route-kri-in-logs
  reason: The KRI of a route keeps the underscore of its section.
  cases: [differences/44-*]
  paths: [stringMatch/exact, route_kri]
  kuma: kri_mhttpr_m44_default__route_rule0
  ikada: kri_mhttpr_m44_default__route_rule_0

- name: passthrough-log-format
  reason: Passthrough traffic is logged in the default format. Kuma logs the word `tcp`.
  cases: [differences/45-*]
  paths: [textFormatSource/inlineString]
  kuma: "tcp\n"

- name: otel-log-body
  reason: A body that is not an AnyValue is logged as its JSON text.
  cases: [differences/46-*]
  paths: [body/stringValue]
  ikada: '{"note":"hello"}'

- name: multi-zone-service-by-name
  reason: An outbound finds a MeshMultiZoneService by its name.
  cases: [differences/47-*]
  paths: ["*_mzsvc_7001", "*.ClusterLoadAssignment", "outbound:127.0.0.1:9000"]
  kuma: null

- name: multi-zone-service-stays-in-its-mesh
  reason: A MeshMultiZoneService selects no MeshService of another mesh.
  cases: [differences/48-*]
  paths: [status/conditions, status/meshServices]

- name: external-service-needs-mtls
  reason: Without mTLS a MeshExternalService has no endpoints, because the egress needs mTLS.
  cases: [differences/50-*]
  paths: [endpoints]
  ikada: null

- name: external-service-secret-missing
  reason: When a Secret of a MeshExternalService is missing, the client's cluster is unchanged and the egress rejects the connection.
  cases: [differences/51-*]
  paths: [matchTypedSubjectAltNames, typedExtensionProtocolOptions, endpoints]

- name: identity-and-zone-egress
  reason: A proxy with a MeshIdentity keeps the cluster of a MeshExternalService behind a ZoneEgress.
  cases: [differences/52-*]
  paths: ["*_extsvc_80"]
  kuma: null

- name: two-inbounds-on-one-port
  reason: Two inbounds on one port give each service one endpoint. Kuma lists it twice.
  cases: [differences/53-*]
  paths: [lbEndpoints]
