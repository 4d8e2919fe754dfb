{{- /*
The hook that runs before the chart's objects change: see agent/kubernetes/installation/hook.py.
A new installation also works without it, because the controller's pods create the Secrets too.
*/}}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" "mesh-setup" "namespace" .Release.Namespace "labels" (include "mesh.labels" (list . "setup") | fromJson) "annotations" $hook }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" "mesh-setup" "namespace" .Release.Namespace) | toJson }}
{{- $upgrade := dict "chartRelease" (include "mesh.minorRelease" .) "controller" (include "mesh.controllerConfig" . | fromYaml) "hasServers" (gt (int .Values.server.replicas) 0) }}
{{- with ((.Values.server.config).ports).http }}{{ $_ := set $upgrade "httpPort" (int .) }}{{ end }}
{{- $settings := dict "servers" (int .Values.server.replicas) "upgrade" $upgrade }}
{{- with include "mesh.nodeTest" . | fromYaml }}
  {{- $_ := set $settings "nodeTest" . }}
  {{- /* No node agent repeats the test of sidecar mode, so Helm must show whether it was skipped. */}}
  {{- if eq .mode "sidecar" }}{{ $_ := set $hook "helm.sh/hook-output-log-policy" "hook-failed,hook-succeeded" }}{{ end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
- {apiGroups: [""], resources: [configmaps], verbs: [create]}
- {apiGroups: [""], resources: [configmaps], resourceNames: [mesh-installation], verbs: [get, patch]}
- {apiGroups: [""], resources: [configmaps], resourceNames: [mesh-controller, mesh-without-hooks], verbs: [get]}
- {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [mesh-controller], verbs: [get]}
- {apiGroups: [batch], resources: [jobs], resourceNames: [mesh-setup], verbs: [get, patch]}
# The check before an upgrade: the installed release, its agents' HTTP API, and the list
- {apiGroups: [apps], resources: [deployments], resourceNames: [mesh-controller], verbs: [get]}
- {apiGroups: [""], resources: [pods/portforward], verbs: [get, create]}
- {apiGroups: [""], resources: [configmaps], resourceNames: [mesh-upgrade-check], verbs: [get, patch, delete]}
{{- if $settings.nodeTest }}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [mesh-node], verbs: [get]}
- {apiGroups: [rbac.authorization.k8s.io], resources: [rolebindings], resourceNames: [mesh-setup-pods], verbs: [delete]}
{{- end }}
{{- include "mesh.setupRules" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: mesh-setup}
subjects: {{ $subjects }}
{{- if $settings.nodeTest }}
{{- $forPods := merge (dict "name" "mesh-setup-pods") $metadata | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $forPods }}
rules:   # RBAC cannot limit them to the test's pods, so the hook deletes the binding
- {apiGroups: [""], resources: [pods], verbs: [create, list]}
- {apiGroups: [apps], resources: [daemonsets], verbs: [create]}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [mesh-node-test], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $forPods }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: mesh-setup-pods}
subjects: {{ $subjects }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{ omit $metadata "namespace" | toJson }}
rules:
- {apiGroups: [rbac.authorization.k8s.io], resources: [clusterrolebindings], resourceNames: [mesh-setup], verbs: [delete]}
{{- if (include "mesh.installation" . | fromJson).caNamespaces }}
# The CA for the gateways. A Role would fail the hook if their namespace does not exist yet.
- {apiGroups: [""], resources: [configmaps], resourceNames: [mesh-installation], verbs: [create, patch]}
{{- end }}
{{- include "mesh.setupClusterRules" . }}
# The check before an upgrade lists the pods with an old sidecar or guard.
- {apiGroups: [""], resources: [pods], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{ omit $metadata "namespace" | toJson }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: mesh-setup}
subjects: {{ $subjects }}
{{- if (.Values.networkPolicy).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{ toJson $metadata }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: mesh}
    matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [setup, uninstall]}]
  policyTypes: [Ingress, Egress]
  egress:
  - ports: [{port: 443, protocol: TCP}, {port: 6443, protocol: TCP}]
  {{- range .Values.networkPolicy.extraEgress }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
---
{{- /*
kubectl applies hooks like all other objects, so it would run mesh-uninstall beside a working mesh. Only then do the Jobs
find this ConfigMap: Helm and Argo CD create it after they have run, and delete it even if the sync fails.
*/}}
{{- $brief := dict "helm.sh/hook-weight" "2" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" }}
apiVersion: v1
kind: ConfigMap
metadata: {{ merge (dict "name" "mesh-without-hooks" "annotations" $brief) $metadata | toJson }}
---
{{ include "mesh.hookJob" (dict "root" . "metadata" $metadata) }}
      containers:
      - {{ include "mesh.setupContainer" (dict "root" . "settings" $settings) | indent 8 | trim }}
