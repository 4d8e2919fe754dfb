# A failed request to inventory is retried twice, within five seconds in all.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: inventory}
spec:
  hosts: [inventory]
  http:
    - route:
        - destination: {host: inventory}
      timeout: 5s
      retries: {attempts: 2, retryOn: 5xx}
