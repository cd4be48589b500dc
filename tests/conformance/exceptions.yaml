# Where Ikada's output differs on purpose from the corpus or from a recording of Kuma. The runners in Rust and in Python read this file.
# docs/start/coming-from-kuma.md or docs/reference/differences.md has a row for each difference, which may take several entries.
#
#   name    a short name, which the runners print
#   reason  why Ikada differs
#   cases   `<suite>/<case>` of the corpus, `live/<scenario>`, `differences/<case>`, or
#           `legacy/<scenario>/<proxy or file in rest>` and the same below `gateway`, or `monitoring/<scenario>/<heading in mads.txt>`
#   paths   where the two documents may differ: the last keys and list indices of the path, joined by `/`
#   kuma    optional: the value that Kuma must have there; `null` means that the field is absent
#   ikada   optional: the value that Ikada must have there
#   extra   in place of those two: the `name` of an item that only Ikada's list has there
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
  cases: [live/multizone*, legacy/23-*, legacy/24-*]
  paths: [commonHttpProtocolOptions/maxRequestsPerConnection]
  kuma: null
  ikada: 50

- name: multi-zone-connections-are-renewed
  reason: The same holds for a MeshMultiZoneService, for which Kuma sets no HTTP options.
  cases: [live/multizone-services*]
  paths: ["*_mzsvc_*/commonHttpProtocolOptions"]
  kuma: null
  ikada: {maxRequestsPerConnection: 50}

- name: upstream-keepalive
  reason: Every cluster that leaves the machine has TCP keepalive, so that connections to a dead machine close within 30 seconds.
  cases: ["*"]
  paths: [upstreamConnectionOptions]
  kuma: null
  ikada: {tcpKeepalive: {keepaliveProbes: 4, keepaliveTime: 10, keepaliveInterval: 5}}

- name: zone-proxy-keepalive
  reason: A cluster that leads through a zone proxy probes more often, so that a connection which the network has lost closes within seconds.
  cases: ["*"]
  paths: [upstreamConnectionOptions]
  kuma: null
  ikada: {tcpKeepalive: {keepaliveProbes: 3, keepaliveTime: 5, keepaliveInterval: 5}}

- name: zone-proxy-pings
  reason: Such a cluster also pings a silent HTTP/2 connection before a new request, because the kernel does not probe while a request is unacknowledged.
  cases: ["*"]
  paths: [http2ProtocolOptions/connectionKeepalive]
  kuma: null
  ikada: {connectionIdleInterval: 5s, timeout: 5s}

- name: zone-proxy-user-timeout
  reason: If it carries HTTP/2, it also closes a connection whose data stays unacknowledged for 20 seconds.
  cases: ["*"]
  paths: [upstreamBindConfig]
  kuma: null
  ikada: {socketOptions: [{level: "6", name: "18", intValue: "20000"}]}

- name: proxies-shed-load
  reason: A proxy sheds load while its memory limit still has room for what is not Envoy's heap. Kuma's gateway waits until the heap has 98%.
  cases: [bootstrap/http-gateway-heap]
  paths: [overloadManager/actions, overloadManager/loadshedPoints, overloadManager/refreshInterval, maxHeapSizeBytes, metadata/shedsLoad]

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

- name: listener-tag-is-anchored
  reason: The pattern of the statistics tag `listener` is anchored. It extracts the same tags, and Envoy starts several times faster.
  cases: [bootstrap/*, live/*/bootstrap-*]
  paths: [statsTags/5/regex]
  kuma: '((.+?)\.)rbac\.'
  ikada: '^((.+?)\.)rbac\.'

- name: status-tag-has-a-prefix
  reason: The pattern of the statistics tag `status` begins with a whole word, so Envoy tries it only on the statistics of gRPC.
  cases: [bootstrap/*, live/*/bootstrap-*]
  paths: [statsTags/1/regex]
  kuma: '^grpc.*streams_closed(_([0-9]+))'
  ikada: '^grpc\..*streams_closed(_([0-9]+))'

