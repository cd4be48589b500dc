# Valid resources that together use every list and map of every policy kind. The tests grow the lists and replace the values.
# In a grown list, "{n}" in a string and the string "#n" (a port) become different in each element.
type: MeshTLS
spec:
  rules: [{default: {mode: Permissive, tlsVersion: {min: TLS12, max: TLS13}, tlsCiphers: [ECDHE-RSA-AES128-GCM-SHA256]}}]
---
type: MeshTLS
spec:
  from: [{targetRef: {kind: Mesh}, default: {mode: Strict}}]
---
type: MeshLoadBalancingStrategy
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      hashPolicies:
      - {type: Header, terminal: true, header: {name: "x-{n}"}}
      - {type: Cookie, cookie: {name: "c{n}", ttl: 1h, path: /}}
      - {type: QueryParameter, queryParameter: {name: q}}
      - {type: FilterState, filterState: {key: k}}
      - {type: Connection, connection: {sourceIP: true}}
      loadBalancer: {type: LeastRequest, leastRequest: {choiceCount: 3, activeRequestBias: "1.5"}}
      localityAwareness:
        localZone: {affinityTags: [{key: version, weight: 5}]}
        crossZone:
          failover: [{from: {zones: [default, "z{n}"]}, to: {type: Only, zones: ["z{n}"]}}]
          failoverThreshold: {percentage: 50}
---
type: MeshLoadBalancingStrategy
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    default:
      loadBalancer:
        type: RingHash
        ringHash: {minRingSize: 8, maxRingSize: 64, hashPolicies: [{type: Header, header: {name: "x-{n}"}}, {type: Cookie, cookie: {name: c, ttl: 1s}}]}
---
type: MeshLoadBalancingStrategy
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      localityAwareness: {localZone: {affinityTags: [{key: version}]}}
      loadBalancer: {type: Maglev, maglev: {tableSize: 17, hashPolicies: [{type: Header, header: {name: "x-{n}"}}, {type: Cookie, cookie: {name: c, ttl: 1s}}]}}
---
type: MeshOPA
spec:
  default:
    agentConfig: {inlineString: "decision_logs: {console: true}"}
    authConfig: {statusOnError: 503, onAgentFailure: Deny, timeout: 1s, requestBody: {maxSize: 1024, sendRawBody: true}}
    appendPolicies:
    - {ignoreDecision: false, shadow: false, rego: {inlineString: "package p{n}\nallow := true"}}
---
type: MeshPassthrough
spec:
  default:
    passthroughMode: Matched
    appendMatch:
    - {type: Domain, value: "d{n}.example.com", protocol: tls}
    - {type: Domain, value: "h{n}.example.com", protocol: http}
    - {type: Domain, value: "*.w{n}.example.com", port: 8080, protocol: http}
    - {type: Domain, value: "*.t{n}.example.com", port: 443, protocol: tls}
    - {type: Domain, value: "*.g{n}.example.com", port: 9090, protocol: grpc}
    - {type: IP, value: 192.0.2.7, port: "#n", protocol: tcp}
    - {type: CIDR, value: 198.51.100.0/24, port: 3306, protocol: mysql}
---
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    rules:
    - matches:
      - path: {type: RegularExpression, value: "/r{n}/.*"}
        method: GET
        queryParams: [{type: RegularExpression, name: "q{n}", value: "a.*"}, {type: Exact, name: "e{n}", value: b}]
        headers: [{type: RegularExpression, name: "h{n}", value: "a.*"}, {type: Prefix, name: "p{n}", value: b}]
      default:
        filters:
        - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}], remove: ["r{n}"]}}
        - {type: RequestMirror, requestMirror: {percentage: "12.5", backendRef: {kind: MeshServiceSubset, name: web, tags: {"k{n}": v}}}}
        backendRefs:
        - {kind: MeshService, labels: {"k{n}": v}, port: 80, weight: 1}
        - {kind: MeshService, name: web, port: 80, weight: 3}
        - {kind: MeshServiceSubset, name: web, tags: {"k{n}": "v{n}"}, weight: 1}
