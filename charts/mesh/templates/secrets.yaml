{{- if not .Values.server.replicas }}
{{- if not (or .Values.existingSecret (and .Values.joinToken .Values.aclToken (not .Values.join))) }}
{{- fail "with server.replicas=0, set joinToken and aclToken as `mesh join-token create -kubernetes NAME` prints them, or set existingSecret" }}
{{- end }}
{{- if and .Values.join .Values.nodePorts }}
{{- fail "with join, pods gossip with the outside servers, which needs routable pod IPs: for nodePorts, remove join, and use the tokens that `mesh join-token create -kubernetes NAME` prints" }}
{{- end }}
{{- if or (ne .Values.server.defaultPolicy "deny") .Values.server.config }}
{{- fail "server.defaultPolicy and server.config have no effect with server.replicas=0: remove them, and set default_intention_policy or the other settings on the outside servers" }}
{{- end }}
{{- else if .Values.join }}
{{- fail "join is for outside servers: set server.replicas=0, or remove it" }}
{{- end }}
{{- if and (or .Values.joinToken .Values.aclToken) (or .Values.server.replicas .Values.existingSecret) }}
{{- fail "joinToken and aclToken need server.replicas=0, and no existingSecret" }}
{{- end }}
{{- $expose := .Values.server.expose | default dict }}
{{- if and (or $expose.type $expose.address $expose.annotations $expose.loadBalancerSourceRanges) (not (include "mesh.exposeType" .)) }}
{{- fail "server.expose needs a type, and servers in this cluster" }}
{{- end }}
{{- if .Values.joinToken }}
apiVersion: v1
kind: Secret
metadata: {name: mesh-join, namespace: {{ .Release.Namespace }}, labels: {{ include "mesh.labels" (list . "controller") }}}
data: {join-token: {{ b64enc .Values.joinToken }}, acl-token: {{ b64enc .Values.aclToken }}}
{{- end }}
