# Mesh-wide settings: where the proxies send their spans.
extensionProviders:
  - name: jaeger
    opentelemetry: {service: jaeger.demo.svc.cluster.local, port: 4317}
