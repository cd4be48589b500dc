{{- if and (eq .Values.controlPlane.mode "zone") (not (include "ikada.passive" $)) -}}
# Helm has no notes for an uninstallation, but it prints the API server's warnings. This policy rejects nothing.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ikada-uninstall-notice
  labels: {app.kubernetes.io/part-of: ikada}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
    - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], resourceNames: [ikada-control-plane], operations: [DELETE]}
  validations:
  - expression: "request.namespace != '{{ .Release.Namespace }}'"
    message: >-
      This is only a notice, which does not apply if Kuma has taken over again. Running Pods keep their sidecars, which no longer learn of new Pods or policies,
      and whose calls fail when their certificates expire, by default after 12 to 24 hours. New Pods get no sidecar.
      Restart the workloads now, or install the chart again. The volumes and the custom resources stay.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ikada-uninstall-notice
  labels: {app.kubernetes.io/part-of: ikada}
spec:
  policyName: ikada-uninstall-notice
  validationActions: [Warn]
{{- end }}
