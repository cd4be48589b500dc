type: MeshHTTPRoute
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: stock}
    rules:
    - matches: [{path: {type: PathPrefix, value: /v1}, method: GET}]
      default:
        filters:
        - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}
        - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-caller, value: shop}]}}
        backendRefs: [{kind: MeshService, name: stock, port: 9000}]
    - matches: [{path: {type: Exact, value: /old}}]
      default:
        filters: [{type: RequestRedirect, requestRedirect: {hostname: stock.example, statusCode: 301}}]