---
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    rules:
    - matches: [{path: {type: PathPrefix, value: "/a{n}"}}]
      default:
        filters:
        - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}], remove: ["r{n}"]}}
        - {type: URLRewrite, urlRewrite: {hostname: a.example.com, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}}
        - {type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /c}}}
        - {type: RequestMirror, requestMirror: {backendRef: {kind: MeshService, labels: {"k{n}": v}, port: 80}}}
    - matches: [{path: {type: PathPrefix, value: "/b{n}"}}]
      default:
        filters:
        - type: RequestRedirect
          requestRedirect: {scheme: https, hostname: a.example.com, port: 8443, statusCode: 308, path: {type: ReplacePrefixMatch, replacePrefixMatch: /d}}
    - matches: [{path: {type: Exact, value: "/c{n}"}}]
      default:
        filters: [{type: RequestRedirect, requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /e}}}]
---
type: MeshHTTPRoute
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to:
  - targetRef: {kind: Mesh}
    hostnames: ["h{n}.example.com"]
    rules:
    - matches: [{path: {type: Exact, value: "/{n}"}, method: PUT}]
      default:
        filters:
        - {type: CORS, cors: {allowOrigins: ["https://*.o{n}.example.com"], allowMethods: [PUT], allowHeaders: ["a{n}"], exposeHeaders: ["e{n}"], maxAge: 9}}
        - {type: WebSocket, webSocket: {enabled: false}}
        backendRefs: [{kind: MeshService, name: web, port: 80}]
---
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    rules:
    - matches: [{path: {type: PathPrefix, value: "/f{n}"}}]
      default:
        timeouts: {request: 9s, backendRequest: 2s}
        retry: {codes: [503], attempts: 2, backoff: 10ms}
        gatewayApi: {rank: a, rejectUnmatched: true}
        backendRefs:
        - kind: MeshService
          name: web
          port: 80
          filters:
          - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}], remove: ["r{n}"]}}
          - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}], remove: ["r{n}"]}}
          - {type: URLRewrite, urlRewrite: {hostname: a.example.com, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}}
        - {kind: MeshService, name: web, port: 80}
---
type: MeshTCPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: db}
    rules:
    - default:
        backendRefs:
        - {kind: MeshService, name: db, weight: 2}
        - {kind: MeshService, labels: {"k{n}": v}, port: 80}
        - {kind: MeshServiceSubset, name: db, tags: {"k{n}": "v{n}"}, weight: 1}
---
type: MeshAccessLog
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      backends:
      - {type: File, file: {path: /dev/null, format: {type: Json, json: [{key: "k{n}", value: "%KUMA_MESH% %PROTOCOL%"}], omitEmptyValues: true}}}
      - {type: Tcp, tcp: {address: "127.0.0.1:9", format: {type: Json, json: [{key: "k{n}", value: "%DURATION%"}]}}}
      - type: OpenTelemetry
        openTelemetry: {endpoint: "c{n}.example.com:4317", body: "%PROTOCOL%", attributes: [{key: "k{n}", value: "%KUMA_ZONE%"}]}
---
type: MeshAccessLog
spec:
  rules:
  - matches: [{spiffeID: {type: Prefix, value: "spiffe://default/s{n}"}, sni: {type: Exact, value: "s{n}"}}]
    default:
      backends:
      - {type: File, file: {path: /dev/null, format: {type: Plain, plain: "%START_TIME% %KUMA_SOURCE_SERVICE%"}}}
      - type: OpenTelemetry
        openTelemetry:
          backendRef: {kind: MeshOpenTelemetryBackend, labels: {"k{n}": v}}
          body: {kvlistValue: {values: [{key: "k{n}", value: {stringValue: "%PROTOCOL%"}}]}}
---
type: MeshAccessLog
spec:
  from: [{targetRef: {kind: Mesh}, default: {backends: [{type: Tcp, tcp: {address: "127.0.0.1:9", format: {type: Plain, plain: "%BYTES_SENT%"}}}]}}]
---
type: MeshTrace
spec:
  default:
    backends: [{type: Zipkin, zipkin: {url: "http://127.0.0.1:9/api/v2/spans", apiVersion: httpJson}}]
    sampling: {overall: 80, client: "12.5", random: 1}
    tags: [{name: "l{n}", literal: v}, {name: "h{n}", header: {name: x-a, default: d}}]
