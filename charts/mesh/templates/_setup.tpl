{{/* The state that `mesh k8s setup` creates in the cluster and the controller maintains, as JSON. */}}
{{- define "mesh.installation" -}}
{{- $isCaGiven := include "mesh.givenCa" . | ne "" -}}
{{ dict
  "generatesKeys" (and (not .Values.existingSecret) (gt (int .Values.server.replicas) 0))
  "generatesCertificate" (not .Values.controller.existingTlsSecret)
  "tlsSecret" (ternary "" (include "mesh.tlsSecret" .) $isCaGiven)
  "caNamespaces" (ternary (list "istio-system") list (and (include "mesh.istioGateways" . | ne "{}") (not $isCaGiven)))
  | toJson }}
{{- end }}

{{/* The container that runs `mesh k8s setup`. It takes the `root`, and for the hook its `settings`. */}}
{{- define "mesh.setupContainer" -}}
{{- $ := .root -}}
name: setup
{{ include "mesh.container" $ }}
resources: {{ include "mesh.agentResources" $ }}
args:
- k8s
- setup
- -namespace={{ $.Release.Namespace }}
- {{ print "-settings=" (include "mesh.installation" $) | quote }}
{{- with .settings }}
- {{ toJson . | print "-hook=" | quote }}
{{- end }}
env:
- {name: MESH_ACCEPT_UPGRADE, value: {{ $.Values.acceptUpgrade | default "" | quote }}}
{{- if .settings }}
- {name: CONSUL_HTTP_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "mesh.secret" $ }}, key: acl-token, optional: true}}}
{{- end }}
{{- end }}

{{/* The chart's major and minor version. */}}
{{- define "mesh.minorRelease" -}}
{{ regexFind "^[0-9]+[.][0-9]+" .Chart.AppVersion }}
{{- end }}

{{/*
The variable by which a pod depends on the check before an upgrade: see agent/kubernetes/upgrade/check.py.
It takes the `root`, and whether the pod may start without the check: `isOptional`.
*/}}
{{- define "mesh.checkedVariable" -}}
{name: MESH_ACCEPT_UPGRADE, valueFrom: {configMapKeyRef: {name: mesh-installation, key: checked-upgrade-{{ include "mesh.minorRelease" .root }}, optional: {{ .isOptional }}}}}
{{- end }}

{{/* Its permissions in Mesh's namespace, besides those for ConfigMaps and the Lease. */}}
{{- define "mesh.setupRules" -}}
{{- $settings := include "mesh.installation" . | fromJson -}}
{{- if $settings.generatesKeys }}
- {apiGroups: [""], resources: [secrets], resourceNames: [mesh], verbs: [get, patch]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
{{- end }}
{{- with $settings.tlsSecret }}
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get, list, watch{{ if $settings.generatesCertificate }}, patch{{ end }}]}
{{- end }}
{{- if or $settings.generatesKeys $settings.generatesCertificate }}
- {apiGroups: [""], resources: [secrets], verbs: [create]}
{{- end }}
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [mesh-server], verbs: [get]}
{{- end }}

{{/* Its permissions in the cluster. */}}
{{- define "mesh.setupClusterRules" -}}
{{- if not (include "mesh.givenCa" .) }}
- {apiGroups: [admissionregistration.k8s.io], resources: [mutatingwebhookconfigurations], resourceNames: [mesh-injector], verbs: [get, list, watch, patch]}
- {apiGroups: [admissionregistration.k8s.io], resources: [validatingwebhookconfigurations], resourceNames: [mesh-validator], verbs: [get, list, watch, patch]}
{{- end }}
{{- end }}

{{/* A hook's Job, up to its containers. It takes the `root` and the `metadata`, whose name is also its account's. */}}
{{- define "mesh.hookJob" -}}
{{- $values := .root.Values.controller -}}
{{- $annotations := merge (dict "helm.sh/hook-weight" "1") .metadata.annotations (dict "helm.sh/hook-output-log-policy" "hook-failed") -}}
apiVersion: batch/v1
kind: Job
metadata: {{ merge (dict "annotations" $annotations) .metadata | toJson }}
spec:
  backoffLimit: 0
  {{- /* kubectl cannot change a Job, so one that fails or never starts, as with a wrong image, would fail every later apply. */}}
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 120
  template:
    metadata:
      labels: {{ merge (deepCopy .metadata.labels) ($values.podLabels | default dict) | toJson }}
      annotations: {{ $values.podAnnotations | default dict | toJson }}
    spec:
      serviceAccountName: {{ .metadata.name }}
      restartPolicy: Never
      enableServiceLinks: false
      {{- include "mesh.placement" (dict "root" .root "values" $values "tolerations" (list (dict "key" (include "mesh.startupTaint" .root) "operator" "Exists"))) | nindent 6 }}
      {{- with ($values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
{{- end }}
