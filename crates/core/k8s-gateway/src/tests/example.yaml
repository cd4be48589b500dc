# A cluster without a mistake, which sets every field of Gateway API that is translated.
- {kind: Namespace, metadata: {name: shop, labels: {team: shop}}}
- {kind: Namespace, metadata: {name: front, labels: {team: shop}}}
- {kind: MeshGatewayConfig, metadata: {name: large}, spec: {replicas: 2}}
- kind: GatewayClass
  metadata: {name: kuma}
  spec:
    controllerName: gateways.kuma.io/controller
    parametersRef: {group: kuma.io, kind: MeshGatewayConfig, name: large}
- {kind: Secret, metadata: {name: tls, namespace: infra}}
- {kind: ConfigMap, metadata: {name: ca, namespace: infra}}
- {kind: ConfigMap, metadata: {name: ca, namespace: shop}}
- kind: ReferenceGrant
  metadata: {name: shop, namespace: infra}
  spec:
    from: [{group: &api gateway.networking.k8s.io, kind: ListenerSet, namespace: front}]
    to: [{group: '', kind: Secret, name: tls}]
- kind: Service
  metadata: {name: web, namespace: shop}
  spec:
    clusterIP: 10.96.0.9
    selector: {app: web}
    ports:
    - {name: http, port: 80, appProtocol: http}
    - {name: https, port: 443}
    - {name: dns, port: 80, protocol: UDP}
- kind: EndpointSlice
  metadata: {name: web-1, namespace: shop, labels: {kubernetes.io/service-name: web}}
  ports: [{name: http, port: 8080}, {name: https, port: 8443}, {name: dns, port: 5353}]
  endpoints:
  - {addresses: [10.1.0.5], targetRef: {kind: Pod, name: web-a}}
  - {addresses: [10.1.0.6], conditions: {ready: false}}
- kind: Gateway
  metadata: {name: edge, namespace: infra}
  spec:
    gatewayClassName: kuma
    addresses: [{type: IPAddress, value: 192.0.2.1}]
    infrastructure: {labels: {cost: web}, annotations: {owner: infra}}
    allowedListeners:
      namespaces: &teams
        from: Selector
        selector:
          matchLabels: {team: shop}
          matchExpressions: [{key: team, operator: In, values: [shop]}]
    tls:
      backend: {clientCertificateRef: &secret {group: '', kind: Secret, name: tls, namespace: infra}}
      frontend:
        default:
          validation:
            mode: AllowValidOnly
            caCertificateRefs: &cas [{group: '', kind: ConfigMap, name: ca, namespace: infra}]
        perPort:
        - {port: 8443, tls: {validation: {mode: AllowInsecureFallback, caCertificateRefs: *cas}}}
    listeners:
    - name: web
      port: 443
      protocol: HTTPS
      hostname: www.example.com
      tls: &terminate {mode: Terminate, certificateRefs: [*secret]}
      allowedRoutes: {namespaces: *teams, kinds: [{group: *api, kind: HTTPRoute}]}
    - {name: tls, port: 443, protocol: TLS, tls: {mode: Passthrough}, allowedRoutes: &all {namespaces: {from: All}}}
    - {name: tcp, port: 53, protocol: TCP, allowedRoutes: *all}
    - {name: udp, port: 53, protocol: UDP, allowedRoutes: *all}
- kind: ListenerSet
  metadata: {name: more, namespace: front}
  spec:
    parentRef: {group: *api, kind: Gateway, name: edge, namespace: infra}
    listeners:
    - name: web
      port: 8443
      protocol: HTTPS
      hostname: api.example.com
      tls: *terminate
      allowedRoutes: {namespaces: *teams, kinds: [{group: *api, kind: GRPCRoute}]}
- kind: BackendTLSPolicy
  metadata: {name: web, namespace: shop}
  spec:
    targetRefs: [{group: '', kind: Service, name: web, sectionName: https}]
    validation:
      hostname: web.internal
      caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]
      subjectAltNames: [{type: Hostname, hostname: web.shop}, {type: URI, uri: 'spiffe://shop/web'}]
