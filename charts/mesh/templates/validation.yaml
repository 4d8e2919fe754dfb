{{- if and (include "mesh.apis" . | fromJsonArray) (include "mesh.isOn" .Values.controller.rejectInvalid) }}
{{- /* BackendTLSPolicies and ReferenceGrants name no controller, so they are left to their status. */}}
{{- $rules := dict
  "gateway.networking.k8s.io" "gateway-api gatewayclasses gateways listenersets httproutes grpcroutes tcproutes tlsroutes" }}
{{- $rules = merge $rules (include "mesh.followed" . | fromYaml) }}
{{- $writes := list }}
{{- $deletions := list }}
{{- $restricting := list "authorizationpolicies" "peerauthentications" "sidecars" "destinationrules" "meshes" "proxydefaults" "serviceintentions" }}
{{- range $group, $text := $rules }}
{{- $words := splitList " " $text }}
{{- if has (first $words) (include "mesh.apis" $ | fromJsonArray) }}
{{- $rule := dict "apiGroups" (list $group) "apiVersions" (list "*") }}
{{- $writes = append $writes (merge (dict "operations" (list "CREATE" "UPDATE") "resources" (rest $words)) $rule) }}
{{- $deleted := list }}
{{- range rest $words }}{{ if has . $restricting }}{{ $deleted = append $deleted . }}{{ end }}{{ end }}
{{- with $deleted }}{{ $deletions = append $deletions (merge (dict "operations" (list "DELETE") "resources" .) $rule) }}{{ end }}
{{- end }}
{{- end }}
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
  {{- range $writes }}
  - {{ toJson . }}
  {{- end }}
  {{- if has "istio" (include "mesh.apis" . | fromJsonArray) }}
  - {operations: [CREATE, UPDATE], apiGroups: [networking.istio.io, extensions.istio.io], apiVersions: ["*"], resources: [envoyfilters, proxyconfigs, trafficextensions, wasmplugins]}
  {{- end }}
  matchConditions:
  - {name: not-being-deleted, expression: "!has(object.metadata.deletionTimestamp)"}
{{- if not (include "mesh.givenCa" .) }}
{{- /* The controller adds a secret path. With a given CA, it may not change this object. */}}
{{- $client := include "mesh.webhookClient" (list . "") | fromJson }}
{{- $_ := unset $client.service "path" }}
- name: analysis.validate.mesh
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore   # it only warns
  timeoutSeconds: 5   # the controller responds a second earlier
  clientConfig: {{ toJson $client }}
  rules: {{ toJson $writes }}
  matchConditions:
  - {name: not-being-deleted, expression: "!has(object.metadata.deletionTimestamp)"}
{{- end }}
{{- with $deletions }}
- name: deletions.validate.mesh
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore   # it only warns
  timeoutSeconds: 1
  clientConfig: {{ include "mesh.webhookClient" (list $ "/validate") }}
  rules: {{ toJson . }}
  matchConditions:   # so that a controller that hangs does not delay the removal of a namespace
  - name: not-by-kubernetes
    expression: "request.userInfo.username != 'system:kube-controller-manager' && !request.userInfo.username.startsWith('system:serviceaccount:kube-system:')"
{{- end }}
- name: settings.validate.mesh
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore   # the ConfigMap's events report what was missed
  timeoutSeconds: 3
  clientConfig: {{ include "mesh.webhookClient" (list . "/validate") }}
  rules:
  - {operations: [CREATE, UPDATE, DELETE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: In, values: [{{ quote .Release.Namespace }}, istio-system]}
  matchConditions:
  - {name: mesh-wide-settings, expression: "has(request.name) && request.name in ['mesh-config', 'istio']"}
{{- end }}
