type: OPAPolicy
mesh: default
name: golden
selectors: [{match: {kuma.io/service: shop}}]
conf:
  policies:
  - inlineString: "package envoy.authz\nallow { data.library.is_open }"
  - inlineString: "package library\nis_open = true"
