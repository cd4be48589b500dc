{{- $cp := .Values.controlPlane -}}
{{- $config := include "ikada.config" $ -}}
{{- $webhookPort := toJson (default 5443 $cp.webhookPort) -}}
{{- $isZone := eq $cp.mode "zone" -}}
{{- $isTakeover := include "ikada.takeover" $ -}}
{{- $isPassive := include "ikada.passive" $ -}}
{{- with .Values.takeover }}{{ if and .passive (not .enabled) }}{{ fail "takeover.passive needs takeover.enabled." }}{{ end }}{{ end -}}
{{- $metadata := include "ikada.metadata" (list $ "ikada-control-plane") -}}
{{- if and $cp.kdsGlobalAddress (eq $cp.zone "default") }}{{ fail "A zone with a global needs a name. Set controlPlane.zone." }}{{ end -}}
{{- if and $isZone $cp.externalService.enabled (eq $cp.externalService.type "NodePort") -}}
{{ fail "Proxies dial port 5678 for xDS, so the external Service of a zone cannot be a NodePort." }}
{{- end -}}
{{- if and (not $isZone) (or $cp.kdsGlobalAddress .Values.ingress.enabled .Values.egress.enabled) -}}
{{ fail "A global cannot have controlPlane.kdsGlobalAddress, an ingress or an egress." }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{ $metadata }}
data:
  cp.yaml: {{ toJson $config }}
---
# The leader keeps the CA that proxies or zones must trust here, as ca.crt.
apiVersion: v1
kind: ConfigMap
metadata:
  {{ include "ikada.metadata" (list $ "ikada-control-plane-ca") }}
---
# The leader keeps a join token here.
apiVersion: v1
kind: Secret
metadata:
  {{ include "ikada.metadata" (list $ "ikada-control-plane-join") }}
