# The proxies trace a tenth of the requests. Each platform's settings.yaml defines the provider.
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: tracing}
spec:
  tracing:
    - providers: [{name: jaeger}]
      randomSamplingPercentage: 10
