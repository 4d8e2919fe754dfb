# Nothing in this file is specific to Mesh. A pod's service account is its identity.
apiVersion: v1
kind: ServiceAccount
metadata: {name: client}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      serviceAccountName: client
      containers:
      - name: app
        image: stefanprodan/podinfo:6.9.2
        command: [sh, -c, "trap exit TERM; while sleep 0.3; do curl -so /dev/null -m 10 -d order checkout:9898/echo; done"]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: checkout}
---
apiVersion: v1
kind: Service
metadata: {name: checkout}
spec:
  selector: {app: checkout}
  ports: [{name: http, port: 9898}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout}
spec:
  selector: {matchLabels: {app: checkout}}
  template:
    metadata: {labels: {app: checkout}}
    spec:
      serviceAccountName: checkout
      containers:
      - name: app
        image: stefanprodan/podinfo:6.9.2
        command: [./podinfo, --otel-service-name=checkout, "--backend-url=http://orders:9898/echo"]
        env: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://jaeger:4317"}]
        readinessProbe: {tcpSocket: {port: 9898}, periodSeconds: 2}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: orders}
---
apiVersion: v1
kind: Service
metadata: {name: orders}
spec:
  selector: {app: orders}
  ports: [{name: http, port: 9898}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders-v1}
spec:
  selector: {matchLabels: {app: orders, version: v1}}
  template:
    metadata: {labels: {app: orders, version: v1}}
    spec:
      serviceAccountName: orders
      containers:
      - name: app
        image: stefanprodan/podinfo:6.9.2
        command: [./podinfo, --otel-service-name=orders, "--backend-url=http://inventory:9898/echo", --ui-message=orders-v1]
        env: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://jaeger:4317"}]
        readinessProbe: {tcpSocket: {port: 9898}, periodSeconds: 2}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders-v2}
spec:
  selector: {matchLabels: {app: orders, version: v2}}
  template:
    metadata: {labels: {app: orders, version: v2}}
    spec:
      serviceAccountName: orders
      containers:
      - name: app
        image: stefanprodan/podinfo:6.9.2
        command: [./podinfo, --otel-service-name=orders, "--backend-url=http://inventory:9898/echo", --ui-message=orders-v2]
        env: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://jaeger:4317"}]
        readinessProbe: {tcpSocket: {port: 9898}, periodSeconds: 2}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: inventory}
---
apiVersion: v1
kind: Service
metadata: {name: inventory}
spec:
  selector: {app: inventory}
  ports: [{name: http, port: 9898}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: inventory}
spec:
  selector: {matchLabels: {app: inventory}}
  template:
    metadata: {labels: {app: inventory}}
    spec:
      serviceAccountName: inventory
      containers:
      - name: app
        image: stefanprodan/podinfo:6.9.2
        command: [./podinfo, --otel-service-name=inventory, --random-delay-min=1, --random-delay-max=2]
        env: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://jaeger:4317"}]
        readinessProbe: {tcpSocket: {port: 9898}, periodSeconds: 2}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: jaeger}
---
apiVersion: v1
kind: Service
metadata: {name: jaeger}
spec:
  selector: {app: jaeger}
  ports: [{name: grpc-otlp, port: 4317}, {name: http-query, port: 16686}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: jaeger}
spec:
  selector: {matchLabels: {app: jaeger}}
  template:
    metadata: {labels: {app: jaeger}}
    spec:
      serviceAccountName: jaeger
      containers:
      - name: app
        image: jaegertracing/all-in-one:1.75.0
        env: [{name: MEMORY_MAX_TRACES, value: "5000"}]
        readinessProbe: {tcpSocket: {port: 4317}, periodSeconds: 2}
