{{/*
An installation's defaults are decided in the cluster, by `mesh k8s setup`. So the controller gets a configuration file
for each of these releases, and its pod chooses one. All other objects must suit all of them.
*/}}
{{- define "mesh.defaultsVersions" -}}
{{ .Values.defaultsVersion | default "0.3 0.4 0.5 0.8" }}
{{- end }}

{{/* The release of the configuration file that is being rendered, and elsewhere the newest one that can apply. */}}
{{- define "mesh.defaultsVersion" -}}
{{ .fileVersion | default (include "mesh.defaultsVersions" . | splitList " " | last) }}
{{- end }}

{{/* An environment variable from the ConfigMap that `mesh k8s setup` writes. It takes the name and the key. */}}
{{- define "mesh.recordVariable" -}}
{name: {{ first . }}, valueFrom: {configMapKeyRef: {name: mesh-installation, key: {{ last . }}}}}
{{- end }}

{{/* Takes the root, a release, and true, false or null. Returns "true" if that is on, as null is from that release on. */}}
{{- define "mesh.isOnSince" -}}
{{- if kindIs "bool" (last .) -}}
  {{- ternary "true" "" (last .) -}}
{{- else if include "mesh.defaultsVersion" (first .) | semverCompare (print ">=" (index . 1)) -}}
  true
{{- end -}}
{{- end }}

{{- define "mesh.isOn" -}}
{{ include "mesh.isOnSince" (list (first .) "0.4" (last .)) }}
{{- end }}

{{/* "true" if tokens are limited to their pods' addresses. Outside servers may be too old for that. */}}
{{- define "mesh.bindsAddresses" -}}
{{- if or (not .Values.join) .Values.controller.bindAddresses -}}
  {{- include "mesh.isOn" (list . .Values.controller.bindAddresses) -}}
{{- end -}}
{{- end }}

{{/* The namespaces in which the controller may read Secrets and deploy Gateways, as JSON. An empty list stands for all. */}}
{{- define "mesh.secretNamespaces" -}}
{{- $listed := .Values.controller.secretNamespaces | default list -}}
{{- if or (has "*" $listed) (not (or $listed (include "mesh.isOn" (list . nil)))) -}}
  []
{{- else -}}
  {{- $own := list .Release.Namespace (ternary "istio-system" "" (include "mesh.istioGateways" . | ne "{}")) -}}
  {{- concat $own $listed | compact | uniq | toJson -}}
{{- end -}}
{{- end }}
