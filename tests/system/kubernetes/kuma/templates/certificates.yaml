{{- $ca := genCA "kuma-ca" 30 }}
{{- $names := list "kuma-control-plane.kuma-system" "kuma-control-plane.kuma-system.svc" }}
{{- $server := genSignedCert "kuma-control-plane" nil $names 30 $ca }}
apiVersion: v1
kind: Secret
metadata: {name: kuma-tls-cert}
type: kubernetes.io/tls
stringData: {tls.crt: {{ quote $server.Cert }}, tls.key: {{ quote $server.Key }}, ca.crt: {{ quote $ca.Cert }} }
{{- /* Kuma keeps the CA of each mesh in Secrets. In the release, they show what an uninstallation deletes. */}}
{{- range $mesh := list "default" "legacy" }}
{{- $root := genCA $mesh 3650 }}
{{- range $part, $pem := dict "cert" $root.Cert "key" $root.Key }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ $mesh }}.ca-builtin-{{ $part }}-ca-1, labels: {kuma.io/mesh: {{ $mesh }} } }
type: system.kuma.io/secret
stringData: {value: {{ quote $pem }} }
{{- end }}
{{- end }}
{{- $pods := dict "apiGroups" (list "") "apiVersions" (list "v1") "resources" (list "pods") "operations" (list "CREATE") }}
{{- $policies := dict "apiGroups" (list "kuma.io") "apiVersions" (list "v1alpha1") "resources" (list "*") "operations" (list "CREATE" "UPDATE") }}
{{- $mutating := dict "inject-sidecar" $pods "default-kuma-io-v1alpha1-mesh" $policies "owner-reference-kuma-io-v1alpha1" $policies }}
{{- $validating := dict "validate-v1-pod" $pods "validate-kuma-io-v1alpha1" $policies }}
{{- range $kind, $hooks := dict "Mutating" $mutating "Validating" $validating }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: {{ $kind }}WebhookConfiguration
metadata: {name: kuma-{{ if eq $kind "Mutating" }}admission-{{ end }}{{ lower $kind }}-webhook-configuration}
webhooks:
{{- range $path, $rule := $hooks }}
- name: {{ $path }}.kuma.io
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Fail
  rules: [{{ toJson $rule }}]
  clientConfig:
    caBundle: {{ b64enc $ca.Cert }}
    service: {name: kuma-control-plane, namespace: kuma-system, path: /{{ $path }} }
  namespaceSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: Exists}
    {{- if has "pods" $rule.resources }}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, kuma-system]}
    {{- end }}
  # Kuma knows its own account by a setting. Ikada's account is not exempt.
  matchConditions:
  - {name: others, expression: "!request.userInfo.username.endsWith(':kuma-control-plane')"}
{{- end }}
{{- end }}
