{{- if and .Values.nodePorts (not (has "node" .Values.modes)) }}
{{- fail "nodePorts needs the DaemonSet that forwards the ports, also for pods with sidecars. Add node to modes." }}
{{- end }}
{{- if has "node" .Values.modes }}
{{- $selector := include "mesh.selector" "node" }}
{{- $labels := include "mesh.labels" (list . "node") }}
apiVersion: v1
kind: ServiceAccount   # has no permissions: it only identifies the node agents to the controller
metadata: {name: mesh-node, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: mesh-node, namespace: {{ .Release.Namespace }}, labels: {{ $labels }}}
spec:
  updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}   # the old pod hands its listeners to the new one
  selector: {matchLabels: {{ $selector }}}
  template:
    metadata:
      {{- $annotations := dict "kubectl.kubernetes.io/default-container" "agent" }}
      {{- include "mesh.podMetadata" (dict "root" . "values" .Values.node "labels" $labels "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: mesh-node
      enableServiceLinks: false
      priorityClassName: {{ dig "priorityClassName" "system-node-critical" .Values.node | quote }}
      {{- include "mesh.nodePlacement" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.node.drainSeconds 15 }}   # the agent leaves the cluster first
      initContainers:
      - name: cni
        restartPolicy: Always   # starts before the agent and stops after it
        image: {{ include "mesh.image" . | quote }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext: {privileged: true, runAsUser: 0, readOnlyRootFilesystem: true}
        args:
        - k8s
        - cni
        - -log-level={{ .Values.logLevel }}
        {{- range concat (list .Release.Namespace "kube-system") .Values.node.exemptNamespaces | uniq }}
        - -exempt-namespace={{ . }}
        {{- end }}
        {{- if not (dig "cniPlugin" true .Values.node) }}
        {{- if or (not (include "mesh.hasGuard" .)) .Values.node.cniOwnConfig }}
        {{- fail "node.cniPlugin=false needs node.guard=true, or new pods would start unprotected, and node.cniOwnConfig=false" }}
        {{- end }}
        - -no-plugin
        {{- end }}
        {{- if .Values.node.cniOwnConfig }}
        - -own-config
        {{- end }}
        {{- if include "mesh.hasGuard" . }}
        - -guard
        {{- end }}
        env: [{{ include "mesh.checkedVariable" (dict "root" $ "isOptional" false) }}]
        readinessProbe:   # its output appears in the pod's events
          exec: {command: [sh, -c, 'read -r status </run/mesh/cni-status; echo "$status"; test "$status" = ready']}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{ .Values.node.cniResources | default (dict "requests" (dict "cpu" "20m" "memory" "48Mi")) | toJson }}
        volumeMounts:
        - {name: run, mountPath: /run/mesh}
        - {name: host-run, mountPath: /var/run/mesh-cni}
        - {name: host-proc, mountPath: /host/proc, readOnly: true}   # for the namespaces of running pods
        - {name: pod-logs, mountPath: /host/pods, readOnly: true}   # only for the names of its folders
        - {name: cni-bin, mountPath: /host/cni/bin}
        - {name: cni-conf, mountPath: /host/cni/net.d}
      containers:
      - name: agent
        {{- include "mesh.container" . | nindent 8 }}
        args:
        - k8s
        - node
        - -log-level={{ .Values.logLevel }}
        - -workers={{ .Values.node.workers }}
        - -hcl=proxy_drain_time = "{{ .Values.node.drainSeconds }}s"
        {{- with mergeOverwrite (include "mesh.metricsConfig" . | fromJson) .Values.node.config }}
        - {{ printf "-hcl=%s" (toJson .) | quote }}
        {{- end }}
        env:
        - {name: CONSUL_HTTP_ADDR, value: "unix:///var/lib/mesh/http.sock"}   # for `kubectl exec ... mesh proxy-config`
        - {name: CONSUL_HTTP_TOKEN_FILE, value: /var/lib/mesh/recovery-token}
        - {name: MESH_CONTROLLER_URL, value: "https://{{ include "mesh.controllerHost" . }}"}
        - {{ include "mesh.caVariable" . }}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        {{- range .Values.node.env }}
        - {{ toJson . }}
        {{- end }}
        {{- with (.Values.metrics).port }}
        ports: [{name: mesh-metrics, containerPort: {{ int . }}}]
        {{- end }}
        {{- include "mesh.probes" (dict "values" .Values.node "supervised" true "port" 15021 "live" "/live" "ready" "/sidecars") | indent 8 }}
        resources: {{ toJson .Values.node.resources }}
        volumeMounts:
        - {name: run, mountPath: /run/mesh}
        - {name: data, mountPath: /var/lib/mesh}
        - {name: token, mountPath: /var/run/secrets/mesh}
      volumes:
      - {name: run, emptyDir: {medium: Memory}}
      - {name: data, emptyDir: {}}
      - name: token
        projected: {sources: [{serviceAccountToken: {path: token, audience: mesh, expirationSeconds: 3600}}]}
      - {name: host-run, hostPath: {path: /var/run/mesh-cni, type: DirectoryOrCreate}}
      - {name: host-proc, hostPath: {path: /proc, type: Directory}}
      - {name: pod-logs, hostPath: {path: {{ quote .Values.node.podLogsDir }}, type: Directory}}
      - {name: cni-bin, hostPath: {path: {{ quote .Values.node.cniBinDir }}, type: Directory}}
      - {name: cni-conf, hostPath: {path: {{ quote .Values.node.cniConfDir }}, type: Directory}}
{{- end }}
