{{/* The controller's configuration file: see mesh/kubernetes/controller_config.py. */}}
{{- define "mesh.controllerConfig" -}}
namespace: {{ quote .Release.Namespace }}
clusterName: {{ quote .Values.clusterName }}
datacenter: {{ quote .Values.datacenter }}
image: {{ include "mesh.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
node: {{ pick .Values.node "exemptNamespaces" "removeStartupTaint" | toJson }}
sync: {{ toJson .Values.sync }}
modes: {{ toJson .Values.modes }}
apis: {{ toJson .Values.controller.apis }}
join: {{ include "mesh.join" . }}
gateways:
  serviceType: {{ .Values.gateways.serviceType }}
  resources: {{ toJson .Values.gateways.resources }}
  sharesIstioIngress: {{ and .Values.istioIngressGateway.enabled .Values.istioIngressGateway.allNamespaces }}
url: https://{{ include "mesh.controllerHost" . }}
injection: {{ toJson .Values.injection }}
{{- with (.Values.metrics).port }}
metricsPort: {{ int . }}
{{- end }}
{{- end }}