---
type: MeshTrace
spec:
  default: {backends: [{type: Datadog, datadog: {url: "http://127.0.0.1:9", splitService: true}}]}
---
type: MeshTrace
spec:
  default: {backends: [{type: OpenTelemetry, openTelemetry: {endpoint: "127.0.0.1:9"}}]}
---
type: MeshTrace
spec:
  default: {backends: [{type: OpenTelemetry, openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {"k{n}": v}}}}]}
---
type: MeshFaultInjection
spec:
  rules:
  - matches: [{spiffeID: {type: Exact, value: "spiffe://default/s{n}"}, sni: {type: Exact, value: "s{n}"}}]
    default:
      http: [{abort: {httpStatus: 503, percentage: "2.5"}, delay: {value: 1s, percentage: 1}, responseBandwidth: {limit: 5 Mbps, percentage: 1}}]
---
type: MeshFaultInjection
spec:
  targetRef: {kind: Mesh, proxyTypes: [Sidecar]}
  from:
  - targetRef: {kind: MeshSubset, tags: {version: "v{n}", "k{n}": v}}
    default: {http: [{abort: {httpStatus: 500, percentage: 1}}]}
  - targetRef: {kind: MeshService, name: "s{n}"}
    default: {http: [{abort: {httpStatus: 500, percentage: 1}}]}
---
type: MeshFaultInjection
spec:
  targetRef: {kind: Mesh, proxyTypes: [Gateway]}
  to: [{targetRef: {kind: Mesh}, default: {http: [{abort: {httpStatus: 500, percentage: 1}}]}}]
---
type: MeshRateLimit
spec:
  targetRef: {kind: Dataplane}
  rules:
  - matches: [{spiffeID: {type: Prefix, value: "spiffe://default/s{n}"}, sni: {type: Exact, value: "s{n}"}}]
    default:
      local:
        http:
          requestRate: {num: 5, interval: 1s}
          onRateLimit: {status: 429, headers: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}]}}
---
type: MeshRateLimit
spec:
  targetRef: {kind: Dataplane}
  from: [{targetRef: {kind: Mesh}, default: {local: {http: {requestRate: {num: 5, interval: 1s}}, tcp: {connectionRate: {num: 5, interval: 1s}}}}}]
---
type: MeshRateLimit
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to: [{targetRef: {kind: Mesh}, default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}}]
---
type: MeshGlobalRateLimit
spec:
  targetRef: {kind: Dataplane}
  rules:
  - default:
      mode: Limit
      backend: {rateLimitService: {url: "mesh://ratelimit", timeout: 1s, limitOnServiceFail: true}}
      http:
        requestRate: {num: 5, interval: 10s}
        algorithm: SlidingWindow
        key: {kind: Header, name: x-key}
        rateLimitHeaders: true
        ratelimitOnRequest: [{kind: OnHeader, name: "h{n}", limits: [{value: "v{n}", requestRate: {num: 1, interval: 1s}}]}]
        onRateLimit: {status: 429, headers: {set: [{name: "s{n}", value: v}], add: [{name: "a{n}", value: v}]}}
---
type: MeshGlobalRateLimit
spec:
  targetRef: {kind: Mesh}
  from:
  - targetRef: {kind: Mesh}
    default: {backend: {rateLimitService: {url: "mesh://ratelimit"}}, http: {requestRate: {num: 5, interval: 1m}}}
---
type: MeshGlobalRateLimit
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to:
  - targetRef: {kind: Mesh}
    default: {mode: Shadow, backend: {rateLimitService: {url: "http://127.0.0.1:1"}}, http: {requestRate: {num: 5, interval: 1s}, key: {kind: Address}}}
---
type: MeshTimeout
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      connectionTimeout: 1s
      idleTimeout: 1s
      http: {requestTimeout: 1s, streamIdleTimeout: 1s, maxStreamDuration: 1s, maxConnectionDuration: 1s, requestHeadersTimeout: 1s}
  - targetRef: {kind: MeshService, name: "s{n}"}
    default: {idleTimeout: 2s}
  from: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1s}}]
