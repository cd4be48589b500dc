# `${NAMESPACE}` and `${NETWORK}` are replaced. Objects with the label `part: adoption` are also used alone.
apiVersion: v1
kind: ConfigMap
metadata: {name: scripts, labels: {part: adoption}}
data:
  # `/` answers with the Pod's name, on a declared port and on one that nothing declares.
  serve: |
    mkdir -p /tmp/www/cgi-bin
    cd /tmp/www
    hostname > index.html
    touch ready alive
    cgi() { printf '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n%s\n' "$2" > cgi-bin/$1; chmod +x cgi-bin/$1; }
    cgi address 'echo $REMOTE_ADDR'
    cgi certificate 'echo ${HTTP_X_FORWARDED_CLIENT_CERT:-none}'
    cgi hook 'wget -qO- http://recorder/cgi-bin/record?$QUERY_STRING'
    cgi record 'echo $QUERY_STRING >> /tmp/www/records'
    trap exit TERM
    httpd -f -p 8080 &
    httpd -f -p 9090 &
    wait
  idle: |
    trap exit TERM
    sleep 2147483647 &
    wait
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client, labels: {part: adoption}}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      volumes: [{name: scripts, configMap: {name: scripts}}]
      containers:
      - {name: app, image: "busybox:1.37", command: [/bin/sh, /scripts/idle], volumeMounts: [{name: scripts, mountPath: /scripts}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {part: adoption}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: web}}
    spec:
      volumes: [{name: scripts, configMap: {name: scripts}}]
      containers:
      - name: app
        image: busybox:1.37
        command: [/bin/sh, /scripts/serve]
        volumeMounts: [{name: scripts, mountPath: /scripts}]
        ports: [{name: main, containerPort: 8080}]
        startupProbe: {tcpSocket: {port: main}, periodSeconds: 1, failureThreshold: 300}
        readinessProbe: {httpGet: {path: /ready, port: main}, periodSeconds: 2, timeoutSeconds: 10}
        # Without this pause, a rolling update fails calls also without a mesh.
        lifecycle: {preStop: {sleep: {seconds: 8}}}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {part: adoption}}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: main, appProtocol: http}, {name: udp, port: 5300, targetPort: 5353, protocol: UDP}]
