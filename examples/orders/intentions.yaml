# The calls that the application makes, and the spans that every service sends to Jaeger.
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: checkout}
spec:
  destination: {name: checkout}
  sources: [{name: client, action: allow}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: orders}
spec:
  destination: {name: orders}
  sources: [{name: checkout, action: allow}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: inventory}
spec:
  destination: {name: inventory}
  sources: [{name: orders, action: allow}, {name: client, action: deny}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: jaeger}
spec:
  destination: {name: jaeger}
  sources: [{name: "*", action: allow}]
