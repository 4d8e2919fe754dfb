apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: catalog}
spec:
  hosts: [catalog, catalog.example]
  gateways: [mesh, shop]
  http:
    - match:
        - headers: {x-canary: {exact: "true"}}
      route:
        - destination: {host: catalog, subset: v2}
    - route:
        - destination: {host: catalog, subset: v1}
          weight: 90
        - destination: {host: catalog, subset: v2}
          weight: 10
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: catalog}
spec:
  host: catalog
  subsets:
    - {name: v1, labels: {version: v1}}
    - {name: v2, labels: {version: v2}}
