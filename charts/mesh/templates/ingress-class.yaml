{{- $values := .Values.ingress | default dict }}
{{- $name := dig "className" "mesh" $values }}
{{- if and $name (has "ingress" (include "mesh.apis" . | fromJsonArray)) }}
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: {{ quote $name }}
  labels: {{ include "mesh.labels" (list . "controller") }}
  annotations:
    ingressclass.kubernetes.io/is-default-class: {{ $values.default | default false | quote }}
    {{- with $values.sharedAuthUrls }}
    mesh/shared-auth-urls: {{ join " " . | quote }}
    {{- end }}
    {{- with $values.adoptClasses }}
    mesh/adopt-classes: {{ join "," . | quote }}
    {{- end }}
    {{- with $values.replacedSettings }}
    mesh/replaced-settings: {{ join "," . | quote }}
    {{- end }}
    {{- with $values.defaultCertificate }}
    mesh/default-certificate: {{ quote . }}
    {{- end }}
    {{- with $values.serviceAnnotations }}
    mesh/service-annotations: {{ toJson . | quote }}
    {{- end }}
spec: {controller: mesh/gateway-controller}
{{- end }}
