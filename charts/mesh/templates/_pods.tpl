{{/*
The parts that the pods of all components share. After `helm upgrade --reuse-values`, the values lack every key that the
installed chart did not have. So the defaults of such keys are here, and no template may require them.
*/}}

{{/* The names of the image pull Secrets, as JSON. Charts that share `global` write them in either form. */}}
{{- define "mesh.pullSecrets" -}}
{{- $names := list -}}
{{- range (.Values.global).imagePullSecrets -}}
  {{- if kindIs "string" . }}{{ $names = append $names . }}{{ else }}{{ $names = append $names .name }}{{ end -}}
{{- end -}}
{{ toJson $names }}
{{- end }}

{{/* The annotations by which Prometheus discovers a pod, as JSON. */}}
{{- define "mesh.scrapeAnnotations" -}}
{{- if (.Values.metrics).annotations -}}
{{- $port := .Values.metrics.port | default nil | required "metrics.annotations needs metrics.port" -}}
{"prometheus.io/scrape": "true", "prometheus.io/port": "{{ int $port }}", "prometheus.io/path": "/metrics"}
{{- else -}}
{}
{{- end -}}
{{- end }}

{{/* A pod's metadata. It takes the `root`, the component's `values`, and its own `labels` (JSON) and `annotations`. */}}
{{- define "mesh.podMetadata" -}}
labels: {{ merge (fromJson .labels) (.values.podLabels | default dict) | toJson }}
annotations: {{ merge .annotations (.values.podAnnotations | default dict) (include "mesh.scrapeAnnotations" .root | fromJson) | toJson }}
{{- end }}

{{/* The nodes on which a pod may run, and its pull Secrets. It takes the `root`, `values`, and its own `tolerations`. */}}
{{- define "mesh.placement" -}}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.values.nodeSelector | default dict) | toJson }}
{{- with concat .tolerations (.values.tolerations | default list) }}
tolerations: {{ toJson . }}
{{- end }}
{{- with include "mesh.pullSecrets" .root | fromJsonArray }}
imagePullSecrets:
{{- range . }}
- name: {{ quote . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for node agents and the pods that test their nodes, with their SELinux type. */}}
{{- define "mesh.nodePlacement" -}}
{{- $toleration := dict "operator" "Exists" -}}
{{- if .Values.node.tolerations }}{{ $_ := set $toleration "key" (include "mesh.startupTaint" .) }}{{ end -}}
{{ include "mesh.placement" (dict "root" . "values" .Values.node "tolerations" (list $toleration)) }}
{{- with .Values.node.affinity }}
affinity: {{ toJson . }}
{{- end }}
{{- with and (has "node" .Values.modes) .Values.node.seLinuxType }}
securityContext: {seLinuxOptions: {type: {{ quote . }}}}
{{- end }}
{{- end }}

{{/*
Spreads a component's pods over nodes and zones. It takes `values` and the pods' `selector`.
mesh/kubernetes/gateways/rendering.py does the same for the pods of Gateways.
*/}}
{{- define "mesh.spread" -}}
{{- $own := dict "matchLabels" (fromYaml .selector) -}}
{{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $own) -}}
{{- $affinity := dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) -}}
{{- range $kind, $rules := .values.affinity }}{{ $_ := set $affinity $kind $rules }}{{ end -}}
{{- $zones := dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway" -}}
affinity: {{ toJson $affinity }}
topologySpreadConstraints:
{{- range .values.topologySpreadConstraints | default (list $zones) }}
- {{ ternary . (set (deepCopy .) "labelSelector" $own) (hasKey . "labelSelector") | toJson }}
{{- end }}
{{- end }}

{{/*
A container's probes. It takes `values`, the `port`, the `live` and `ready` paths, and optionally a `scheme`.
A busy process must not be restarted, so the liveness probe fails only after a minute without a response.
*/}}
{{- define "mesh.probes" -}}
{{- $request := dict "port" .port "scheme" (.scheme | default "HTTP") -}}
{{- $live := merge (dict "path" .live) $request -}}
{{- /* In a supervised container, the first process replaces a hung agent, and tells it from a slow one. */ -}}
{{- $probes := dict
  "startupProbe" (dict "httpGet" $live "periodSeconds" 1 "timeoutSeconds" 5 "failureThreshold" 600)
  "readinessProbe" (dict "httpGet" (merge (dict "path" .ready) $request) "periodSeconds" 2 "timeoutSeconds" 5)
  "livenessProbe" (dict "httpGet" $live "periodSeconds" 10 "timeoutSeconds" (ternary 30 10 (hasKey . "supervised")) "failureThreshold" 6 "terminationGracePeriodSeconds" 5) -}}
{{- range $name, $probe := $probes }}
{{- $given := get $.values $name | default dict }}
{{- if dig "enabled" true $given }}
{{ $name }}: {{ merge (omit $given "enabled") $probe | toJson }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mesh.agentResources" -}}
{{ .Values.controller.agentResources | default (dict "requests" (dict "cpu" "20m" "memory" "96Mi")) | toJson }}
{{- end }}

{{/* The limit of a gateway's PodDisruptionBudget, as JSON. It is empty if gateways get none. */}}
{{- define "mesh.gatewayBudget" -}}
{{- $given := .Values.gateways.podDisruptionBudget | default dict -}}
{{- if $given.enabled }}{{ omit $given "enabled" | default (dict "maxUnavailable" 1) | toJson }}{{ else }}{}{{ end -}}
{{- end }}

{{- define "mesh.startupTaint" -}}
{{ .Values.node.startupTaint | default "mesh/not-ready" }}
{{- end }}

{{- define "mesh.controllerPort" -}}
{{ .Values.controller.port | default 9443 | int }}
{{- end }}

{{/* The annotation without which an emptyDir keeps the cluster autoscaler from removing a node. It takes the volume. */}}
{{- define "mesh.evictable" -}}
{"cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes": {{ quote . }}}
{{- end }}

{{/* The same for a gateway, whose last pod must stay. It takes the volume, the replicas and the disruption budget. */}}
{{- define "mesh.evictableGateway" -}}
{{ if and (gt (int (index . 1)) 1) (last .) }}{{ include "mesh.evictable" (first .) }}{{ else }}{}{{ end }}
{{- end }}
