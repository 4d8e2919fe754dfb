apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: api}
spec:
  hosts: [shop-api]
  http:
    - match:
        - headers:
            x-fault: { exact: abort }
      fault:
        abort: { httpStatus: 503, percentage: { value: 50 } }
      route:
        - destination: { host: shop-api }
    - route:
        - destination: { host: shop-api }
