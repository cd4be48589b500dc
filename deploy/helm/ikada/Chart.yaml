apiVersion: v2
name: ikada
description: The control plane of Ikada, a service mesh that is compatible with Kuma and needs no database.
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