---
type: MeshTimeout
spec:
  rules:
  - matches: [{spiffeID: {type: Prefix, value: "spiffe://default/s{n}"}, sni: {type: Exact, value: "s{n}"}}]
    default: {http: {requestTimeout: 1s, streamIdleTimeout: 1s}}
---
type: MeshTrafficPermission
spec:
  from:
  - {targetRef: {kind: Mesh}, default: {action: Allow}}
  - {targetRef: {kind: MeshServiceSubset, name: "s{n}", tags: {"k{n}": v}}, default: {action: Deny}}
  - {targetRef: {kind: MeshService, name: "t{n}"}, default: {action: AllowWithShadowDeny}}
---
type: MeshTrafficPermission
spec:
  rules:
  - default:
      deny: [{spiffeID: {type: Exact, value: "spiffe://default/d{n}"}}]
      allow: [{spiffeID: {type: Prefix, value: "spiffe://default/a{n}"}, sni: {type: Exact, value: "s{n}"}}]
      allowWithShadowDeny: [{sni: {type: Exact, value: "t{n}"}}]
---
type: MeshTrafficPermission
spec:
  rules:
  - default:
      deny: [{spiffeID: {type: Exact, value: "spiffe://default/d{n}"}, methods: [GET], path: {type: Exact, value: "/d{n}/{id}:x"}}]
      allow: [{spiffeID: {type: Exact, value: "spiffe://default/a{n}"}, methods: [PUT], path: {type: PathPrefix, value: "/a{n}/{**}"}}]
      allowWithShadowDeny: [{spiffeID: {type: Exact, value: "spiffe://default/s{n}"}, methods: [POST]}]
---
type: MeshTrafficPermission
spec:
  rules:
  - default:
      deny: [{plainTextFrom: 10.0.0.5}, {plainTextFrom: "fd00::5"}]
      allow: [{plainTextFrom: 10.0.0.0/24}, {plainTextFrom: "fd00::/120"}]
---
type: MeshHealthCheck
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      interval: 1s
      timeout: 1s
      unhealthyThreshold: 2
      healthyThreshold: 1
      initialJitter: 1s
      intervalJitter: 1s
      intervalJitterPercent: 5
      healthyPanicThreshold: 50
      failTrafficOnPanic: true
      noTrafficInterval: 1s
      tcp: {send: ping, receive: ["pong{n}"]}
      grpc: {serviceName: s, authority: a}
      http: {path: /health, requestHeadersToAdd: {set: [{name: "s{n}", value: "v,w"}], add: [{name: "a{n}", value: v}]}, expectedStatuses: [200]}
---
type: MeshCircuitBreaker
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      connectionLimits: {maxConnections: 1, maxConnectionPools: 1, maxPendingRequests: 1, maxRetries: 1, maxRequests: 1}
      outlierDetection:
        interval: 1s
        baseEjectionTime: 1s
        maxEjectionPercent: 5
        healthyPanicThreshold: 50
        detectors:
          totalFailures: {consecutive: 2}
          successRate: {minimumHosts: 1, requestVolume: 1, standardDeviationFactor: "1.9"}
          failurePercentage: {minimumHosts: 1, requestVolume: 1, threshold: 50}
  from: [{targetRef: {kind: Mesh}, default: {connectionLimits: {maxRequests: 2}}}]
---
type: MeshCircuitBreaker
spec:
  rules: [{default: {connectionLimits: {maxRequests: 2}}}]
---
type: MeshRetry
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      tcp: {maxConnectAttempt: 2}
      http:
        numRetries: 2
        perTryTimeout: 1s
        backOff: {baseInterval: 1s, maxInterval: 2s}
        rateLimitedBackOff: {resetHeaders: [{name: "r{n}", format: Seconds}], maxInterval: 1s}
        retryOn: [5xx, "503", HttpMethodGet]
        retriableResponseHeaders: [{type: RegularExpression, name: "a{n}", value: "a.*"}]
        retriableRequestHeaders: [{type: RegularExpression, name: "b{n}", value: "a.*"}]
        hostSelection: [{predicate: OmitHostsWithTags, tags: {"k{n}": v}}, {predicate: OmitPreviousPriorities, updateFrequency: 2}]
        hostSelectionMaxAttempts: 2
      grpc:
        numRetries: 2
        perTryTimeout: 1s
        backOff: {baseInterval: 1s, maxInterval: 2s}
        rateLimitedBackOff: {resetHeaders: [{name: "r{n}", format: UnixTimestamp}], maxInterval: 1s}
        retryOn: [Unavailable]