---
apiVersion: v1
kind: Service
metadata:
  {{ include "ikada.metadata" (list $ "ikada-peers") }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector: {app: ikada-control-plane}
  ports:
  - {name: raft, port: 5690}
  - {name: diagnostics, port: 5680}
---
apiVersion: v1
kind: Service
metadata:
  {{ include "ikada.metadata" (list $ $cp.service.name) }}
  {{- if $isPassive }}
  annotations: {ikada.io/passive: "true"}
  {{- end }}
spec:
  selector: {app: ikada-control-plane}
  ports:
  - {name: https-api-server, port: 5682}
  {{- if $isZone }}
  - {name: https-admission-server, port: 443, targetPort: {{ $webhookPort }} }
  - {name: dp-server, port: 5678}
  {{- else }}
  - {name: global-zone-sync, port: 5685}
  {{- end }}
{{- if $cp.externalService.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{ include "ikada.metadata" (list $ "ikada-external") }}
  annotations: {{ toJson $cp.externalService.annotations }}
spec:
  type: {{ $cp.externalService.type }}
  {{- with $cp.externalService.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {app: ikada-control-plane}
  ports:
  - {{ if $isZone }}{name: dp-server, port: 5678}{{ else }}{name: global-zone-sync, port: 5685}{{ end }}
{{- end }}
---
{{ include "ikada.disruptionBudget" (list $ "ikada-control-plane") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{ $metadata }}
spec:
  replicas: {{ $cp.replicas }}
  serviceName: ikada-peers
  # One node alone has no quorum, so the others must not wait for it to be ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: ikada-control-plane}
  template:
    metadata:
      labels: {app: ikada-control-plane, app.kubernetes.io/part-of: ikada}
      annotations: {ikada.io/config-checksum: {{ sha256sum $config | quote }} }
    spec:
      {{ include "ikada.pod" (list $ "ikada-control-plane" 65532 $cp) }}
      containers:
      - name: control-plane
        image: {{ include "ikada.image" (list $ "ikada-cp") | quote }}
        args: [run, --config-file=/etc/ikada/cp.yaml{{ with $cp.logLevel }}, --log-level={{ . }}{{ end }}]
        {{ include "ikada.container" . }}
        resources: {{ toJson $cp.resources }}
        ports:
        - {name: diagnostics, containerPort: 5680}
        # A node gets traffic once it has caught up, however long that takes. It keeps it without a quorum, so that the webhooks still answer.
        startupProbe: {httpGet: {path: /ready, port: 5680}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 43200}
        readinessProbe: {httpGet: {path: /healthy, port: 5680}, periodSeconds: 5, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /healthy, port: 5680}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name} } }
        - {name: IKADA_MODE, value: {{ $cp.mode }} }
        - {name: IKADA_DATA_DIR, value: /var/lib/ikada-cp/data}
        - {name: IKADA_RAFT_ADVERTISE, value: "$(POD_NAME).ikada-peers.{{ .Release.Namespace }}.svc"}
        - {name: IKADA_RAFT_JOIN_STATEFUL_SET, value: "{{ .Release.Namespace }}/ikada-control-plane"}
        - {name: IKADA_GENERAL_TLS_NAMES, value: "{{ $cp.service.name }}.{{ .Release.Namespace }}.svc{{ range $cp.externalService.names }},{{ . }}{{ end }}"}
        {{- if $cp.backups.enabled }}
        - {name: IKADA_BACKUP_DIRECTORY, value: /var/backups/ikada}
        {{- end }}
        {{- if .Values.production }}
        - {name: IKADA_DEFAULTS_CERTIFICATE_LIFETIME, value: 120h}
        {{- end }}
        {{- with $cp.serviceMonitor }}{{ if .enabled }}
        - {name: IKADA_DIAGNOSTICS_PUBLIC_METRICS, value: "true"}
        {{- end }}{{ end }}
        {{- if $isZone }}
        - {name: IKADA_ENVIRONMENT, value: kubernetes}
        - {name: IKADA_RUNTIME_KUBERNETES_DEPLOY_GATEWAYS, value: {{ quote .Values.gateways.enabled }} }
        {{- if ne $webhookPort "5443" }}
        - {name: IKADA_RUNTIME_KUBERNETES_ADMISSION_SERVER_PORT, value: {{ quote $webhookPort }} }
        {{- end }}
        {{- if .Values.cni.enabled }}
        - {name: IKADA_RUNTIME_KUBERNETES_INJECTOR_CNI_ENABLED, value: "true"}
        {{- end }}
        - {name: IKADA_MULTIZONE_ZONE_NAME, value: {{ quote $cp.zone }} }
        - {name: IKADA_STORE_KUBERNETES_SYSTEM_NAMESPACE, value: {{ quote .Release.Namespace }} }
        - {name: IKADA_RUNTIME_KUBERNETES_CONTROL_PLANE_SERVICE_NAME, value: {{ quote $cp.service.name }} }
        - {name: IKADA_RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE, value: {{ include "ikada.image" (list $ "ikada-dp") | quote }} }
        {{- with .Values.dataPlane }}{{ with .imagePullSecrets }}
        - {name: IKADA_RUNTIME_KUBERNETES_INJECTOR_IMAGE_PULL_SECRETS, value: "{{ range $i, $name := . }}{{ if $i }},{{ end }}{{ $name }}{{ end }}"}
        {{- end }}{{ end }}
        {{- end }}
        {{- if $isTakeover }}
        {{ include "ikada.takeover.env" $ }}
        {{- end }}
        {{- with $cp.kdsGlobalAddress }}
        - {name: IKADA_MULTIZONE_ZONE_GLOBAL_ADDRESS, value: {{ quote . }} }
        {{- end }}
        {{- if $cp.kdsSecret }}
        - {name: IKADA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH, value: /etc/ikada-kds/token}
        - {name: IKADA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE, value: /etc/ikada-kds/ca.crt}
        {{- end }}
        {{- range $name, $value := $cp.envVars }}
        - {name: {{ quote $name }}, value: {{ quote $value }} }
        {{- end }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/ikada-cp}
        - {name: config, mountPath: /etc/ikada, readOnly: true}
        - {name: socket, mountPath: /run/ikada-cp}
        - {name: tmp, mountPath: /tmp}
        {{- if $cp.backups.enabled }}
        - {name: backups, mountPath: /var/backups/ikada}
        {{- end }}
        {{- if $isTakeover }}
        - {name: takeover, mountPath: /etc/ikada-takeover, readOnly: true}
        {{- end }}
        {{- if $cp.kdsSecret }}
        - {name: kds, mountPath: /etc/ikada-kds, readOnly: true}
        {{- end }}
        {{- range $i, $name := $cp.secrets }}
        - {name: secret-{{ $i }}, mountPath: "/etc/ikada-secrets/{{ $name }}", readOnly: true}
        {{- end }}
      volumes:
      - {name: config, configMap: {name: ikada-control-plane} }
      - {name: socket, emptyDir: {} }
      - {name: tmp, emptyDir: {} }
      {{- if and $cp.backups.enabled $cp.backups.existingClaim }}
      - {name: backups, persistentVolumeClaim: {claimName: {{ quote $cp.backups.existingClaim }} } }
      {{- end }}
      {{- if $isTakeover }}
      {{ include "ikada.takeover.volume" $ }}
      {{- end }}
      {{- with $cp.kdsSecret }}
      - {name: kds, secret: {secretName: {{ quote . }}, defaultMode: 288} }
      {{- end }}
      {{- range $i, $name := $cp.secrets }}
      - {name: secret-{{ $i }}, secret: {secretName: {{ quote $name }}, defaultMode: 288} }
      {{- end }}
  volumeClaimTemplates:
  {{ include "ikada.claim" (list "data" $cp.storage) }}
  {{- if and $cp.backups.enabled (not $cp.backups.existingClaim) }}
  {{ include "ikada.claim" (list "backups" $cp.backups) }}
  {{- end }}
