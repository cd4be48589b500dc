{{/* Only Helm renders the upgrade check, so it may use all of Helm's functions. */}}

{{/* The version with which an image's tag begins, if any. */}}
{{- define "ikada.imageVersion" -}}
{{ splitList ":" . | last | trimPrefix "v" | regexFind `^\d+\.\d+\.\d+` }}
{{- end -}}

{{/*
Decides what to check. The result is JSON with these fields, all of which can be absent:
  pod          the spec of a new member's Pod, if the hook runs
  tokenSecret  the Secret with which the hook reads the cluster, if it does
  notice       what is not checked, and why
`lookup` finds nothing under `helm template`, so Argo CD gets no hook.
*/}}
{{- define "ikada.upgradeCheck" -}}
{{- $plan := dict -}}
{{- $namespace := .Release.Namespace -}}
{{- /* `helm upgrade --reuse-values` from an earlier chart has no such values. */ -}}
{{- $values := default dict .Values.upgradeCheck -}}
{{- $running := dict -}}
{{- if and .Release.IsUpgrade (dig "enabled" true $values) -}}
  {{- $running = lookup "apps/v1" "StatefulSet" $namespace "ikada-control-plane" -}}
{{- end -}}

{{- if $running -}}
  {{- $objects := include (print .Template.BasePath "/control-plane.yaml") . -}}
  {{- $pod := (splitList "\n---\n" $objects | last | fromYaml).spec.template.spec -}}
  {{- $image := (first $pod.containers).image -}}
  {{- $oldImage := (first $running.spec.template.spec.containers).image -}}
  {{- $version := include "ikada.imageVersion" $image -}}
  {{- $oldVersion := include "ikada.imageVersion" $oldImage | default .Chart.AppVersion -}}
  {{- $older := printf "<%s || <%s" $oldVersion .Chart.AppVersion -}}
  {{- $ready := dig "status" "readyReplicas" 0 $running | int -}}

  {{- /* A parent chart may create a Secret in this very upgrade. */ -}}
  {{- $missing := "" -}}
  {{- range append (default list .Values.controlPlane.secrets) .Values.controlPlane.kdsSecret -}}
    {{- if and . (not (lookup "v1" "Secret" $namespace .)) }}{{ $missing = . }}{{ end -}}
  {{- end -}}

  {{- $notice := "" -}}
  {{- if eq $image $oldImage -}}
  {{- else if and $version (semverCompare $older $version) -}}
    {{- $notice = "The upgrade was not checked, because the image is of an earlier release." -}}
  {{- else if lt $ready (max 1 $running.spec.replicas) -}}
    {{- $notice = "The upgrade was not checked, because a member was not ready." -}}
  {{- else if $missing -}}
    {{- $notice = printf "The upgrade was not checked: the Secret %s was missing." $missing -}}
  {{- else -}}
    {{- $_ := set $plan "pod" $pod -}}
    {{- $secret := default "admin-user-token" $values.tokenSecret -}}
    {{- if lookup "v1" "Secret" $namespace $secret -}}
      {{- $_ := set $plan "tokenSecret" $secret -}}
    {{- else -}}
      {{- $notice = printf "The resources were not checked: the Secret %s was missing." $secret -}}
    {{- end -}}
  {{- end -}}

  {{- /* Releases before 0.7 had no roles by default, and only the check would tell. */ -}}
  {{- $cp := .Values.controlPlane -}}
  {{- $variables := default dict $cp.envVars -}}
  {{- $isChosen := or .Values.production (dig "access" "type" "" (default dict $cp.config)) $variables.KUMA_ACCESS_TYPE $variables.IKADA_ACCESS_TYPE -}}
  {{- $staysOld := and $version (semverCompare "<0.7.0" $version) -}}
  {{- if and (semverCompare "<0.7.0" $oldVersion) (not (or $staysOld $plan.tokenSecret $isChosen)) -}}
    {{- fail (print $notice " It would turn on roles, so that only administrators can write. Set controlPlane.config.access.type to rbac to accept that, or to static to keep them off. It also refuses API clients and zones without a token, so run `ikadactl check --upgrade` first.") -}}
  {{- end -}}
  {{- $_ := set $plan "notice" $notice -}}
{{- end -}}
{{ toJson $plan }}
{{- end -}}

{{/* What both containers of the hook have. The argument is a member's container. */}}
{{- define "ikada.upgradeCheck.container" -}}
image: {{ quote .image }}
        securityContext: {{ toJson .securityContext }}
        # The cluster may have no room for the requests of another member.
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {{ default dict .resources | dig "limits" dict | toJson }}
{{- end -}}
