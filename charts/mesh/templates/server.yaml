{{- if .Values.server.replicas }}
{{- $selector := include "mesh.selector" "server" }}
{{- $labels := include "mesh.labels" (list . "server") }}
apiVersion: v1
kind: Service
metadata: {name: mesh-server, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  clusterIP: None                  # the name resolves to all servers
  publishNotReadyAddresses: true   # servers must find each other before they are ready
  selector: {{ $selector }}
  ports: [{name: gossip, port: 8301}]
{{- if gt (int .Values.server.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: mesh-server, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $selector }}}
{{- end }}
---
{{- $config := dict "server" true "bootstrap_expect" .Values.server.replicas "datacenter" .Values.datacenter }}
{{- $_ := set $config "retry_join" (include "mesh.join" . | fromJsonArray) }}
{{- $_ := set $config "default_intention_policy" .Values.server.defaultPolicy }}
{{- $_ := set $config "acl" (dict "enabled" true "default_policy" "deny") }}
{{- $config = mergeOverwrite $config (include "mesh.metricsConfig" . | fromJson) .Values.server.config | toPrettyJson }}
apiVersion: v1
kind: ConfigMap
metadata: {name: mesh-server, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
data:
  server.json: {{ quote $config }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mesh-server, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  serviceName: mesh-server
  replicas: {{ .Values.server.replicas }}
  podManagementPolicy: Parallel   # no server is ready until a quorum runs
  selector: {matchLabels: {{ $selector }}}
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum $config) }}
      {{- $podLabels := fromJson $labels }}
      {{- if include "mesh.exposeType" . }}{{ $_ := set $podLabels "mesh/exposed" "true" }}{{ end }}
      {{- include "mesh.podMetadata" (dict "root" . "values" .Values.server "labels" (toJson $podLabels) "annotations" $annotations) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- if ne (.Values.platform | default "") "openshift" }}{{/* OpenShift assigns the group. */}}
      securityContext: {fsGroup: 10001}
      {{- end }}
      priorityClassName: {{ dig "priorityClassName" "system-cluster-critical" .Values.server | quote }}
      {{- /* Node agents need these pods to become ready. */}}
      {{- include "mesh.placement" (dict "root" . "values" .Values.server "tolerations" (list (dict "key" (include "mesh.startupTaint" .) "operator" "Exists"))) | nindent 6 }}
      {{- include "mesh.spread" (dict "values" .Values.server "selector" $selector) | nindent 6 }}
      containers:
      - name: agent
        {{- include "mesh.container" . | nindent 8 }}
        command: [sh, -ec]
        args:   # secrets reach the agent in a file, so that they appear in no command line
        - |
          printf '{"encrypt": "%s", "acl": {"tokens": {"initial_management": "%s"}}}' \
            {{ include "mesh.gossipKey" . }} "$(cat /run/secrets/mesh/acl-token)" >/run/mesh/secrets.json
          exec mesh agent -data-dir=/var/lib/mesh -config-dir=/etc/mesh.d -config-dir=/run/secrets/mesh-server-join \
            -config-file=/run/mesh/secrets.json -probe-port=8505 -log-level={{ .Values.logLevel }}
            {{- if include "mesh.exposeType" . }} \
            -hcl="external_rpc_addr = \""{{ include "mesh.externalAddress" . }}\"
            {{- end }}
        env:
        - {{ include "mesh.tokenVariable" . }}   # for `kubectl exec mesh-server-0 -- mesh ...`
        - {{ include "mesh.checkedVariable" (dict "root" $ "isOptional" true) }}
        {{- if include "mesh.exposeType" . }}
        - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
        {{- end }}
        {{- range .Values.server.env }}
        - {{ toJson . }}
        {{- end }}
        {{- with (.Values.metrics).port }}
        ports: [{name: mesh-metrics, containerPort: {{ int . }}}]
        {{- end }}
        {{- include "mesh.probes" (dict "values" .Values.server "port" 8505 "live" "/live" "ready" "/ready") | indent 8 }}
        resources: {{ toJson .Values.server.resources }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/mesh}
        - {name: config, mountPath: /etc/mesh.d}
        - {name: run, mountPath: /run/mesh}
        - {name: secret, mountPath: /run/secrets/mesh}
        - {name: join, mountPath: /run/secrets/mesh-server-join}
      volumes:
      - {name: config, configMap: {name: mesh-server}}
      - {name: run, emptyDir: {medium: Memory}}
      - {name: secret, secret: {secretName: {{ include "mesh.secret" . }}}}
      - {name: join, secret: {secretName: mesh-server-join, optional: true}}   # admits a server with an empty volume
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ .Values.server.storage }}}}
      {{- with .Values.server.storageClass }}
      storageClassName: {{ . }}
      {{- end }}
{{- end }}
