{{- $selector := include "mesh.selector" "controller" }}
{{- $labels := include "mesh.labels" (list . "controller") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: mesh-controller
  namespace: {{ .Release.Namespace }}
  labels: {{ $labels }}
data:
  {{- $config := include "mesh.controllerConfig" . }}
  config.yaml: |
    {{- $config | nindent 4 }}
  {{- with include "mesh.givenCa" . }}
  ca.crt: {{ quote . }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: mesh-controller, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  selector: {{ $selector }}
  ports: [{name: https, port: 443, targetPort: https}]   # by name, for a rollout that changes the port
{{- if gt (int .Values.controller.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: mesh-controller, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $selector }}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mesh-controller, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  replicas: {{ .Values.controller.replicas }}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector: {matchLabels: {{ $selector }}}
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum $config) "kubectl.kubernetes.io/default-container" "controller" }}
      {{- $annotations = merge $annotations (include "mesh.evictable" "data" | fromJson) }}
      {{- include "mesh.podMetadata" (dict "root" . "values" .Values.controller "labels" $labels "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: mesh-controller
      enableServiceLinks: false
      priorityClassName: {{ dig "priorityClassName" "system-cluster-critical" .Values.controller | quote }}
      {{- /* Node agents need these pods to become ready. */}}
      {{- include "mesh.placement" (dict "root" . "values" .Values.controller "tolerations" (list (dict "key" (include "mesh.startupTaint" .) "operator" "Exists"))) | nindent 6 }}
      {{- include "mesh.spread" (dict "values" .Values.controller "selector" $selector) | nindent 6 }}
      initContainers:
      - {{ include "mesh.setupContainer" (dict "root" .) | indent 8 | trim }}
      - name: agent
        restartPolicy: Always
        {{- include "mesh.container" . | nindent 8 }}
        command: [sh, -ec]
        args:
        - |
          {{- if include "mesh.isLinked" . }}
          printf '{"use_gossip": false, "join_token": "%s"}' {{ include "mesh.joinToken" . }} >/run/mesh/join.json
          {{- else }}
          until [ -e /run/secrets/mesh/gossip-key ]; do echo "waiting for kubelet to mount the gossip key"; sleep 1; done
          printf '{"encrypt": "%s", "retry_join": %s}' {{ include "mesh.gossipKey" . }} \
            {{ include "mesh.join" . | squote }} >/run/mesh/join.json
          {{- end }}
          exec mesh agent -data-dir=/var/lib/mesh -config-file=/run/mesh/join.json -datacenter={{ .Values.datacenter }} \
            -retry-interval=2s -probe-port=8505 -log-level={{ .Values.logLevel }} -hcl='advertise_reconnect_timeout = "10m"'
        startupProbe: {httpGet: {path: /leader, port: 8505}, periodSeconds: 1, failureThreshold: 600}
        {{- with (include "mesh.probes" (dict "values" .Values.controller "port" 8505 "live" "/live") | fromYaml).livenessProbe }}
        livenessProbe: {{ toJson . }}
        {{- end }}
        resources: {{ include "mesh.agentResources" . }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/mesh}
        - {name: run, mountPath: /run/mesh}
        - {name: secret, mountPath: /run/secrets/mesh}
      {{- if .Values.server.replicas }}
      # Requires agent certificates, and a join token for new servers, before any node or pod receives the gossip key.
      - name: secure
        {{- include "mesh.container" . | nindent 8 }}
        command: [sh, -c, 'for _ in $(seq 60); do mesh secure -enforce -keep-secrets && exit; sleep 1; done; exit 1']
        env:
        - {{ include "mesh.tokenVariable" . }}
        resources: {{ include "mesh.agentResources" . }}
      {{- end }}
      containers:
      - name: controller
        {{- include "mesh.container" . | nindent 8 }}
        args: [k8s, controller, -config-file=/etc/mesh-controller/config.yaml, -log-level={{ .Values.logLevel }},
          -gossip-secret={{ include "mesh.secret" . }}]
        env:
        - {{ include "mesh.tokenVariable" . }}
        {{- range .Values.controller.env }}
        - {{ toJson . }}
        {{- end }}
        ports:
        - {name: https, containerPort: {{ include "mesh.controllerPort" . }}}
        {{- with (.Values.metrics).port }}
        - {name: mesh-metrics, containerPort: {{ int . }}}
        {{- end }}
        {{- include "mesh.probes" (dict "values" .Values.controller "scheme" "HTTPS" "port" "https" "live" "/healthz" "ready" "/readyz") | indent 8 }}
        lifecycle: {preStop: {sleep: {seconds: 3}}}   # until the nodes have removed it from the Service
        resources: {{ toJson .Values.controller.resources }}
        volumeMounts:
        - {name: config, mountPath: /etc/mesh-controller}
        - {name: tls, mountPath: /run/secrets/mesh-controller}
        - {name: data, mountPath: /var/lib/mesh, readOnly: true}   # for the agent's keyring
      volumes:   # those that the container `setup` fills are optional, or else it could not start
      - {name: config, configMap: {name: mesh-controller}}
      - {name: data, emptyDir: {}}
      - {name: run, emptyDir: {medium: Memory}}
      - name: secret
        projected:
          sources:
          {{- $keys := ternary (list "gossip-key" "rotated-gossip-key") (list "join-token" "current-join-token") (not (include "mesh.isLinked" .)) }}
          - secret: {name: {{ include "mesh.secret" . }}, items: [{key: {{ first $keys }}, path: {{ first $keys }}}], optional: {{ not (or .Values.existingSecret .Values.joinToken) }}}
          - secret: {name: {{ include "mesh.secret" . }}, items: [{key: {{ last $keys }}, path: {{ last $keys }}}], optional: true}
      - name: tls
        projected:
          sources:
          - secret:
              name: {{ include "mesh.tlsSecret" . }}
              items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
              optional: {{ not .Values.controller.existingTlsSecret }}
          - configMap:
              name: {{ include "mesh.givenCa" . | empty | ternary "mesh-installation" "mesh-controller" }}
              items: [{key: ca.crt, path: ca.crt}]
              optional: true
