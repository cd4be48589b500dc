type: MeshTrace
mesh: default
name: golden
spec:
  default:
    backends: [{type: Zipkin, zipkin: {url: "http://192.0.2.60:9411/api/v2/spans"}}]
    sampling: {overall: 20}
    tags: [{name: team, literal: checkout}]