- kind: HTTPRoute
  metadata: {name: web, namespace: shop}
  spec:
    parentRefs: [{group: *api, kind: Gateway, name: edge, namespace: infra, sectionName: web, port: 443}]
    hostnames: [www.example.com]
    rules:
    - matches:
      - path: {type: PathPrefix, value: /a}
        method: GET
        headers: &named [{type: Exact, name: version, value: two}]
        queryParams: *named
      timeouts: {request: 9s, backendRequest: 3s}
      retry: {attempts: 2, backoff: 10ms, codes: [502]}
      backendRefs: [&web {group: '', kind: Service, name: web, namespace: shop, port: 80, weight: 3}]
      filters: &forwarding
      - &request
        type: RequestHeaderModifier
        requestHeaderModifier: &headers {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
      - &response {type: ResponseHeaderModifier, responseHeaderModifier: *headers}
      - &percent
        type: RequestMirror
        requestMirror: {backendRef: &mirror {group: '', kind: Service, name: web, namespace: shop, port: 443}, percent: 5}
      - &fraction
        type: RequestMirror
        requestMirror: {backendRef: *mirror, fraction: {numerator: 1, denominator: 8}}
      - type: URLRewrite
        urlRewrite: {hostname: inner, path: &prefix {type: ReplacePrefixMatch, replacePrefixMatch: /p}}
      - type: CORS
        cors:
          allowOrigins: ['https://example.org']
          allowCredentials: true
          allowMethods: [PUT]
          allowHeaders: [f]
          exposeHeaders: [g]
          maxAge: 60
    - matches: [{path: {value: /b}}]
      backendRefs: [*web]
      filters: &rewrite [{type: URLRewrite, urlRewrite: {path: &full {type: ReplaceFullPath, replaceFullPath: /f}}}]
    - matches: [{path: {value: /c}}]
      filters: &moved
      - type: RequestRedirect
        requestRedirect: {scheme: https, hostname: example.org, port: 444, statusCode: 301, path: *prefix}
    - matches: [{path: {value: /d}}]
      filters: &found [{type: RequestRedirect, requestRedirect: {path: *full}}]
    - {matches: [{path: {value: /e}}], backendRefs: [{name: web, port: 80, filters: *forwarding}]}
    - {matches: [{path: {value: /f}}], backendRefs: [{name: web, port: 80, filters: *rewrite}]}
    - {matches: [{path: {value: /g}}], backendRefs: [{name: web, port: 80, filters: *moved}]}
    - {matches: [{path: {value: /h}}], backendRefs: [{name: web, port: 80, filters: *found}]}
- kind: GRPCRoute
  metadata: {name: web, namespace: shop}
  spec:
    parentRefs: [{group: *api, kind: ListenerSet, name: more, namespace: front, sectionName: web, port: 8443}]
    hostnames: [api.example.com]
    rules:
    - matches: [{method: {type: Exact, service: shop.Cart, method: Add}, headers: *named}]
      filters: &grpc [*request, *response, *percent, *fraction]
      backendRefs: [{group: '', kind: Service, name: web, namespace: shop, port: 443, weight: 3}]
    - backendRefs: [{name: web, port: 443, filters: *grpc}]
- kind: TLSRoute
  metadata: {name: web, namespace: shop}
  spec:
    parentRefs: [{group: *api, kind: Gateway, name: edge, namespace: infra, sectionName: tls, port: 443}]
    hostnames: [db.example.com]
    rules: [{backendRefs: [*web]}]
- kind: TCPRoute
  metadata: {name: web, namespace: shop}
  spec:
    parentRefs: [{group: *api, kind: Gateway, name: edge, namespace: infra, sectionName: tcp, port: 53}]
    rules: [{backendRefs: [*web]}]
- kind: UDPRoute
  metadata: {name: web, namespace: shop}
  spec:
    parentRefs: [{group: *api, kind: Gateway, name: edge, namespace: infra, sectionName: udp, port: 53}]
    rules: [{backendRefs: [*web]}]
