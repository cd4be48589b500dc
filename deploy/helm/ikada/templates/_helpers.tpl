{{/* ikadactl renders these templates too. crates/programs/ctl/src/install/template.rs lists what they may use. */}}

{{/* The image of a program. The argument is a list of the root and the program's name. */}}
{{- define "ikada.image" -}}
{{- $root := index . 0 -}}
{{ with $root.Values.global.image.registry }}{{ . }}/{{ end }}{{ index . 1 }}:{{ default $root.Chart.AppVersion $root.Values.global.image.tag }}
{{- end -}}

{{/* The name, namespace and labels of an object. The argument is a list of the root and the name. */}}
{{- define "ikada.metadata" -}}
name: {{ index . 1 | quote }}
  namespace: {{ $root := index . 0 }}{{ quote $root.Release.Namespace }}
  labels: {app.kubernetes.io/part-of: ikada}
{{- end -}}

{{/* What all Pods have. The argument is a list of the root and their name, user id and values. */}}
{{- define "ikada.pod" -}}
{{- $root := index . 0 -}}
serviceAccountName: {{ index . 1 }}
      # The variables of a Service would look like settings.
      enableServiceLinks: false
      {{- with $root.Values.global.imagePullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - name: {{ quote . }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- if not $root.Values.global.openshift }}
        runAsUser: {{ index . 2 }}
        runAsGroup: {{ index . 2 }}
        fsGroup: {{ index . 2 }}
        {{- end }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- $values := index . 3 }}
      {{- range $key := list "nodeSelector" "tolerations" "topologySpreadConstraints" }}
      {{- with index $values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        {{- with $values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          {{- $name := index . 1 }}
          {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
          - weight: 100
            podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {app: {{ $name }} } } }
          {{- end }}
{{- end -}}

{{/* What all containers have. The pause lets a Service drop the Pod before its program stops. */}}
{{- define "ikada.container" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]} }
        lifecycle: {preStop: {sleep: {seconds: 3} } }
{{- end -}}

{{/* The argument is a list of the root and the name of the Pods. */}}
{{- define "ikada.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{ include "ikada.metadata" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ index . 1 }} }
{{- end -}}

{{/* An item of volumeClaimTemplates. The argument is a list of its name and its values. */}}
{{- define "ikada.claim" -}}
{{- $values := index . 1 -}}
- metadata: {name: {{ index . 0 }} }
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote $values.size }} } }
      {{- with $values.className }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end -}}

{{/* Items of matchExpressions for the Pods that injector.exceptions spares. A variable would replace that setting. */}}
{{- define "ikada.exceptions" -}}
{{- $cp := .Values.controlPlane -}}
{{- $variables := or $cp.envVars (dict) -}}
{{- if not (or $variables.KUMA_RUNTIME_KUBERNETES_EXCEPTIONS_LABELS $variables.IKADA_RUNTIME_KUBERNETES_EXCEPTIONS_LABELS) -}}
{{- $defaults := `runtime: {kubernetes: {injector: {exceptions: {labels: {openshift.io/build.name: "*", openshift.io/deployer-pod-for.name: "*"} } } } }` -}}
{{- $config := mergeOverwrite (fromYaml $defaults) (or $cp.config (dict)) -}}
{{- range $key, $value := $config.runtime.kubernetes.injector.exceptions.labels }}
    - {key: {{ quote $key }}, operator: {{ if eq (quote $value) `"*"` }}DoesNotExist{{ else }}NotIn, values: [{{ quote $value }}]{{ end }} }
{{- end -}}
{{- end -}}
{{- end -}}

{{/* What all webhooks have. The argument is a list of the root and the path. The control plane adds caBundle. */}}
{{- define "ikada.webhook" -}}
{{- $root := index . 0 -}}
admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig:
    service: {name: {{ quote $root.Values.controlPlane.service.name }}, namespace: {{ quote $root.Release.Namespace }}, path: {{ index . 1 }} }
{{- end -}}
