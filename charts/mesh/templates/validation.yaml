{{- if and (include "mesh.apis" . | fromJsonArray) (include "mesh.isOn" (list . .Values.controller.rejectInvalid)) }}
{{- /* BackendTLSPolicies and ReferenceGrants name no controller, so they are left to their status. */}}
{{- $rules := dict
  "gateway.networking.k8s.io" "gateway-api gatewayclasses gateways listenersets httproutes grpcroutes tcproutes tlsroutes" }}
{{- $rules = merge $rules (include "mesh.followed" . | fromYaml) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  {{- include "mesh.webhookMetadata" (list . "mesh-validator") | nindent 2 }}
webhooks:
- name: resources.validate.mesh
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore   # the status reports what was missed, and an invalid policy fails closed
  timeoutSeconds: 3
  clientConfig: {{ include "mesh.webhookClient" (list . "/validate") }}
  rules:
  {{- range $group, $text := $rules }}
  {{- $words := splitList " " $text }}
  {{- if has (first $words) (include "mesh.apis" $ | fromJsonArray) }}
  - {operations: [CREATE, UPDATE], apiGroups: [{{ $group }}], apiVersions: ["*"], resources: [{{ rest $words | join ", " }}]}
  {{- end }}
  {{- end }}
  {{- if has "istio" (include "mesh.apis" . | fromJsonArray) }}
  - {operations: [CREATE, UPDATE], apiGroups: [networking.istio.io, extensions.istio.io], apiVersions: ["*"], resources: [envoyfilters, proxyconfigs, trafficextensions, wasmplugins]}
  {{- end }}
  matchConditions:
  - {name: not-being-deleted, expression: "!has(object.metadata.deletionTimestamp)"}
- name: settings.validate.mesh
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore   # the ConfigMap's events report what was missed
  timeoutSeconds: 3
  clientConfig: {{ include "mesh.webhookClient" (list . "/validate") }}
  rules:
  - {operations: [CREATE, UPDATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: In, values: [{{ quote .Release.Namespace }}, istio-system]}
  matchConditions:
  - {name: mesh-wide-settings, expression: "has(object.metadata.name) && object.metadata.name in ['mesh-config', 'istio']"}
{{- end }}
