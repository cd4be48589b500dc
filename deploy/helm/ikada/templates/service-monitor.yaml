{{- with .Values.controlPlane.serviceMonitor }}
{{- if .enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: ikada-control-plane
  namespace: {{ quote $.Release.Namespace }}
  labels:
    app.kubernetes.io/part-of: ikada
    {{- range $key, $value := .labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
spec:
  # Only the Service ikada-peers has this port. It also lists the members that are not ready.
  selector:
    matchLabels: {app.kubernetes.io/part-of: ikada}
  endpoints:
  - port: diagnostics
    relabelings:
    # The dashboards and the alerts select by this name.
    - {action: replace, targetLabel: job, replacement: kuma-control-plane}
    # The Operator's label of this name would replace the one by which the alerts group.
    - {action: labeldrop, regex: service}
{{- end }}
{{- end }}
