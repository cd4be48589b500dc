# A mesh with mTLS, and a namespace in which `client` may call `web` and `stranger` may not.
# It is for the scripts of 0.5.0, and an empty release without the production profile. It replaces
# the Mesh `default`, which denies the calls of all other namespaces. The manual uses shop.yaml.
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata:
  name: default
  labels: {ikada.io/defaults: 0.5.0, ikada.io/http10: enabled, ikada.io/initial-policies: streaming}
spec:
  meshServices: {mode: Exclusive}
  mtls:
    enabledBackend: ca-1
    backends: [{name: ca-1, type: builtin}]
---
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels: {kuma.io/sidecar-injection: enabled}
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: web, namespace: shop}
spec:
  targetRef: {kind: Dataplane, labels: {app: web}}
  rules:
  - default:
      allow:
      # A Pod without a Service is WORKLOAD_NAMESPACE_svc, and one with a Service is
      # SERVICE_NAMESPACE_svc_PORT. Unlike a label, no other namespace can take this name.
      - spiffeID: {type: Exact, value: spiffe://default/client_shop_svc}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{port: 8080, appProtocol: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: busybox:1.37
        command:
        - /bin/sh
        - -c
        - |
          mkdir -p /www/cgi-bin
          cat > /www/cgi-bin/index.cgi <<'END'
          #!/bin/sh
          caller=${HTTP_X_FORWARDED_CLIENT_CERT#*URI=}
          printf 'Content-Type: text/plain\r\n\r\n%s answers %s\n' "$(hostname)" "${caller%%;*}"
          END
          chmod +x /www/cgi-bin/index.cgi
          trap exit TERM
          httpd -f -p 8080 -h /www & wait
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 3, timeoutSeconds: 3}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client, namespace: shop}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      containers:
      - {name: client, image: "busybox:1.37", command: [/bin/sh, -c, "trap exit TERM; sleep 2147483647 & wait"]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: stranger, namespace: shop}
spec:
  selector: {matchLabels: {app: stranger}}
  template:
    metadata: {labels: {app: stranger}}
    spec:
      containers:
      - {name: stranger, image: "busybox:1.37", command: [/bin/sh, -c, "trap exit TERM; sleep 2147483647 & wait"]}