- name: percent-is-escaped
  reason: A `%` that starts no command is doubled. Kuma leaves it single, and Envoy then rejects the listener.
  cases: [envoyconfig-sidecars/meshaccesslog.outbound*]
  paths: [jsonFormat/Destination, jsonFormat/Source]
  kuma: "%test-server%"
  ikada: "%%test-server%%"

- name: percent-is-escaped-in-source
  reason: The same holds for the client's name in that log format.
  cases: [envoyconfig-sidecars/meshaccesslog.outbound*]
  paths: [jsonFormat/Source]
  kuma: "%demo-client%"
  ikada: "%%demo-client%%"

- name: percent-is-escaped-on-gateway
  reason: The same holds for the destination of a gateway's listener.
  cases: [envoyconfig-builtingateway/meshaccesslog.*]
  paths: [jsonFormat/Destination]
  kuma: "%*%"
  ikada: "%%*%%"

- name: percent-is-escaped-in-gateway-name
  reason: The same holds for the gateway's own name.
  cases: [envoyconfig-builtingateway/meshaccesslog.*]
  paths: [jsonFormat/Source]
  kuma: "%gateway-proxy%"
  ikada: "%%gateway-proxy%%"

- name: gateway-has-no-internal-clients
  reason: A gateway obeys the `x-envoy-` headers of no client, unless its listener has `internalCidrs`. Kuma obeys those of all private addresses.
  cases: [gateway/*, gateway-*, monitoring/01-*]
  paths: [internalAddressConfig/cidrRanges]
  ikada: [{addressPrefix: 0.0.0.0, prefixLen: 32}]

- name: gateway-has-no-internal-clients-redacted
  reason: The same holds where the corpus hides addresses.
  cases: [envoyconfig-builtingateway/*]
  paths: [internalAddressConfig/cidrRanges]
  ikada: [{addressPrefix: IP_REDACTED, prefixLen: 32}]

- name: gateway-misdirected-requests
  reason: A request for the host name of another HTTPS listener gets 421, so that a browser opens a new connection. In Kuma it gets 404.
  cases: [gateway/*, gateway-*]
  paths: [virtualHosts]
  extra: misdirected

- name: cross-mesh-permissions
  reason: A crossMesh listener denies a client that no MeshTrafficPermission allows. Kuma accepts every mesh.
  cases: [gateway/06-cross-mesh/*, gateway-routes/*.cross-mesh-gateway]
  paths: [httpFilters]
  extra: envoy.filters.http.rbac

- name: gateway-redirect-to-the-port-of-https
  reason: A redirect to `https` without a port leads to port 443. Kuma keeps the listener's port.
  cases: [gateway/03-*]
  paths: [redirect/portRedirect]
  kuma: 8080
  ikada: 443

- name: gateway-redirect-to-another-host
  reason: With a scheme and a host name, the new location has no port.
  cases: [gateway/07-*, gateway-routes/*.05-gateway-route]
  paths: [redirect/portRedirect]
  kuma: 8080
  ikada: null

- name: gateway-backends-without-weights
  reason: Backends without weights get equal shares. Kuma sends weights of 0, and Envoy then rejects the listener.
  cases: [gateway-routes/*.tcp-route]
  paths: [weightedClusters/clusters/*/weight]
  kuma: null
  ikada: 1

