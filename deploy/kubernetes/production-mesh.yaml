# The mesh of a new release with production=true, for a release whose mesh has no mTLS.
# Apply it in the release's namespace.
# It rejects clients without a sidecar. docs/kubernetes/install.md has the steps for a mesh in use.
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: allow-mesh}
spec:
  rules:
  - default:
      allow:
      - spiffeID: {type: Prefix, value: spiffe://default}
---
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: {name: default}
spec:
  meshServices: {mode: Exclusive}
  mtls:
    enabledBackend: ca-1
    backends: [{name: ca-1, type: builtin, dpCert: {rotation: {expiration: 120h}}}]
