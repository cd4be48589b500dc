{{- if and (eq .Values.controlPlane.mode "zone") (not (include "ikada.passive" $)) -}}
{{- $system := printf "{key: kubernetes.io/metadata.name, operator: In, values: [%s]}" (quote .Release.Namespace) -}}
{{- $notSystem := printf "{key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, %s]}" (quote .Release.Namespace) -}}
{{- $newPods := `[{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]` -}}
{{/* The namespace controller and the garbage collector must be able to delete objects while no member runs. */}}
{{- $collectors := "'system:serviceaccount:kube-system:namespace-controller', 'system:serviceaccount:kube-system:generic-garbage-collector', 'system:kube-controller-manager'" -}}
{{- $isReviewed := printf "!(request.userInfo.username in ['system:serviceaccount:%s:ikada-control-plane', %s])" .Release.Namespace $collectors -}}
{{- $notOwn := printf `[{name: not-the-control-plane, expression: "%s"}]` $isReviewed -}}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: ikada
  labels: {app.kubernetes.io/part-of: ikada}
webhooks:
- name: defaults.ikada.io
  {{ include "ikada.webhook" (list $ "/default-kuma-io-v1alpha1-mesh") }}
  failurePolicy: Fail
  rules: [{apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: ["*"], operations: [CREATE, UPDATE]}]
  matchConditions: {{ $notOwn }}
- name: inject-by-namespace.ikada.io
  {{ include "ikada.webhook" (list $ "/inject-sidecar") }}
  failurePolicy: Fail
  rules: {{ $newPods }}
  namespaceSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true"]}
    - {{ $notSystem }}
  # A Pod that gets no sidecar must not depend on the control plane.
  objectSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: NotIn, values: [disabled, "false", "no"]}
    {{- include "ikada.exceptions" $ }}
- name: inject-by-pod.ikada.io
  {{ include "ikada.webhook" (list $ "/inject-sidecar") }}
  failurePolicy: Fail
  rules: {{ $newPods }}
  namespaceSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: Exists}
    - {key: kuma.io/sidecar-injection, operator: NotIn, values: [enabled, "true"]}
    - {{ $notSystem }}
  objectSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true"]}
    {{- include "ikada.exceptions" $ }}
- name: inject-zone-proxy.ikada.io
  {{ include "ikada.webhook" (list $ "/inject-sidecar") }}
  failurePolicy: Fail
  rules: {{ $newPods }}
  namespaceSelector:
    matchExpressions:
    - {{ $system }}
  objectSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true"]}
    - {key: kuma.io/mesh, operator: Exists}
    - {key: k8s.kuma.io/zone-proxy-type, operator: Exists}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: ikada
  labels: {app.kubernetes.io/part-of: ikada}
webhooks:
- name: resources.ikada.io
  {{ include "ikada.webhook" (list $ "/validate-kuma-io-v1alpha1") }}
  failurePolicy: Fail
  rules: [{apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: ["*"], operations: [CREATE, UPDATE, DELETE]}]
  matchConditions: {{ $notOwn }}
- name: pods.ikada.io
  {{ include "ikada.webhook" (list $ "/validate-v1-pod") }}
  failurePolicy: Fail
  rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE, UPDATE]}]
  namespaceSelector:
    matchExpressions:
    - {key: kuma.io/sidecar-injection, operator: Exists}
    - {{ $notSystem }}
  # Pods without a proxy and other updates, such as the removal of a finalizer, go on while the control plane is down.
  matchConditions:
  - name: new-labels
    expression: >-
      has(object.metadata.annotations) && ('kuma.io/sidecar-injected' in object.metadata.annotations ||
      'kuma.io/gateway' in object.metadata.annotations && object.metadata.annotations['kuma.io/gateway'] == 'builtin') &&
      (request.operation == 'CREATE' ||
      has(object.metadata.labels) && (!has(oldObject.metadata.labels) || object.metadata.labels != oldObject.metadata.labels))
- name: secrets.ikada.io
  {{ include "ikada.webhook" (list $ "/validate-v1-secret") }}
  failurePolicy: Fail
  rules: [{apiGroups: [""], apiVersions: [v1], resources: [secrets], operations: [CREATE, UPDATE, DELETE]}]
  namespaceSelector:
    matchExpressions:
    - {{ $system }}
  # Helm and the nodes write other Secrets before the control plane runs.
  matchConditions:
  - name: of-the-mesh
    expression: >-
      {{ $isReviewed }} &&
      (request.operation == 'DELETE' ? oldObject : object).type.startsWith('system.kuma.io/')
# The PodDisruptionBudget counts ready Pods, and this counts the voters that answer.
- name: quorum.ikada.io
  {{ include "ikada.webhook" (list $ "/validate-v1-eviction") }}
  failurePolicy: Ignore
  rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}]
  namespaceSelector:
    matchExpressions:
    - {{ $system }}
  matchConditions: [{name: of-a-member, expression: "request.name.startsWith('ikada-control-plane-')"}]
{{- end }}