- name: gateway-without-running-egress
  reason: While no egress runs, a gateway's cluster of an ExternalService has no endpoints and is otherwise complete, so it accepts only the egress.
  cases: [gateway-routes/*.tcp-route, gateway-routes/https.26-*]
  paths: ["external-*/matchTypedSubjectAltNames/0/matcher/exact"]
  ikada: spiffe://default/zone-egress

- name: gateway-timeouts-without-running-egress
  reason: That cluster also gets the HTTP timeouts of the service's protocol.
  cases: [gateway-routes/https.26-*]
  paths: ["external-*/commonHttpProtocolOptions"]
  kuma: {idleTimeout: 0s}
  ikada: {idleTimeout: 3600s, maxConnectionDuration: 0s, maxStreamDuration: 0s}

- name: gateway-inspection-shows-all-backends
  reason: Inspection lists every backend of a gateway's route. Kuma lists only the last.
  cases: [gateway/02-*/edge.policies]
  paths: [listeners/0/hosts/0/routes/0/destinations]
  ikada:
  - {policies: {}, tags: {kuma.io/service: api}}
  - {policies: {}, tags: {kuma.io/service: api}}
  - {policies: {}, tags: {kuma.io/service: api}}
  - {policies: {}, tags: {kuma.io/service: api}}
  - {policies: {}, tags: {kuma.io/service: api}}
  - {policies: {}, tags: {kuma.io/service: h2}}
  - {policies: {}, tags: {kuma.io/service: nobody}}
  - {policies: {}, tags: {kuma.io/service: rpc}}
  - {policies: {}, tags: {kuma.io/service: web, version: v1}}
  - {policies: {}, tags: {kuma.io/service: web, version: v2}}
  - {policies: {}, tags: {kuma.io/service: web, version: v2}}
  - {policies: {}, tags: {kuma.io/service: web, version: v2}}
  - {policies: {}, tags: {kuma.io/service: web, version: v2}}

- name: gateway-inspection-shows-all-tcp-backends
  reason: The same holds for a TCP route.
  cases: [gateway/05-*/edge.policies]
  paths: [listeners/0/hosts/0/routes/0/destinations]
  ikada:
  - {policies: {}, tags: {kuma.io/service: db, role: primary}}
  - {policies: {}, tags: {kuma.io/service: db, role: replica}}

- name: gateways-of-a-policy
  reason: The proxies of a `targetRef` policy include the gateways that it selects.
  cases: [gateway/12-*/meshhttproute-web.dataplanes, gateway/12-*/meshtimeout-edge.dataplanes]
  paths: [items]
  ikada: [{kind: MeshGatewayDataplane, dataplane: {mesh: shop, name: edge}, gateway: {mesh: shop, name: edge}, listeners: []}]

- name: total-of-a-policy-with-gateways
  reason: The total counts those gateways too.
  cases: [gateway/12-*/meshhttproute-web.dataplanes, gateway/12-*/meshtimeout-edge.dataplanes]
  paths: [total]
  ikada: 1

- name: proxies-of-an-outranked-gateway
  reason: A MeshGateway lists only the proxies that it serves. Kuma also lists those that a closer MeshGateway takes.
  cases: [gateway/14-*/meshgateway-general.dataplanes]
  paths: [items]
  ikada: []

- name: total-of-an-outranked-gateway
  reason: The total does not count those proxies either.
  cases: [gateway/14-*/meshgateway-general.dataplanes]
  paths: [total]
  ikada: 0

# Recorded differences in which Ikada keeps its behaviour.

- name: identity-status
  reason: A MeshIdentity has its own messages, one more condition and `status.inUse`. With a generated CA it is active without `insecureAllowSelfSigned`.
  cases: [differences/08-*, differences/31-*]
  paths: [status/conditions]

- name: identity-in-use
  reason: The status of a MeshIdentity also says what is in use.
  cases: [differences/08-*, differences/31-*]
  paths: [status/inUse]
  kuma: null

- name: otel-relay-defaults
  reason: The configuration for the sidecar's OpenTelemetry relay has its defaults written out.
  cases: [differences/25-*]
  paths: [routes/3/directResponse/body/inlineString]
  ikada: '{"backends":[{"endpoint":"192.0.2.9:4317","envPolicy":{"allowSignalOverrides":true,"mode":"Optional","precedence":"EnvFirst"},"logs":{"enabled":true},"metrics":{"enabled":true,"refreshInterval":"1m0s"},"name":"collector","socketPath":"/run/dp/kuma-otel-collector.sock","traces":{"enabled":true},"useHTTP":false}]}'

- name: metrics-without-backends
  reason: The same configuration has `[]` for `null`.
  cases: [differences/25-*]
  paths: [routes/1/directResponse/body/inlineString]
  ikada: '{"observability":{"metrics":{"applications":null,"backends":[],"extraLabels":{"dataplane":"app","kuma.proxy_role":"sidecar","kuma_io_protocol":"http","kuma_io_protocols":",http,","kuma_io_service":"app","kuma_io_services":",app,","kuma_io_zone":"default","kuma_io_zones":",default,","mesh":"m47","service":"app","zone":"default"}}}}'

- name: service-without-proxies
  reason: A MeshService that selects no proxy is not ready for TLS.
  cases: [differences/28-*]
  paths: [status/tls/status]
  kuma: Ready
  ikada: NotReady

- name: trust-needs-exclusive-mesh
  reason: A MeshTrust has no effect unless `meshServices.mode` is `Exclusive`.
  cases: [differences/32-*]
  paths: [validationContextSdsSecretConfig/name]
  kuma: system_trust_bundle
  ikada: mesh_ca:secret:m20

- name: no-trust-bundle
  reason: Such a mesh has no trust bundle.
  cases: [differences/32-*]
  paths: ["*.Secret/system_trust_bundle"]
  ikada: null

- name: mesh-ca-without-trust
  reason: Its proxies get the CA of the mesh instead.
  cases: [differences/32-*]
  paths: ["*.Secret/mesh_ca:secret:m20"]
  kuma: null
  ikada: {name: 'mesh_ca:secret:m20', validationContext: {trustedCa: {inlineBytes: MASKED}}}

- name: server-name-without-trust
  reason: Its clients check the server's name.
  cases: [differences/32-*]
  paths: ["*.Cluster/store/*/matchTypedSubjectAltNames"]
  kuma: null
  ikada: [{matcher: {exact: 'spiffe://m20/store'}, sanType: URI}]

- name: client-name-without-trust
  reason: Its servers check that the client belongs to the mesh.
  cases: [differences/32-*]
  paths: ["*.Listener/*/matchTypedSubjectAltNames"]
  kuma: null
  ikada: [{matcher: {prefix: 'spiffe://m20/'}, sanType: URI}]

- name: passthrough-timeout
  reason: HTTP requests that a MeshPassthrough allows have no timeout of 15 seconds.
  cases: [differences/33-*]
  paths: [route/timeout]
  kuma: null
  ikada: 0s

- name: passthrough-routes-before-clusters
  reason: As for every other route, Envoy accepts the listener of a MeshPassthrough before it has the clusters.
  cases: [differences/33-*]
  paths: [routeConfig/validateClusters]
  kuma: null
  ikada: false

- name: passthrough-inspects-only-where-needed
  reason: A MeshPassthrough with only HTTP matches needs no inspector, so servers that speak first are not blocked.
  cases: [differences/33-*]
  paths: ["outbound:passthrough:ipv4/listenerFilters"]
  ikada:
    - name: envoy.filters.listener.original_dst
      typedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.listener.original_dst.v3.OriginalDst}

