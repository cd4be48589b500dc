name: Bug
description: Ikada does not do what its manual says, or differs from Kuma.
labels: [bug]
body:
  - type: textarea
    id: behaviour
    attributes:
      label: What happened, and what did you expect?
      description: If Kuma behaves differently, name its version.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we repeat it?
      description: Give the commands, resources and settings. Remove keys and tokens.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and platform
      description: Give the versions of the control plane, the sidecar and Envoy. Say whether you use VMs or Kubernetes, and several zones.
    validations:
      required: true
  - type: textarea
    id: findings
    attributes:
      label: Findings and logs
      description: Paste the output of `ikadactl check`. If you attach the archive of `ikadactl support-bundle`, read it first, because it has your names and addresses.
