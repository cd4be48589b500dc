{{- if and .Values.gateways.enabled (eq .Values.controlPlane.mode "zone") -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ikada-gateways
  labels: {app.kubernetes.io/part-of: ikada}
rules:
- {apiGroups: [apps], resources: [deployments], verbs: [list, watch, create, patch]}
- {apiGroups: [""], resources: [services], verbs: [create, patch]}
# A listener's certificate may be in any namespace. A role cannot be limited to one type of Secret.
- {apiGroups: [""], resources: [secrets], verbs: [list, watch]}
# ConfigMaps have the CAs of clients and of backends.
- {apiGroups: [""], resources: [configmaps], verbs: [list, watch]}
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses, gateways, listenersets, httproutes, grpcroutes, tlsroutes, tcproutes, udproutes, backendtlspolicies, referencegrants]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources:
  - gatewayclasses/status
  - gateways/status
  - listenersets/status
  - httproutes/status
  - grpcroutes/status
  - tlsroutes/status
  - tcproutes/status
  - udproutes/status
  - backendtlspolicies/status
  verbs: [patch]
# Kuma leaves a finalizer on its classes.
- {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ikada-gateways
  labels: {app.kubernetes.io/part-of: ikada}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ikada-gateways}
subjects:
- {kind: ServiceAccount, name: ikada-control-plane, namespace: {{ quote .Release.Namespace }} }
{{- if and .Values.gateways.className (not (include "ikada.passive" $)) }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: {{ quote .Values.gateways.className }}
  labels: {app.kubernetes.io/part-of: ikada}
spec:
  controllerName: gateways.kuma.io/controller
{{- end }}
{{- end }}
