apiVersion: v2
name: mesh
description: A service mesh for Kubernetes and VMs
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.30.0-0"   # native sidecars, and the sleep action of preStop hooks
