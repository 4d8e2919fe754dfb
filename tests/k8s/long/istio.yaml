# Resources that expect an installation by istioctl, for test_upgrade.py.
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {port: {number: 80, name: http, protocol: HTTP}, hosts: [istio-ingressgateway.istio-system]}
  - {port: {number: 8080, name: http-target, protocol: HTTP}, hosts: [istio-ingressgateway.istio-system.svc]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: shop}
spec:
  hosts: ["*"]
  gateways: [shop]
  http: [{route: [{destination: {host: api, port: {number: 80}}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: api}
spec:
  selector: {matchLabels: {app: api}}
  action: DENY
  rules:
  - from: [{source: {principals: [cluster.local/ns/istio-system/sa/istio-ingressgateway-service-account]}}]
    to: [{operation: {paths: [/denied]}}]
  - from: [{source: {notPrincipals: [cluster.local/ns/istio-system/sa/istio-ingressgateway-service-account]}}]
    to: [{operation: {paths: [/reserved]}}]
---
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: batch}
spec:
  workloadSelector: {labels: {app: batch}}
  outboundTrafficPolicy: {mode: REGISTRY_ONLY}