- name: passthrough-matches-no-alpn
  reason: Without the HTTP inspector, its chain matches no application protocol.
  cases: [differences/33-*]
  paths: [filterChainMatch/applicationProtocols]
  kuma: [http/1.1, h2c]
  ikada: null

- name: permission-denials
  reason: A client that `from` denies is denied. Kuma's principals allow it.
  cases: [differences/34-*]
  paths: [MeshTrafficPermission/principals]
  ikada:
    - andIds:
        ids:
        - orIds:
            ids:
            - {any: true}
            - authenticated:
                principalName: {exact: 'kuma://team/a'}
        - notId:
            authenticated:
              principalName: {exact: 'kuma://team/b'}

- name: permission-rules-and-from
  reason: Denials in `from` stay in force beside `rules`.
  cases: [differences/35-*]
  paths: [filterChains/0/filters]
  ikada:
    - name: envoy.filters.network.rbac
      typedConfig:
        '@type': type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
        rules:
          action: DENY
          policies:
            MeshTrafficPermission:
              permissions:
              - {any: true}
              principals:
              - authenticated:
                  principalName: {exact: 'kuma://team/b'}
        statPrefix: inbound_192_0_2_1_7000.
    - name: envoy.filters.network.rbac
      typedConfig:
        '@type': type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
        matcher:
          matcherList:
            matchers:
            - onMatch:
                action:
                  name: envoy.filters.rbac.action
                  typedConfig: {'@type': type.googleapis.com/envoy.config.rbac.v3.Action, name: kri_mtp_m67_default__new_}
              predicate:
                singlePredicate:
                  input:
                    name: envoy.matching.inputs.uri_san
                    typedConfig: {'@type': type.googleapis.com/envoy.extensions.matching.common_inputs.ssl.v3.UriSanInput}
                  valueMatch: {prefix: 'spiffe://m67'}
          onNoMatch:
            action:
              name: envoy.filters.rbac.action
              typedConfig: {'@type': type.googleapis.com/envoy.config.rbac.v3.Action, action: DENY, name: default}
        statPrefix: inbound_192_0_2_1_7000.
    - name: envoy.filters.network.tcp_proxy
      typedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, cluster: 'localhost:7000', idleTimeout: 3600s,
        statPrefix: localhost_7000}

