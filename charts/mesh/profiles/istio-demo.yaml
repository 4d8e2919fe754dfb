# The gateways of Istio's demo profile, with its port names. The namespace istio-system must exist.
# A running gateway fails calls for a few seconds while its ports change.
istioIngressGateway:
  enabled: true
  ports:
  - {name: http2, port: 80, targetPort: 8080}
  - {name: https, port: 443, targetPort: 8443}
  - {name: tcp, port: 31400}
  - {name: tls, port: 15443}
istioEgressGateway:
  enabled: true
