{{/* The settings of `ikada-cp init --production`. A test of ikadactl compares them with those. */}}
{{- define "ikada.production" -}}
access:
  type: rbac
  audit:
    # The image has no shell with which to read a file.
    backends: [{type: file, file: {path: /dev/stdout} }]
defaults:
  meshLabels:
    ikada.io/defaults: 0.5.0
    ikada.io/http10: enabled
    ikada.io/initial-policies: streaming
    ikada.io/initial-precedence: lowest
    ikada.io/plain-text: forbidden
  resources:
  - type: AccessAudit
    name: all
    rules: [{accessAll: true}]
  - type: Mesh
    name: default
    meshServices: {mode: Exclusive}
    mtls:
      enabledBackend: ca-1
      backends: [{name: ca-1, type: builtin, dpCert: {rotation: {expiration: 120h} } }]
    networking: {webSockets: true}
  - type: MeshTrafficPermission
    mesh: default
    name: allow-mesh
    spec:
      rules: [{default: {allow: [{spiffeID: {type: Prefix, value: "spiffe://default"} }]} }]
{{- if eq .Values.controlPlane.mode "global" }}
{{- $open := "{{" }}
  - type: HostnameGenerator
    name: own-zone-universal-mesh-service
    spec:
      selector: {meshService: {matchLabels: {kuma.io/origin: zone, kuma.io/env: universal} } }
      template: '{{ $open }} .DisplayName }}.svc.{{ $open }} .Zone }}.mesh.local'
  - type: HostnameGenerator
    name: own-zone-kube-mesh-service
    spec:
      selector: {meshService: {matchLabels: {kuma.io/origin: zone, kuma.io/env: kubernetes, k8s.kuma.io/is-headless-service: "false"} } }
      template: '{{ $open }} .DisplayName }}.{{ $open }} .Namespace }}.svc.{{ $open }} .Zone }}.mesh.local'
  - type: HostnameGenerator
    name: own-zone-headless-kube-mesh-service
    spec:
      selector: {meshService: {matchLabels: {kuma.io/origin: zone, kuma.io/env: kubernetes, k8s.kuma.io/is-headless-service: "true"} } }
      template: '{{ $open }} label "statefulset.kubernetes.io/pod-name" }}.{{ $open }} label "k8s.kuma.io/service-name" }}.{{ $open }} .Namespace }}.svc.{{ $open }} .Zone }}.mesh.local'
{{- end }}
{{- end -}}

{{/* The members' configuration file, as JSON. What controlPlane.config sets wins. */}}
{{- define "ikada.config" -}}
{{- $config := .Values.controlPlane.config -}}
{{- if .Values.production -}}
{{ mergeOverwrite (include "ikada.production" . | fromYaml) (or $config (dict)) | toJson }}
{{- else -}}
{{ toJson $config }}
{{- end -}}
{{- end -}}