- name: server-names-are-checked
  reason: A client checks the name of the server also with a MeshTrust.
  cases: [differences/36-*]
  paths: [matchTypedSubjectAltNames]
  kuma: null
  ikada: [{matcher: {exact: 'spiffe://m63/store'}, sanType: URI}]

- name: no-server-without-endpoints
  reason: A client accepts no server for a MeshMultiZoneService without endpoints.
  cases: [differences/49-*]
  paths: [matchTypedSubjectAltNames]
  kuma: [{matcher: {prefix: 'spiffe://m27/'}, sanType: URI}]
  ikada: [{matcher: {exact: 'spiffe://m27/'}, sanType: URI}]

- name: tls-versions-on-all-outbounds
  reason: The versions of a MeshTLS also apply to a delegated gateway and to connections to the egress.
  cases: [differences/37-*, differences/38-*]
  paths: [commonTlsContext/tlsParams]
  kuma: null
  ikada: {tlsMaximumProtocolVersion: TLSv1_3, tlsMinimumProtocolVersion: TLSv1_3}

- name: no-ipv6-listener-without-ipv6
  reason: A proxy without IPv6 would reject a listener on `::`.
  cases: [differences/39-*]
  paths: ["inbound:passthrough:ipv6"]
  ikada: null

- name: port-by-name-or-number
  reason: A port is the same whether a reference gives its name or its number. It has one cluster and gets the policies of its `sectionName`.
  cases: [differences/40-*]
  paths: [connectTimeout]
  kuma: 5s
  ikada: 3s

- name: route-to-port-by-name
  reason: With unified naming, a backendRef that gives the number leads to the cluster with the name of the port.
  cases: [differences/41-*]
  paths: [route/cluster]
  kuma: kri_msvc_m12_default__store_7001
  ikada: kri_msvc_m12_default__store_web

- name: cluster-of-port-by-name
  reason: That cluster and its endpoints exist.
  cases: [differences/41-*]
  paths: ["*.Cluster*/kri_msvc_*_store_web"]
  kuma: null

- name: no-cluster-of-port-by-number
  reason: None is named by the number.
  cases: [differences/41-*]
  paths: ["*.Cluster*/kri_msvc_*_store_7001"]
  ikada: null

- name: subset-clusters-get-policies
  reason: The cluster of a backendRef with tags gets the policies of the mesh.
  cases: [differences/42-*]
  paths: [thresholds/0/maxConnections]
  kuma: null
  ikada: 9

- name: mirror-cluster
  reason: A mirror to a MeshService uses the cluster of that service.
  cases: [differences/43-*]
  paths: [requestMirrorPolicies/0/cluster]
  kuma: store
  ikada: m22_store__default_msvc_7001

