{{- /* Values files and `--reuse-values` may have these keys. A value that matches the chart's behaviour is accepted. */}}
{{- $problems := list }}
{{- if not (has (.Values.defaultsVersion | default "") (list "" "0.8")) }}
  {{- $problems = printf "defaultsVersion=%s is no longer supported, because all installations have the same defaults: remove it from your values, or pass --set defaultsVersion=" .Values.defaultsVersion | append $problems }}
{{- end }}
{{- $always := dict
  "accountIdentity" (list .Values.accountIdentity "a pod's identity is always its service account")
  "canaryIntentions" (list .Values.canaryIntentions "Flagger's Services always inherit intentions")
  "controller.bindAddresses" (list .Values.controller.bindAddresses "a sidecar's token is always limited to its pod's addresses")
  "istioConventions" (list .Values.istioConventions "Istio's conventions always apply")
  "serviceRouting" (list .Values.serviceRouting "calls always follow zones and the settings of Services") }}
{{- range $name, $given := $always }}
  {{- if not (include "mesh.isOn" (first $given)) }}
    {{- $problems = printf "%s=false is no longer supported, because %s: remove it from your values, or pass --set %s=true" $name (last $given) $name | append $problems }}
  {{- end }}
{{- end }}
{{- with $problems }}
  {{- fail (printf "%s. The changelog lists what changes, under \"Data of 0.9.0\"" (join "; " .)) }}
{{- end }}
