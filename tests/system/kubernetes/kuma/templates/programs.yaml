apiVersion: v1
kind: ServiceAccount
metadata: {name: kuma-control-plane}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kuma-control-plane}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: kuma-control-plane, namespace: kuma-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: kuma-control-plane-config}
data:
  config.yaml: "runtime: {kubernetes: {injector: {sidecarContainer: {drainTime: 5s} } } }"
---
apiVersion: v1
kind: Service
metadata: {name: kuma-control-plane}
spec:
  selector: {app: kuma-control-plane, app.kubernetes.io/instance: kuma}
  ports:
  - {name: https-admission-server, port: 443, targetPort: 5443}
  - {name: dp-server, port: 5678}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kuma-control-plane}
spec:
  selector: {matchLabels: {app: kuma-control-plane} }
  template:
    metadata: {labels: {app: kuma-control-plane, app.kubernetes.io/instance: kuma} }
    spec:
      serviceAccountName: kuma-control-plane
      enableServiceLinks: false
      containers:
      - name: control-plane
        image: "ikada-cp:{{ .Values.tag }}"
        args: [run, --config-file=/etc/kuma/config.yaml]
        # Kuma's state is in the cluster. This program must first read it into an empty store.
        readinessProbe: {httpGet: {path: /ready, port: 5680}, initialDelaySeconds: 10, periodSeconds: 2, timeoutSeconds: 5}
        env:
        - {name: KUMA_ENVIRONMENT, value: kubernetes}
        - {name: KUMA_STORE_TYPE, value: kubernetes}
        - {name: KUMA_MULTIZONE_ZONE_NAME, value: east}
        - {name: KUMA_DEFAULTS_SKIP_MESH_CREATION, value: "true"}
        # `ikadactl takeover` reads the API through a forwarded port, without a token.
        - {name: KUMA_API_SERVER_AUTHN_LOCALHOST_IS_ADMIN, value: "true"}
        - {name: KUMA_GENERAL_TLS_CERT_FILE, value: /tls/tls.crt}
        - {name: KUMA_GENERAL_TLS_KEY_FILE, value: /tls/tls.key}
        - {name: KUMA_RUNTIME_KUBERNETES_INJECTOR_CA_CERT_FILE, value: /tls/ca.crt}
        - {name: KUMA_RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE, value: "ikada-dp:{{ .Values.tag }}"}
        - {name: KUMA_RUNTIME_KUBERNETES_NODE_TAINT_CONTROLLER_ENABLED, value: "true"}
        - {name: IKADA_DATA_DIR, value: /tmp/data}
        - {name: IKADA_RUNTIME_KUBERNETES_DEPLOY_GATEWAYS, value: "true"}
        - {name: IKADA_RUNTIME_KUBERNETES_ADMISSION_SERVER_CONFIGURATION_NAME, value: none}
        volumeMounts:
        - {name: tls, mountPath: /tls}
        - {name: config, mountPath: /etc/kuma}
        - {name: tmp, mountPath: /tmp}
      volumes:
      - {name: tls, secret: {secretName: kuma-tls-cert} }
      - {name: config, configMap: {name: kuma-control-plane-config} }
      - {name: tmp, emptyDir: {} }
{{- range $type, $port := dict "ingress" 10001 "egress" 10002 }}
---
apiVersion: v1
kind: Service
metadata: {name: kuma-{{ $type }} }
spec:
  type: {{ if eq $type "ingress" }}NodePort{{ else }}ClusterIP{{ end }}
  selector: {app: kuma-{{ $type }} }
  ports: [{port: {{ $port }} }]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kuma-{{ $type }} }
spec:
  selector: {matchLabels: {app: kuma-{{ $type }} } }
  template:
    metadata: {labels: {app: kuma-{{ $type }} }, annotations: {kuma.io/{{ $type }}: enabled} }
    spec:
      enableServiceLinks: false
      containers:
      - name: {{ $type }}
        image: "ikada-dp:{{ $.Values.tag }}"
        args: [run]
        readinessProbe: {httpGet: {path: /ready, port: 9902}, periodSeconds: 5, timeoutSeconds: 3}
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name} } }
        - {name: POD_NAMESPACE, value: kuma-system}
        - {name: KUMA_CONTROL_PLANE_URL, value: "https://kuma-control-plane.kuma-system:5678"}
        - {name: KUMA_CONTROL_PLANE_CA_CERT_FILE, value: /ca/ca.crt}
        - {name: KUMA_DATAPLANE_DRAIN_TIME, value: 1s}
        - {name: KUMA_DATAPLANE_RUNTIME_TOKEN_PATH, value: /var/run/secrets/kubernetes.io/serviceaccount/token}
        - {name: KUMA_DATAPLANE_PROXY_TYPE, value: {{ $type }} }
        volumeMounts: [{name: ca, mountPath: /ca}, {name: tmp, mountPath: /tmp}]
      volumes:
      - {name: ca, secret: {secretName: kuma-tls-cert, items: [{key: ca.crt, path: ca.crt}]} }
      - {name: tmp, emptyDir: {} }
{{- end }}
