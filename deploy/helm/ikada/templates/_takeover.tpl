{{/* Is not empty during a takeover. `helm upgrade --reuse-values` from an earlier chart has no such values. */}}
{{- define "ikada.takeover" -}}
{{ with .Values.takeover }}{{ if .enabled }}true{{ end }}{{ end }}
{{- end -}}

{{/* Is not empty while Ikada only reads the cluster. It must not affect the members' Pods, which would restart. */}}
{{- define "ikada.passive" -}}
{{ with .Values.takeover }}{{ if and .enabled .passive }}true{{ end }}{{ end }}
{{- end -}}

{{/* The control plane's variables for a takeover. */}}
{{- define "ikada.takeover.env" -}}
{{- $takeover := .Values.takeover -}}
{{- if ne .Values.controlPlane.mode "zone" }}{{ fail "Only a zone can take over from Kuma." }}{{ end -}}
{{- if eq $takeover.service .Values.controlPlane.service.name }}{{ fail "controlPlane.service.name must differ from takeover.service." }}{{ end -}}
- {name: IKADA_RUNTIME_KUBERNETES_TAKEOVER_SERVICE, value: {{ quote $takeover.service }} }
        - {name: IKADA_RUNTIME_KUBERNETES_TAKEOVER_CERT_DIR, value: /etc/ikada-takeover}
        - {name: IKADA_DEFAULTS_SKIP_MESH_CREATION, value: "true"}
        {{- if $takeover.reverse }}
        - {name: IKADA_RUNTIME_KUBERNETES_CONTROL_PLANE_URL, value: "https://{{ $takeover.service }}.{{ .Release.Namespace }}:5678"}
        - {name: IKADA_RUNTIME_KUBERNETES_INJECTOR_CA_CERT_FILE, value: /etc/ikada-takeover/ca.crt}
        {{- end }}
{{- end -}}

{{/* The volume with Kuma's certificate. */}}
{{- define "ikada.takeover.volume" -}}
- name: takeover
        projected:
          defaultMode: 288
          sources:
          - secret: {name: {{ quote .Values.takeover.tlsSecret }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
          - secret: {name: {{ quote .Values.takeover.caSecret }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end -}}
