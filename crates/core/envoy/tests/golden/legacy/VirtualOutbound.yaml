type: VirtualOutbound
mesh: default
name: golden
selectors: [{match: {kuma.io/service: stock}}]
conf: {host: "{{.service}}.{{.version}}.test", port: "80", parameters: [{name: service, tagKey: kuma.io/service}, {name: version}]}
