{{- $plan := include "ikada.upgradeCheck" . | fromJson -}}
{{- with $plan.pod -}}
{{- $member := first .containers -}}
{{- $cp := $.Values.controlPlane -}}
# The new release tries its settings and reads the running cluster, before Helm changes anything.
apiVersion: batch/v1
kind: Job
metadata:
  {{ include "ikada.metadata" (list $ "ikada-upgrade-check") }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed,hook-succeeded
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {app: ikada-upgrade-check, app.kubernetes.io/part-of: ikada}
      # The ConfigMap still has the old settings.
      annotations: {config: {{ include "ikada.config" $ | toJson }} }
    spec:
      {{- omit . "containers" "volumes" "topologySpreadConstraints" | toYaml | nindent 6 }}
      restartPolicy: Never
      containers:
      - name: settings
        {{ include "ikada.upgradeCheck.container" $member }}
        args: {{ append $member.args "--check" | toJson }}
        env: {{ toJson $member.env }}
        volumeMounts: {{ toJson $member.volumeMounts }}
      {{- if $plan.tokenSecret }}
      - name: resources
        {{ include "ikada.upgradeCheck.container" $member }}
        command: [ikadactl, check, --upgrade, --if-readable]
        args:
        - --no-config
        - --address=https://{{ $cp.service.name }}.{{ $.Release.Namespace }}.svc:5682
        - --ca-cert-file=/etc/ikada-ca/ca.crt
        - --token-file=/etc/ikada-token/value
        {{- range ($.Values.upgradeCheck).ignore }}
        - {{ print "--ignore=" . | quote }}
        {{- end }}
        # It compares the new settings with those of the running members.
        env: {{ toJson $member.env }}
        volumeMounts:
        - {name: config, mountPath: /etc/ikada, readOnly: true}
        - {name: ca, mountPath: /etc/ikada-ca, readOnly: true}
        - {name: token, mountPath: /etc/ikada-token, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      {{- end }}
      volumes:
      - {name: data, emptyDir: {} }
      - {name: backups, emptyDir: {} }
      - name: config
        downwardAPI:
          items: [{path: cp.yaml, fieldRef: {fieldPath: "metadata.annotations['config']"} }]
      {{- range .volumes }}
      {{- if not (has .name (list "config" "backups")) }}
      - {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with $plan.tokenSecret }}
      - {name: ca, configMap: {name: ikada-control-plane-ca, optional: true} }
      - {name: token, secret: {secretName: {{ quote . }}, defaultMode: 288} }
      {{- end }}
{{- end }}
