{{/* The parts of the chart that exist only for the previous release: PREVIOUS in mesh/agent_levels.py. */}}

{{/* The one defaultsVersion of PREVIOUS that selects today's behaviour. */}}
{{- define "mesh.previousDefaults" -}}
0.8
{{- end }}

{{/*
The controller's file as PREVIOUS reads it: in a controller that restarts during the upgrade, and in `mesh k8s inject`.
It takes today's file.
*/}}
{{- define "mesh.previousControllerConfig" -}}
{{- $version := include "mesh.previousDefaults" . -}}
{{- $switches := dict "accountIdentity" true "bindAddresses" true "canaryIntentions" true "istioConventions" true "serviceRouting" true -}}
{{- $config := merge (fromYaml .) $switches -}}
{{- $_ := set $config.installation "defaultsVersion" $version -}}
defaults-version: {{ quote $version }}
controller-{{ $version }}.yaml: {{ toJson $config | quote }}
{{- end }}
