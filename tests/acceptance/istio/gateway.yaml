apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
    - port: {name: http, number: 80, protocol: HTTP}
      hosts: [storefront.example, catalog.example, frontend.example]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: storefront}
spec:
  hosts: [storefront.example]
  gateways: [shop]
  http:
    - route:
        - destination: {host: storefront, port: {number: 5000}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: frontend}
spec:
  hosts: [frontend.example]
  gateways: [shop]
  http:
    - route:
        - destination: {host: frontend, port: {number: 8080}}