---
type: MeshMetric
spec:
  default:
    sidecar: {profiles: {appendProfiles: [{name: Basic}], include: [{type: Prefix, match: "i{n}"}], exclude: [{type: Exact, match: "e{n}"}]}}
    applications: [{name: "a{n}", path: /metrics, address: 127.0.0.1, port: "#n"}]
    backends:
    - {type: Prometheus, prometheus: {clientId: "c{n}", port: "#n", path: /metrics, tls: {mode: ActiveMTLSBackend}}}
    - {type: OpenTelemetry, openTelemetry: {endpoint: "c{n}.example.com:4317", refreshInterval: 1s}}
    - {type: OpenTelemetry, openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {"k{n}": v}}}}
---
type: MeshProxyPatch
spec:
  default:
    appendModifications:
    - cluster: {operation: Add, value: "{name: added{n}, connectTimeout: 2m, noSuchField: 1}"}
    - cluster: {operation: Patch, match: {origin: outbound}, jsonPatches: [{op: copy, from: /circuitBreakers/thresholds/0, path: /circuitBreakers/thresholds/-}]}
    - listener: {operation: Patch, match: {tags: {"k{n}": v}}, jsonPatches: [{op: copy, from: /metadata/filterMetadata, path: "/metadata/filterMetadata/k{n}"}]}
    - networkFilter:
        operation: Patch
        match: {name: envoy.filters.network.tcp_proxy, listenerTags: {"k{n}": v}}
        jsonPatches: [{op: replace, path: /idleTimeout, value: 250ms}]
    - httpFilter:
        operation: AddLast
        value: "{name: cors{n}, typedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.http.cors.v3.Cors}}"
    - httpFilter:
        operation: Patch
        match: {name: envoy.filters.http.router, listenerTags: {"k{n}": v}}
        jsonPatches: [{op: add, path: /dynamicStats, value: false}]
    - virtualHost: {operation: Patch, match: {}, jsonPatches: [{op: add, path: /requestHeadersToRemove/-, value: "h{n}"}]}
