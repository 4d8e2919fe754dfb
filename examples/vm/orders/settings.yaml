# Mesh-wide settings: where the proxies send their spans.
extensionProviders:
  - name: jaeger
    opentelemetry: {service: jaeger, port: 4317}
