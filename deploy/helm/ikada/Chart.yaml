apiVersion: v2
name: ikada
description: The control plane of Ikada, a service mesh that is compatible with Kuma and needs no database.
version: 0.7.0-dev
appVersion: 0.7.0-dev
kubeVersion: ">=1.30.0-0"
