{{- $metadata := include "ikada.metadata" (list $ "ikada-control-plane") -}}
{{- $isZone := eq .Values.controlPlane.mode "zone" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{ $metadata }}
rules:
# The nodes form their Raft cluster and publish its CA.
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [ikada-control-plane], verbs: [get]}
- {apiGroups: [""], resources: [secrets], resourceNames: [ikada-control-plane-join], verbs: [get, patch]}
- {apiGroups: [""], resources: [configmaps], resourceNames: [ikada-control-plane-ca], verbs: [patch]}
{{- if $isZone }}
- {apiGroups: [""], resources: [secrets], verbs: [get, list, watch, create, update, patch, delete]}
- {apiGroups: [""], resources: [configmaps], verbs: [get, list, watch]}
- {apiGroups: [cert-manager.io], resources: [certificaterequests], verbs: [get, list, create, delete]}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ikada-control-plane}
subjects:
- {kind: ServiceAccount, name: ikada-control-plane, namespace: {{ quote .Release.Namespace }} }
{{- if $isZone }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ikada-control-plane
  labels: {app.kubernetes.io/part-of: ikada}
rules:
- {apiGroups: [""], resources: [namespaces, nodes, pods, services], verbs: [get, list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
# Under a quota on CPU limits, the injected containers get such limits, unless a LimitRange supplies them.
- {apiGroups: [""], resources: [resourcequotas, limitranges], verbs: [list]}
# A Pod without a Service is named after its owner.
- {apiGroups: [apps], resources: [replicasets], verbs: [get, list, watch]}
- {apiGroups: [batch], resources: [jobs], verbs: [get, list, watch]}
# Services get the annotation that makes ingress controllers call their ClusterIP.
- {apiGroups: [""], resources: [services], verbs: [patch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
- {apiGroups: [kuma.io], resources: ["*"], verbs: [get, list, watch, create, update, patch, delete]}
- {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
# The control plane sets caBundle.
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
  resourceNames: [ikada]
  verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ikada-control-plane
  labels: {app.kubernetes.io/part-of: ikada}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ikada-control-plane}
subjects:
- {kind: ServiceAccount, name: ikada-control-plane, namespace: {{ quote .Release.Namespace }} }
{{- end }}
