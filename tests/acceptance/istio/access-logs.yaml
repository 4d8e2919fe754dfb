apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: default}
spec:
  accessLogging:
    - providers: [{name: envoy}]
