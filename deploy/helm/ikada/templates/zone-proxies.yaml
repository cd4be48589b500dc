{{- range $type := list "ingress" "egress" }}
{{- $values := index $.Values $type }}
{{- if and $values.enabled (not (include "ikada.passive" $)) }}
{{- $name := printf "ikada-%s" $type }}
{{- $metadata := include "ikada.metadata" (list $ $name) }}
{{- if and $values.httpProxySecret (not $values.closed) }}
{{- fail "Only an ingress with ingress.closed=true uses ingress.httpProxySecret." }}
{{- end }}
{{- if and $values.closed (index $values.annotations "kuma.io/ingress-public-address") }}
{{- fail "An ingress with ingress.closed=true cannot have kuma.io/ingress-public-address." }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{ $metadata }}
---
apiVersion: v1
kind: Service
metadata:
  {{ $metadata }}
  annotations: {{ toJson $values.service.annotations }}
spec:
  {{- if $values.closed }}
  type: ClusterIP
  {{- else }}
  type: {{ $values.service.type }}
  {{- with $values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector: {app: {{ $name }} }
  ports:
  - port: {{ if eq $type "ingress" }}10001{{ else }}10002{{ end }}
---
{{ include "ikada.disruptionBudget" (list $ $name) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{ $metadata }}
spec:
  replicas: {{ $values.replicas }}
  {{- if $values.closed }}
  # Other zones must learn a new Pod's key before the old Pod stops taking calls.
  minReadySeconds: 15
  {{- end }}
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {app: {{ $name }} }
  template:
    metadata:
      labels: {app: {{ $name }}, app.kubernetes.io/part-of: ikada}
      annotations:
        kuma.io/{{ $type }}: enabled
        {{- if $values.closed }}
        ikada.io/ingress-closed: "true"
        {{- end }}
        {{- range $key, $value := $values.annotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      {{ include "ikada.pod" (list $ $name 5678 $values) }}
      # The proxy drains for 30 seconds.
      terminationGracePeriodSeconds: 40
      containers:
      - name: {{ $type }}
        image: {{ include "ikada.image" (list $ "ikada-dp") | quote }}
        args: [run]
        {{ include "ikada.container" $ }}
        resources: {{ toJson $values.resources }}
        startupProbe: {httpGet: {path: /ready, port: 9902}, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 300}
        readinessProbe: {httpGet: {path: /ready, port: 9902}, periodSeconds: 5, timeoutSeconds: 3}
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name} } }
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace} } }
        - {name: KUMA_CONTROL_PLANE_URL, value: "https://{{ $.Values.controlPlane.service.name }}.{{ $.Release.Namespace }}:5678"}
        - {name: KUMA_CONTROL_PLANE_CA_CERT_FILE, value: /etc/ikada/ca.crt}
        - {name: KUMA_DATAPLANE_RUNTIME_TOKEN_PATH, value: /var/run/secrets/kubernetes.io/serviceaccount/token}
        - {name: KUMA_DATAPLANE_PROXY_TYPE, value: {{ $type }} }
        - {name: IKADA_DATAPLANE_STATE_DIR, value: /var/lib/ikada-dp/state}
        - {name: IKADA_DATAPLANE_CA_DIR, value: /tmp/ikada-dp-cas}
        {{- with $values.httpProxySecret }}
        - {name: HTTPS_PROXY, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: HTTPS_PROXY} } }
        - {name: NO_PROXY, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: NO_PROXY, optional: true} } }
        {{- end }}
        volumeMounts:
        - {name: ca, mountPath: /etc/ikada, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        - {name: state, mountPath: /var/lib/ikada-dp}
      volumes:
      # The Pod starts when the control plane has written this key.
      - {name: ca, configMap: {name: ikada-control-plane-ca, items: [{key: ca.crt, path: ca.crt}]} }
      - {name: tmp, emptyDir: {} }
      # A restarted container serves its saved configuration, which has private keys.
      - {name: state, emptyDir: {medium: Memory} }
{{- end }}
{{- end }}
