type: MeshOPA
mesh: default
name: golden
spec:
  default:
    agentConfig: {inlineString: "decision_logs: {console: true}"}
    authConfig: {statusOnError: 503, onAgentFailure: Allow, timeout: 3s, requestBody: {maxSize: 1024, sendRawBody: true}}
    appendPolicies:
    - rego: {inlineString: "package reads\nallow if input.attributes.request.http.method == \"GET\""}
    - {shadow: true, rego: {secret: missing}}
