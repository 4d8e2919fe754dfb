{{- if and .Values.gateways.className (has "gateway-api" .Values.controller.apis) (.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass") }}
{{- /* Helm would not adopt a class of Mesh's that a person has created. `helm template` finds none. */}}
{{- $found := lookup "gateway.networking.k8s.io/v1" "GatewayClass" "" .Values.gateways.className }}
{{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found }}
{{- if or (ne (dig "spec" "controllerName" "" $found) "mesh/gateway-controller") (eq $release .Release.Name) }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: {{ quote .Values.gateways.className }}, labels: {{ include "mesh.labels" (list . "controller") }}}
spec: {controllerName: mesh/gateway-controller}
{{- end }}
{{- end }}
{{- range $label, $gateway := include "mesh.istioGateways" . | fromJson }}
{{- /* Istio's name and namespace, which entitle the pods to the Istio Gateways of all namespaces. */}}
{{- $selector := printf "{mesh/gateway: istio-%[1]s, app: istio-%[1]s, istio: %[1]s}" $label }}
{{- $values := merge (pick . "serviceType" "podAnnotations" | deepCopy) $.Values.gateways }}
{{- $labels := merge (fromYaml $selector) (include "mesh.labels" (list $ "gateway") | fromJson) | toJson }}
{{- $metadata := printf "{name: istio-%s, namespace: istio-system, labels: %s}" $label $labels }}
{{- range .ports }}
{{- if and ($.Values.metrics).port (eq (int (.targetPort | default .port)) (int ($.Values.metrics).port)) }}
{{- fail (printf "the port %v of istio-%s is also metrics.port: give it another targetPort" .port $label) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{ with .annotations }}{{ set (fromYaml $metadata) "annotations" . | toJson }}{{ else }}{{ $metadata }}{{ end }}
spec:
  {{- with .externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  type: {{ $values.serviceType }}
  selector: {{ $selector }}
  ports: {{ toJson .ports }}
{{- include "mesh.gatewayPods" (dict "root" $ "values" $values "metadata" (fromYaml $metadata) "selector" $selector "budget" (include "mesh.gatewayBudget" $ | fromJson)) }}
{{- end }}

{{- /* The values of the enabled gateways by their label `istio`, as JSON. --reuse-values may lack the egress gateway's. */}}
{{- define "mesh.istioGateways" }}
{{- $found := dict }}
{{- if .Values.istioIngressGateway.enabled }}{{ $_ := set $found "ingressgateway" .Values.istioIngressGateway }}{{ end }}
{{- if (.Values.istioEgressGateway).enabled }}
{{- $ports := fromYamlArray "[{name: http2, port: 80}, {name: https, port: 443}]" }}
{{- $_ := set $found "egressgateway" (mergeOverwrite (dict "serviceType" "ClusterIP" "allNamespaces" true "ports" $ports) .Values.istioEgressGateway) }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{- /* The pods of a gateway. It takes the `root`, `values`, the objects' `metadata`, the pods' `selector` and `budget`. */}}
{{- define "mesh.gatewayPods" }}
{{- $values := .values }}
{{- $selector := .selector }}
{{- $metadata := toJson .metadata }}
{{- $labels := toJson .metadata.labels }}
{{- $ := .root }}
{{- /* mesh/kubernetes/gateways/rendering.py explains these times. */}}
{{- $delay := $values.stopDelaySeconds | default (ternary 70 5 (eq $values.serviceType "LoadBalancer")) | int }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
automountServiceAccountToken: false
{{- with .budget }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{ $metadata }}
spec: {{ set . "selector" (dict "matchLabels" (fromYaml $selector)) | toJson }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  {{- with $values.replicas }}
  replicas: {{ int . }}
  {{- end }}
  selector: {matchLabels: {{ $selector }}}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  minReadySeconds: {{ max (div $delay 2) (.minReadySeconds | default 0) }}   # until load balancers and peers use the new pod
  template:
    metadata:
      {{- include "mesh.podMetadata" (dict "root" $ "values" $values "labels" $labels "annotations" (include "mesh.evictableGateway" (list "data" $values.replicas .budget) | fromJson)) | nindent 6 }}
    spec:
      serviceAccountName: {{ .metadata.name }}
      terminationGracePeriodSeconds: {{ add $delay 40 }}
      securityContext: {sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- include "mesh.placement" (dict "root" $ "values" $values "tolerations" list) | nindent 6 }}
      {{- include "mesh.spread" (dict "values" $values "selector" $selector) | nindent 6 }}
      containers:
      - name: mesh-sidecar
        {{- include "mesh.container" $ | nindent 8 }}
        {{- with ($.Values.metrics).port }}
        args: [k8s, sidecar, {{ printf "-hcl=%s" (include "mesh.metricsConfig" $) | quote }}, -stop-delay={{ $delay }}]
        ports: [{name: mesh-metrics, containerPort: {{ int . }}}]
        {{- else }}
        args: [k8s, sidecar, -stop-delay={{ $delay }}]
        {{- end }}
        env:
        - {name: MESH_CONTROLLER_URL, value: "https://{{ include "mesh.controllerHost" $ }}"}
        - {{ include "mesh.caVariable" $ }}
        - {name: CONSUL_HTTP_ADDR, value: "unix:///var/lib/mesh/http.sock"}
        - {name: CONSUL_HTTP_TOKEN_FILE, value: /var/lib/mesh/recovery-token}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        {{- range $values.env }}
        - {{ toJson . }}
        {{- end }}
        {{- include "mesh.probes" (dict "values" $values "supervised" true "port" 15021 "live" "/live" "ready" "/ready") | indent 8 }}
        resources: {{ toJson $.Values.gateways.resources }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/mesh}
        - {name: token, mountPath: /var/run/secrets/mesh}
      volumes:
      - {name: data, emptyDir: {}}
      - name: token
        projected: {sources: [{serviceAccountToken: {path: token, audience: mesh, expirationSeconds: 3600}}]}
{{- end }}
