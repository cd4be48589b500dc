apiVersion: v2
name: kuma
description: Has the names, the certificate and the webhooks of Kuma's release. Ikada's programs play Kuma's.
version: 0.0.0
