{{/* The settings that the chart adds. They are not in values.yaml, because `helm upgrade --reuse-values` would leave them out. */}}
{{- define "ikada.baseConfig" -}}
access:
  {{- if .Values.production }}
  # It is the default, but not that of an earlier image, which global.image.tag may still name.
  type: rbac
  {{- end }}
  audit:
    # The image has no shell with which to read a file.
    backends: [{type: file, file: {path: /dev/stdout} }]
{{- if not .Values.controlPlane.backups.enabled }}
backup: {directory: ""}
{{- end }}
{{- end -}}

{{/* The members' configuration file, as JSON. What controlPlane.config sets wins. */}}
{{- define "ikada.config" -}}
{{ mergeOverwrite (include "ikada.baseConfig" . | fromYaml) (or .Values.controlPlane.config (dict)) | toJson }}
{{- end -}}