---
type: TrafficPermission
sources: [{match: {kuma.io/service: "s{n}", "k{n}": v}}]
destinations: [{match: {kuma.io/service: "*"}}]
---
type: FaultInjection
sources: [{match: {kuma.io/service: "s{n}", "k{n}": v}}]
destinations: [{match: {kuma.io/service: "*", kuma.io/protocol: http}}]
conf: {abort: {httpStatus: 500, percentage: 1.5}, delay: {value: 1s, percentage: 1}, responseBandwidth: {limit: 8 mbps, percentage: 10}}
---
type: RateLimit
sources: [{match: {kuma.io/service: "s{n}", "k{n}": v}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf: {http: {requests: 5, interval: 1s, onRateLimit: {status: 423, headers: [{key: "k{n}", value: v, append: true}]}}}
---
type: TrafficRoute
sources: [{match: {kuma.io/service: web}}, {match: {kuma.io/service: "s{n}", "k{n}": v}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf:
  http:
  - match: {path: {prefix: "/p{n}"}, method: {exact: GET}, headers: {"h{n}": {regex: "v.*"}}}
    modify:
      path: {rewritePrefix: /q}
      host: {value: a.example}
      requestHeaders: {add: [{name: "a{n}", value: v, append: true}], remove: [{name: "r{n}"}]}
      responseHeaders: {add: [{name: a, value: v}]}
    split: [{weight: 1, destination: {kuma.io/service: "*", version: "v{n}"}}]
  - match: {path: {regex: "/a.*"}, headers: {h: {prefix: v}}}
    modify: {path: {regex: {pattern: "/(a)", substitution: /b}}, host: {fromPath: {pattern: "/(a)", substitution: b}}}
    destination: {kuma.io/service: "*"}
  split: [{weight: 2, destination: {kuma.io/service: "*", "k{n}": v}}]
  loadBalancer: {ringHash: {hashFunction: XX_HASH, minRingSize: 64, maxRingSize: 1024}}
---
type: Timeout
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: "*"}}, {match: {kuma.io/service: "s{n}"}}]
conf: {connectTimeout: 1s, tcp: {idleTimeout: 1s}, http: {requestTimeout: 1s, idleTimeout: 1s, streamIdleTimeout: 1s, maxStreamDuration: 1s}}
---
type: Retry
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf:
  http: {numRetries: 2, perTryTimeout: 1s, backOff: {baseInterval: 1s, maxInterval: 2s}, retriableStatusCodes: [500], retriableMethods: [GET], retryOn: [reset]}
  grpc: {numRetries: 2, perTryTimeout: 1s, backOff: {baseInterval: 1s}, retryOn: [internal]}
  tcp: {maxConnectAttempts: 2}
---
type: HealthCheck
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf:
  interval: 1s
  timeout: 1s
  unhealthyThreshold: 1
  healthyThreshold: 1
  initialJitter: 1s
  intervalJitter: 1s
  intervalJitterPercent: 5
  healthyPanicThreshold: 20
  noTrafficInterval: 1s
  http: {path: /health, expectedStatuses: [200], requestHeadersToAdd: [{header: {key: "k{n}", value: v}, append: true}]}
---
type: HealthCheck
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: db}}]
conf: {interval: 1s, timeout: 1s, unhealthyThreshold: 1, healthyThreshold: 1, tcp: {send: YQ==, receive: [Yg==]}}
---
type: CircuitBreaker
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf:
  interval: 1s
  baseEjectionTime: 1s
  maxEjectionPercent: 10
  detectors: {totalErrors: {consecutive: 2}, standardDeviation: {requestVolume: 2, minimumHosts: 2, factor: 1.5}, failure: {threshold: 80}}
  thresholds: {maxConnections: 2}
---
type: TrafficLog
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf: {backend: file}
---
type: TrafficTrace
selectors: [{match: {kuma.io/service: web}}, {match: {kuma.io/service: "s{n}"}}]
conf: {backend: zipkin}
---
type: OPAPolicy
selectors: [{match: {kuma.io/service: web}}, {match: {kuma.io/service: "s{n}"}}]
conf: {policies: [{inlineString: "package envoy.authz\nallow := true # {n}"}], authConfig: {statusOnError: 503, requestBody: {maxSize: 1024}}}
---
type: ProxyTemplate
selectors: [{match: {kuma.io/service: web}}]
conf:
  imports: [default-proxy]
  resources: [{name: "raw{n}", version: v1, resource: "{'@type': type.googleapis.com/envoy.config.cluster.v3.Cluster, name: raw{n}}"}]
  modifications:
  - cluster: {operation: patch, value: "{metadata: {filterMetadata: {k{n}: {a: b}}}}"}
  - virtualHost: {operation: patch, value: "{requestHeadersToRemove: [h{n}]}"}
---
# These replace resources of the test's mesh.
type: Dataplane
name: proxy
networking:
  address: 192.0.2.1
  inbound: [{port: "#n", tags: {kuma.io/service: web, kuma.io/protocol: http, "k{n}": v}}]
  outbound: [{port: "#n", tags: {kuma.io/service: web, "k{n}": "v{n}"}}]
---
type: Dataplane
name: proxy
networking:
  address: 192.0.2.1
  inbound: [{port: "#n", tags: {kuma.io/service: web, kuma.io/protocol: http}}]
  listeners: [{type: ZoneIngress, address: 192.0.2.1, port: 10001, name: "l{n}"}]
  transparentProxying:
    redirectPortInbound: 15006
    redirectPortOutbound: 15001
    directAccessServices: [db]
    reachableBackends: {refs: [{kind: MeshService, labels: {"k{n}": v}}]}
---
type: MeshService
name: web
spec:
  selector: {dataplaneTags: {kuma.io/service: web}}
  ports: [{port: "#n", targetPort: 8000, appProtocol: http}]
  identities: [{type: ServiceTag, value: "s{n}"}]
status: {vips: [{ip: 241.0.0.1}], addresses: [{hostname: "h{n}.mesh.local"}]}