- name: no-legacy-mirror-cluster
  reason: The mirror gets no cluster with the legacy name.
  cases: [differences/43-*]
  paths: ["*.Cluster/store", "*.ClusterLoadAssignment/store"]
  ikada: null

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
  ikada: "[%START_TIME%] %RESPONSE_FLAGS% m23 192.0.2.1(app)->%UPSTREAM_HOST%(external) took %DURATION%ms, sent %BYTES_SENT% bytes, received: %BYTES_RECEIVED% bytes\n"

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
  paths: [status/meshServices]
  ikada: null

- name: multi-zone-service-matches-nothing
  reason: Its condition says so.
  cases: [differences/48-*]
  paths: [status/conditions/0/status]
  kuma: 'True'
  ikada: 'False'

- name: multi-zone-service-condition-text
  reason: The reason and the message follow the condition.
  cases: [differences/48-*]
  paths: [status/conditions/0/reason, status/conditions/0/message]

- name: external-service-needs-mtls
  reason: Without mTLS a MeshExternalService has no endpoints, because the egress needs mTLS.
  cases: [differences/50-*]
  paths: [endpoints]
  ikada: null

- name: external-service-secret-missing
  reason: When a Secret of a MeshExternalService is missing, the client's cluster is unchanged and the egress rejects the connection.
  cases: [differences/51-*]
  paths: [endpoints]
  kuma: null

- name: egress-name-with-secret-missing
  reason: The client still accepts only the egress.
  cases: [differences/51-*]
  paths: [matchTypedSubjectAltNames]
  ikada: [{matcher: {exact: 'spiffe://m65/zone-egress'}, sanType: URI}]

- name: protocol-with-secret-missing
  reason: The client still speaks the service's protocol.
  cases: [differences/51-*]
  paths: [typedExtensionProtocolOptions]
  ikada: null

- name: identity-and-zone-egress
  reason: A proxy with a MeshIdentity keeps the cluster of a MeshExternalService behind a ZoneEgress.
  cases: [differences/52-*]
  paths: ["*_extsvc_80"]
  kuma: null

- name: two-inbounds-on-one-port
  reason: Two inbounds on one port give each service one endpoint. Kuma lists it twice.
  cases: [differences/53-*]
  paths: [lbEndpoints]

# The recordings of legacy policies.

- name: external-service-by-tags
  reason: A route to some tags reaches only the ExternalServices that have them. Kuma's cluster has all endpoints of the service.
  cases: [legacy/18-*/cli]
  paths: [geo-1777311a423f6b1f/loadAssignment/endpoints/0/lbEndpoints]

- name: backend-ref-beside-traffic-route
  reason: An outbound with a backendRef keeps its listener and cluster in a mesh that has a TrafficRoute.
  cases: [legacy/30-*/cli]
  paths: [shop_web__default_msvc_21000, "outbound:127.0.0.1:22010"]
  kuma: null

- name: failover-between-zones
  reason: A cluster with endpoints in several zones probes its connections, and ejects an endpoint that it cannot reach.
  cases: [legacy/23-*/cli, legacy/24-*/cli]
  paths: [web/commonLbConfig, web/outlierDetection, web/upstreamConnectionOptions, web/*/connectionKeepalive]
  kuma: null

- name: mesh-metrics-beside-mesh-metric
  reason: MADS keeps the targets of Mesh.metrics while a MeshMetric selects other proxies.
  cases: [monitoring/02-meshmetric/*]
  paths: [targets/old]
  kuma: null
  ikada: "127.0.0.7:5670"

- name: deleted-mesh-metric-has-no-targets
  reason: MADS drops the targets of a deleted MeshMetric, also while another one names a client.
  cases: [monitoring/02-meshmetric/MeshMetric all is deleted*, monitoring/02-meshmetric/the same without waiting]
  paths: [targets/cli, targets/web-1]
  ikada: null
