# The release's namespace is the system namespace. A cluster can have one zone, and a global in another namespace.

# Gives the mesh of a new release certificates of five days instead of one. Calls then outlast a weekend without a control plane,
# but so does a stolen certificate.
production: false

global:
  image:
    # The registry to which you pushed the images ikada-cp and ikada-dp of `make packages`. If empty, the nodes must have them already.
    registry: ""
    # If empty, it is the version of the chart.
    tag: ""
  # Names of Secrets, for the Pods of this chart. Pods with a sidecar get dataPlane.imagePullSecrets.
  imagePullSecrets: []
  # Leaves the users and groups of this chart's Pods to OpenShift, which rejects fixed ones.
  openshift: false

controlPlane:
  # Either zone or global. A global has no custom resources and no webhooks, and you manage it with ikadactl.
  mode: zone
  # The name of this zone. Renaming it is tested only on VMs, so choose it before the zone joins a global.
  zone: default
  # The global's address, as grpcs://HOST:5685, and a Secret with the zone's token in `token` and the global's CA in `ca.crt`.
  kdsGlobalAddress: ""
  kdsSecret: ""
  # The members of the Raft cluster follow this number up and down.
  replicas: 3
  # The port at which the API server calls the webhooks. The firewall of a private GKE cluster allows 10250.
  webhookPort: 5443
  service:
    # Sidecars keep this name until their Pod is replaced.
    name: ikada-control-plane
  # A Service for VMs (port 5678) or zones (5685) outside the cluster.
  externalService:
    enabled: false
    type: LoadBalancer
    # The networks that the load balancer admits. If empty, it admits all.
    loadBalancerSourceRanges: []
    annotations: {}
    # The DNS names and addresses at which they reach it. The control plane adds them to its certificate.
    names: []
  # Kubernetes does not allow you to change the volumes of an installed StatefulSet.
  storage:
    size: 10Gi
    className: ""
  # Each node writes backups to a second volume. They contain the keys of all meshes.
  backups:
    enabled: true
    size: 10Gi
    className: ""
    # A claim that all nodes share, in place of a volume for each.
    existingClaim: ""
  # One of off, error, warn, info, debug and trace. If empty, the setting log.level applies.
  logLevel: ""
  # Lets the Prometheus Operator scrape the members, and so lets every Pod read their metrics. The cluster must have its CRDs.
  serviceMonitor:
    enabled: false
    # Those by which your Prometheus selects its ServiceMonitors.
    labels: {}
  # The configuration file of ikada-cp.
  config:
    apiServer:
      http:
        interface: 127.0.0.1
      unixSocket: /run/ikada-cp/api.sock
      authn:
        anonymousAccess: none
        localhostIsAdmin: false
    multizone:
      global:
        kds:
          auth:
            type: zoneToken
    runtime:
      kubernetes:
        injector:
          # An application starts when its sidecar has passed these probes.
          sidecarContainer:
            startupProbe:
              initialDelaySeconds: 0
              periodSeconds: 1
              failureThreshold: 120
            readinessProbe:
              initialDelaySeconds: 0
  # Variables of ikada-cp. Write them as KUMA_…, since the chart sets some IKADA_… itself.
  envVars: {}
  # Names of Secrets that `config` refers to. Each is mounted at /etc/ikada-secrets/NAME.
  secrets: []
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  nodeSelector: {}
  tolerations: []
  nodeAffinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""

dataPlane:
  # Names of Secrets that injection adds to a Pod, for the sidecar's image. Copy them into each namespace of the mesh.
  imagePullSecrets: []

# Before `helm upgrade` changes the image, a Job of the new release checks the installation.
upgradeCheck:
  # To skip the check only once, pass --no-hooks.
  enabled: true
  # The names of the upgrade notes that you have reviewed, as the check prints them.
  ignore: []
  # A Secret with an administrator's token in `value`. A zone creates this one. A global has none.
  tokenSecret: admin-user-token

# Replaces the Kuma in this namespace, whose proxies keep running. `ikadactl takeover preflight` prints these values.
takeover:
  # When Kuma has stopped, the control plane points Kuma's Service at itself. Meanwhile `cni.enabled` uses Kuma's plugin.
  enabled: false
  # The control plane only reads until `ikadactl takeover switch`. It has no webhooks and no zone proxies.
  passive: false
  service: kuma-control-plane
  # The Secrets with Kuma's tls.crt and tls.key, and with its ca.crt.
  tlsSecret: kuma-tls-cert
  caSecret: kuma-tls-cert
  # Prepares the way back. New sidecars and gateways get Kuma's name and CA.
  reverse: false

# The CNI plugin redirects the traffic of Pods, so that they need no privileged init container.
cni:
  # Runs the DaemonSet ikada-cni in kube-system, which then needs the imagePullSecrets too.
  enabled: false
  # The nodes' directories of CNI plugins and of network configurations.
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d
  resources:
    requests:
      cpu: 10m
      memory: 32Mi

gateways:
  # Deploys MeshGatewayInstances and serves Gateway API. The control plane may then write Deployments and Services, and read Secrets and ConfigMaps, in all namespaces.
  enabled: false
  # The name of a GatewayClass to create, such as kuma. The cluster must have the CRDs of Gateway API for that.
  className: ""

# The zone ingress receives calls from other zones.
ingress:
  enabled: false
  # It dials the ingresses of other zones, so this cluster needs no open port. Its Service is then a ClusterIP.
  closed: false
  # A Secret with the key HTTPS_PROXY, and optionally NO_PROXY. A closed ingress dials through that proxy.
  httpProxySecret: ""
  replicas: 2
  service:
    type: LoadBalancer
    # The networks that the load balancer admits. If empty, it admits all.
    loadBalancerSourceRanges: []
    annotations: {}
  # For the Pods, such as kuma.io/ingress-public-address and kuma.io/ingress-public-port.
  annotations: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  nodeSelector: {}
  tolerations: []
  nodeAffinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""

# The zone egress carries calls that leave the zone.
egress:
  enabled: false
  replicas: 2
  service:
    type: ClusterIP
    loadBalancerSourceRanges: []
    annotations: {}
  annotations: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  nodeSelector: {}
  tolerations: []
  nodeAffinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
