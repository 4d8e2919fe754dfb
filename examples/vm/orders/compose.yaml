# Only `runtime` and the labels are specific to Mesh.
name: orders

x-podinfo: &podinfo
  image: stefanprodan/podinfo:6.9.2
  runtime: mesh
  restart: unless-stopped
  environment: {OTEL_EXPORTER_OTLP_ENDPOINT: "http://jaeger:4317"}

services:
  client:
    <<: *podinfo
    command: [sh, -c, "while sleep 0.3; do curl -so /dev/null -m 10 -d order checkout:9898/echo; done"]
    init: true
    labels: {mesh.service: client}

  checkout:
    <<: *podinfo
    command: ./podinfo --otel-service-name=checkout --backend-url=http://orders:9898/echo
    labels: {mesh.service: checkout, mesh.port: "9898"}

  orders-v1:
    <<: *podinfo
    command: ./podinfo --otel-service-name=orders --backend-url=http://inventory:9898/echo --ui-message=orders-v1
    labels: {mesh.service: orders, mesh.port: "9898", mesh.meta.version: v1}

  orders-v2:
    <<: *podinfo
    command: ./podinfo --otel-service-name=orders --backend-url=http://inventory:9898/echo --ui-message=orders-v2
    labels: {mesh.service: orders, mesh.port: "9898", mesh.meta.version: v2}

  inventory:
    <<: *podinfo
    command: ./podinfo --otel-service-name=inventory --random-delay-min=1 --random-delay-max=2 --random-delay=${SLOW:-false}
    labels: {mesh.service: inventory, mesh.port: "9898"}

  jaeger:
    image: jaegertracing/all-in-one:1.75.0
    runtime: mesh
    restart: unless-stopped
    environment: {MEMORY_MAX_TRACES: "5000"}
    ports: ["127.0.0.1:16686:16686"]
    labels: {mesh.service: jaeger, mesh.port: "4317", mesh.open-ports: "16686"}
