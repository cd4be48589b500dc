# A namespace in which `client` may call `web` and `stranger` may not.
# It needs a mesh with mTLS, as the chart creates it.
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
      # A denial wins over allow-mesh, which lets all services of the mesh call each other.
      deny:
      - spiffeID: {type: Exact, value: spiffe://default/stranger_shop_svc}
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
