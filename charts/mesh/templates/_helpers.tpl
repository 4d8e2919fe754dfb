{{- define "mesh.image" -}}
{{- $tag := .Values.image.tag -}}
{{- if kindIs "float64" $tag }}{{ $tag = int64 $tag }}{{ end -}}
{{ .Values.image.repository }}:{{ $tag }}
{{- end }}

{{/* The selector of a component's pods. Kubernetes rejects an upgrade that changes it. */}}
{{- define "mesh.selector" -}}
{app.kubernetes.io/name: mesh, app.kubernetes.io/component: {{ . }}}
{{- end }}

{{/* The labels of a component's objects, as JSON. It takes a list of the root and the component. */}}
{{- define "mesh.labels" -}}
{{- $root := first . -}}
{{- $release := dict
  "app.kubernetes.io/instance" $root.Release.Name
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "app.kubernetes.io/managed-by" $root.Release.Service
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
{{ merge (include "mesh.selector" (last .) | fromYaml) $release (($root.Values.global).commonLabels | default dict) | toJson }}
{{- end }}

{{/* "true" unless the value is false. `--reuse-values` can carry a null, or lack the key. */}}
{{- define "mesh.isOn" -}}
{{- if ne (toString .) "false" }}true{{ end -}}
{{- end }}

{{/* The namespaces in which the controller may read Secrets and deploy Gateways, as JSON. An empty list stands for all. */}}
{{- define "mesh.secretNamespaces" -}}
{{- $listed := .Values.controller.secretNamespaces | default list -}}
{{- if has "*" $listed -}}
  []
{{- else -}}
  {{- $own := list .Release.Namespace (ternary "istio-system" "" (include "mesh.istioGateways" . | ne "{}")) -}}
  {{- concat $own $listed | compact | uniq | toJson -}}
{{- end -}}
{{- end }}

{{- define "mesh.secret" -}}
{{ .Values.existingSecret | default (ternary "mesh" "mesh-join" (not .Values.joinToken)) }}
{{- end }}

{{- define "mesh.tlsSecret" -}}
{{ .Values.controller.existingTlsSecret | default "mesh-controller" }}
{{- end }}

{{- define "mesh.controllerHost" -}}
mesh-controller.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The addresses through which agents find the cluster, as JSON. */}}
{{- define "mesh.join" -}}
{{- if .Values.server.replicas -}}
["mesh-server.{{ .Release.Namespace }}.svc"]
{{- else -}}
{{ toJson .Values.join }}
{{- end -}}
{{- end }}

{{/* The APIs that the controller follows, as JSON. */}}
{{- define "mesh.apis" -}}
{{- $hasIngress := include "mesh.isOn" (.Values.ingress).enabled -}}
{{- concat .Values.controller.apis (compact (list (and $hasIngress "ingress"))) | default list | toJson -}}
{{- end }}

{{- define "mesh.deploysGateways" -}}
{{- if without (include "mesh.apis" . | fromJsonArray) "istio" "consul" }}true{{ end -}}
{{- end }}

{{/* The custom resources that Mesh follows, by API group: the name in controller.apis, and then the resources. */}}
{{- define "mesh.followed" -}}
gateway.networking.k8s.io: gateway-api gatewayclasses gateways listenersets httproutes grpcroutes tcproutes tlsroutes backendtlspolicies referencegrants
networking.k8s.io: ingress ingressclasses ingresses
networking.istio.io: istio virtualservices destinationrules gateways sidecars serviceentries workloadentries workloadgroups
security.istio.io: istio authorizationpolicies peerauthentications requestauthentications
telemetry.istio.io: istio telemetries
consul.hashicorp.com: consul meshes proxydefaults jwtproviders servicedefaults serviceresolvers servicesplitters servicerouters serviceintentions ingressgateways terminatinggateways exportedservices
{{- end }}

{{/* "true" if new pods in node mode get the init container that waits for their rules. */}}
{{- define "mesh.hasGuard" -}}
{{- if has "node" .Values.modes }}{{ include "mesh.isOn" .Values.node.guard }}{{ end -}}
{{- end }}

{{/* The image and the security context of an unprivileged container. */}}
{{- define "mesh.container" -}}
image: {{ include "mesh.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "mesh.tokenVariable" -}}
{name: CONSUL_HTTP_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "mesh.secret" . }}, key: acl-token}}}
{{- end }}

{{/* The agent configuration for the metrics port, as JSON. */}}
{{- define "mesh.metricsConfig" -}}
{{- if (.Values.metrics).port -}}
{"ports": {"metrics": {{ int .Values.metrics.port }}}, "telemetry": {"anonymous_metrics": {{ .Values.metrics.anonymous | default false }}}}
{{- else -}}
{}
{{- end -}}
{{- end }}

{{/* The CA of the controller's certificate, if the values have it. Otherwise it comes from the certificate's Secret. */}}
{{- define "mesh.givenCa" -}}
{{ if .Values.controller.existingTlsSecret }}{{ .Values.controller.ca }}{{ end }}
{{- end }}

{{- define "mesh.caVariable" -}}
{{- with include "mesh.givenCa" . -}}
{name: MESH_CONTROLLER_CA, value: {{ quote . }}}
{{- else -}}
{name: MESH_CONTROLLER_CA, valueFrom: {configMapKeyRef: {name: mesh-installation, key: ca.crt}}}
{{- end -}}
{{- end }}

{{/* A webhook's clientConfig. It takes the root and the path. The controller adds a CA that the values lack. */}}
{{- define "mesh.webhookClient" -}}
{{- $client := dict "service" (dict "namespace" (first .).Release.Namespace "name" "mesh-controller" "path" (last .)) -}}
{{- with include "mesh.givenCa" (first .) }}{{ $_ := set $client "caBundle" (b64enc .) }}{{ end -}}
{{ toJson $client }}
{{- end }}

{{/* The metadata of a webhook configuration. It takes the root and the name. */}}
{{- define "mesh.webhookMetadata" -}}
name: {{ last . }}
labels: {{ include "mesh.labels" (list (first .) "controller") }}
{{- /* Otherwise AKS edits the selectors, and the next server-side apply fails with a conflict. */}}
annotations: {{ merge dict ((first .).Values.controller.webhookAnnotations | default dict) (dict "admissions.enforcer/disabled" "true") | toJson }}
{{- end }}

{{/* The gossip key, as a shell word. Controllers write rotated-gossip-key. Never render it, or a rollback would reset it. */}}
{{- define "mesh.gossipKey" -}}
"$(cd /run/secrets/mesh && { cat rotated-gossip-key 2>/dev/null || cat gossip-key; })"
{{- end }}
