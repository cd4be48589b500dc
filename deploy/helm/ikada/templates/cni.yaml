{{- if and .Values.cni.enabled (eq .Values.controlPlane.mode "zone") (not (include "ikada.takeover" $)) -}}
{{- $cni := .Values.cni -}}
{{- $labels := "{app.kubernetes.io/part-of: ikada}" -}}
{{- $flags := printf "--bin-dir, %s, --conf-dir, %s" (quote $cni.binDir) (quote $cni.confDir) -}}
apiVersion: v1
kind: ServiceAccount
metadata: {name: ikada-cni, namespace: kube-system, labels: {{ $labels }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ikada-cni, labels: {{ $labels }} }
rules:
# The plugin reads a Pod's annotations if the container runtime does not pass them on.
- {apiGroups: [""], resources: [pods], verbs: [get]}
# The installer evicts the Pods of its node that have started before the plugin.
- {apiGroups: [""], resources: [pods], verbs: [list]}
- {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
# An installer that stops removes the plugin only if its DaemonSet is deleted.
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [ikada-cni], verbs: [get, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ikada-cni, labels: {{ $labels }} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ikada-cni}
subjects:
- {kind: ServiceAccount, name: ikada-cni, namespace: kube-system}
---
apiVersion: apps/v1
kind: DaemonSet
# It needs hostPath volumes, which kube-system allows, so the release's namespace can stay restricted.
metadata: {name: ikada-cni, namespace: kube-system, labels: {{ $labels }} }
spec:
  selector:
    matchLabels: {app: ikada-cni}
  template:
    metadata:
      labels: {app: ikada-cni, app.kubernetes.io/part-of: ikada}
    spec:
      serviceAccountName: ikada-cni
      enableServiceLinks: false
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - name: {{ quote . }}
      {{- end }}
      {{- end }}
      # The installer starts before the node's network does, and so before the Pods that need the plugin.
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      # The node's directories belong to root, or on some nodes to another user, for which root needs DAC_OVERRIDE.
      securityContext: {runAsUser: 0, runAsGroup: 0, seccompProfile: {type: RuntimeDefault} }
      containers:
      - name: installer
        image: {{ include "ikada.image" (list $ "ikada-dp") | quote }}
        args: [install, cni, {{ $flags }}]
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName} } }
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [DAC_OVERRIDE]} }
        resources: {{ toJson $cni.resources }}
        readinessProbe:
          exec: {command: [/usr/bin/ikada-dp, install, cni, --check, {{ $flags }}]}
          periodSeconds: 5
          timeoutSeconds: 5
        volumeMounts:
        - {name: bin, mountPath: {{ quote $cni.binDir }} }
        - {name: conf, mountPath: {{ quote $cni.confDir }} }
      volumes:
      - {name: bin, hostPath: {path: {{ quote $cni.binDir }}, type: DirectoryOrCreate} }
      - {name: conf, hostPath: {path: {{ quote $cni.confDir }}, type: DirectoryOrCreate} }
{{- end }}