---
# Its name comes after `web`, and it declares no protocol for the same port.
apiVersion: v1
kind: Service
metadata: {name: web-tcp, labels: {part: adoption}}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec: {selector: {app: web}, sessionAffinity: ClientIP, ports: [{port: 80, targetPort: 8080, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: sticky-tcp}
spec: {selector: {app: web}, sessionAffinity: ClientIP, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: on-node}
spec: {selector: {app: web}, internalTrafficPolicy: Local, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: nearby}
spec: {selector: {app: web}, trafficDistribution: PreferSameNode, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {selector: {app: web}, clusterIP: None, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: alias}
spec: {type: ExternalName, externalName: "web.${NAMESPACE}.svc.cluster.local"}
---
apiVersion: v1
kind: Service
metadata: {name: public}
spec: {selector: {app: web}, type: LoadBalancer, externalIPs: ["${NETWORK}.1"], ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: empty}
spec: {selector: {app: nothing}, ports: [{port: 80, appProtocol: http}]}
---
# The test writes its EndpointSlice, with the address of `recorder` and without naming that Pod.
apiVersion: v1
kind: Service
metadata: {name: manual}
spec: {ports: [{port: 80}]}
---
# Each member becomes ready only after it has reached both.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: peers
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      volumes: [{name: scripts, configMap: {name: scripts}}]
      containers:
      - name: app
        image: busybox:1.37
        command: [/bin/sh, /scripts/serve]
        volumeMounts: [{name: scripts, mountPath: /scripts}]
        ports: [{containerPort: 8080}]
        readinessProbe:
          exec: {command: [/bin/sh, -c, "cd /tmp/www; test -e ready && { test -e joined || { wget -qO- db-0.peers:8080 && wget -qO- db-1.peers:8080 && touch joined; }; }"]}
          periodSeconds: 3
          timeoutSeconds: 20
          failureThreshold: 1
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec: {selector: {app: db}, clusterIP: None, publishNotReadyAddresses: true, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: db-any}
spec: {selector: {app: db}, publishNotReadyAddresses: true, ports: [{port: 80, targetPort: 8080}]}
---
# This Pod stays outside the mesh, as a database might.
apiVersion: v1
kind: Pod
metadata: {name: recorder, labels: {app: recorder, kuma.io/sidecar-injection: disabled}}
spec:
  volumes: [{name: scripts, configMap: {name: scripts}}]
  containers:
  - name: app
    image: busybox:1.37
    command: [/bin/sh, /scripts/serve]
    volumeMounts: [{name: scripts, mountPath: /scripts}]
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata: {name: recorder}
spec: {selector: {app: recorder}, ports: [{port: 80, targetPort: 8080, appProtocol: http}]}
---
apiVersion: v1
kind: Pod
metadata: {name: probed, labels: {app: probed}}
spec:
  volumes: [{name: scripts, configMap: {name: scripts}}]
  containers:
  - name: app
    image: busybox:1.37
    command: [/bin/sh, /scripts/serve]
    volumeMounts: [{name: scripts, mountPath: /scripts}]
    ports: [{containerPort: 8080}]
    livenessProbe: {httpGet: {path: /alive, port: 8080}, periodSeconds: 2, timeoutSeconds: 10, initialDelaySeconds: 5}
    lifecycle: {preStop: {sleep: {seconds: 3}}}
  - name: helper
    image: busybox:1.37
    command: [/bin/sh, /scripts/idle]
    volumeMounts: [{name: scripts, mountPath: /scripts}]
    readinessProbe: {httpGet: {path: /ready, port: 8080}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 1}
---
apiVersion: v1
kind: Service
metadata: {name: probed}
spec: {selector: {app: probed}, ports: [{port: 80, targetPort: 8080, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: portless}
spec: {selector: {app: probed}, clusterIP: None}
---
# The objects from here on are created when the servers are ready.
apiVersion: v1
kind: Pod
metadata: {name: hooked, labels: {app: hooked, part: later}}
spec:
  volumes: [{name: scripts, configMap: {name: scripts}}]
  containers:
  # The kubelet starts the next container when this hook has ended, so the server is up for its hooks.
  - name: app
    image: busybox:1.37
    command: [/bin/sh, /scripts/serve]
    volumeMounts: [{name: scripts, mountPath: /scripts}]
    lifecycle:
      postStart: {exec: {command: [/bin/sh, -c, "until wget -qO- 127.0.0.1:8080; do sleep 0.2; done"]}}
      preStop: {sleep: {seconds: 8}}
  - name: helper
    image: busybox:1.37
    command: [/bin/sh, /scripts/idle]
    volumeMounts: [{name: scripts, mountPath: /scripts}]
    lifecycle:
      postStart: {httpGet: {path: "/cgi-bin/hook?started", port: 8080}}
      preStop: {httpGet: {path: "/cgi-bin/hook?stopping", port: 8080}}
---
# Its first instructions are calls, and nothing repeats them.
apiVersion: batch/v1
kind: Job
metadata: {name: report, labels: {part: later}}
spec:
  backoffLimit: 0
  template:
    metadata: {labels: {app: report}}
    spec:
      restartPolicy: Never
      initContainers: [{name: prepare, image: "busybox:1.37", command: [/bin/wget, -qO-, "http://web"]}]
      containers: [{name: app, image: "busybox:1.37", command: [/bin/wget, -qO-, "http://db-0.peers:8080"]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: failing, labels: {part: later}}
spec:
  backoffLimit: 0
  template:
    metadata: {labels: {app: failing}}
    spec:
      restartPolicy: Never
      containers: [{name: app, image: "busybox:1.37", command: [/bin/sh, -c, "echo failing; exit 3"]}]
---
# It applies to the Pods with a deadline. Each of their containers must have these four values.
apiVersion: v1
kind: ResourceQuota
metadata: {name: jobs}
spec:
  scopes: [Terminating]
  hard: {requests.cpu: "4", requests.memory: 4Gi, limits.cpu: "8", limits.memory: 8Gi}
---
apiVersion: batch/v1
kind: Job
metadata: {name: hardened, labels: {part: later}}
spec:
  backoffLimit: 0
  template:
    metadata: {labels: {app: hardened}}
    spec:
      restartPolicy: Never
      activeDeadlineSeconds: 900
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: app
        image: busybox:1.37
        command: [/bin/sh, -c, "test ! -e /var/run/secrets/kubernetes.io && wget -qO- http://web"]
        securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {cpu: 100m, memory: 64Mi}}
