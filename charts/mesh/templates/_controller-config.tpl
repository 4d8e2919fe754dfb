{{/* The entries of a map that are not empty, as lines of YAML. */}}
{{- define "mesh.nonEmpty" -}}
{{- range $key, $value := . }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The controller's configuration file: see mesh/kubernetes/controller_config.py. */}}
{{- define "mesh.controllerConfig" -}}
namespace: {{ quote .Release.Namespace }}
clusterName: {{ quote .Values.clusterName }}
datacenter: {{ quote .Values.datacenter }}
image: {{ include "mesh.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- $node := pick .Values.node "exemptNamespaces" "removeStartupTaint" }}
{{- if include "mesh.hasGuard" . }}{{ $_ := set $node "guard" true }}{{ end }}
{{- with .Values.node.startupTaint }}{{ $_ := set $node "startupTaint" . }}{{ end }}
node: {{ toJson $node }}
sync: {{ toJson .Values.sync }}
modes: {{ toJson .Values.modes }}
apis: {{ include "mesh.apis" . }}
join: {{ include "mesh.join" . }}
gateways:
  serviceType: {{ .Values.gateways.serviceType }}
  resources: {{ toJson .Values.gateways.resources }}
  sharesIstioIngress: {{ and .Values.istioIngressGateway.enabled .Values.istioIngressGateway.allNamespaces }}
  {{- $gateways := omit .Values.gateways "className" "serviceType" "resources" | deepCopy }}
  {{- $_ := set $gateways "podLabels" (merge dict ($gateways.podLabels | default dict) ((.Values.global).commonLabels | default dict)) }}
  {{- $_ := set $gateways "podAnnotations" (merge dict ($gateways.podAnnotations | default dict) (include "mesh.scrapeAnnotations" . | fromJson) (include "mesh.evictableGateway" (list "mesh-data" $gateways.replicas ($gateways.podDisruptionBudget).enabled) | fromJson)) }}
  {{- $_ := set $gateways "podDisruptionBudget" (include "mesh.gatewayBudget" . | fromJson) }}
  {{- $_ := set $gateways "sharesIstioEgress" ((include "mesh.istioGateways" . | fromJson).egressgateway).allNamespaces }}
  {{- include "mesh.nonEmpty" $gateways | indent 2 }}
installation: {{ include "mesh.installation" . }}
url: https://{{ include "mesh.controllerHost" . }}
{{- $injection := deepCopy .Values.injection }}
{{- range list "env" "startupProbe" "readinessProbe" "livenessProbe" }}
  {{- if not (get $injection .) }}{{ $_ := unset $injection . }}{{ end }}
{{- end }}
injection: {{ toJson $injection }}
{{- include "mesh.nonEmpty" (dict
  "admitsInvalid" (include "mesh.isOn" .Values.controller.rejectInvalid | ne "true")
  "allPorts" (include "mesh.isOn" .Values.allPorts | eq "true")
  "port" .Values.controller.port
  "nodePorts" .Values.nodePorts
  "linkedAgents" (include "mesh.isLinked" . | eq "true")
  "openApiServerPorts" (include "mesh.isOn" .Values.openApiServerPorts | eq "true")
  "apiServerSources" .Values.apiServerSources
  "virtualNetwork" (((.Values.server.config).connect).virtual_ip_cidr_v4 | default ((.Values.node.config).connect).virtual_ip_cidr_v4)
  "metricsPort" (.Values.metrics).port
  "anonymousMetrics" (.Values.metrics).anonymous
  "imagePullSecrets" (include "mesh.pullSecrets" . | fromJsonArray)
  "preserveSourceIP" (include "mesh.isOn" .Values.preserveSourceIP | eq "true")
  "secretNamespaces" (include "mesh.secretNamespaces" . | fromJsonArray)) }}
{{- end }}
