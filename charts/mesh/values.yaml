image:
  repository: localhost/mesh
  tag: dev
  pullPolicy: IfNotPresent

# The datacenter of all agents. With outside servers, it must be theirs.
datacenter: dc1
# Separates Kubernetes clusters that share servers.
clusterName: kubernetes
# The data planes to install: node (a privileged DaemonSet), sidecar (an injection webhook), or both.
modes: [node, sidecar]
logLevel: info

metrics:
  # The port on which servers, node agents and controllers serve Prometheus at /metrics. 0 serves none.
  port: 0
  # Serve the agents' metrics without an ACL token. Otherwise a scrape needs one with agent:read.
  anonymous: false

server:
  # 0 uses outside servers, which need `join` and `existingSecret`.
  replicas: 3
  # The decision for a call that no intention matches: deny or allow. AuthorizationPolicies restrict it further.
  defaultPolicy: deny
  # Each server's volume. Kubernetes rejects an upgrade that changes these two.
  storage: 1Gi
  storageClass: ""
  # More agent configuration, as in a JSON configuration file.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# The gossip addresses of outside servers.
join: []
# A Secret with the keys `gossip-key` and `acl-token`. By default the chart generates it.
existingSecret: ""

controller:
  replicas: 2
  # The APIs whose custom resources Mesh follows. Remove one that another controller in this cluster should keep.
  apis: [gateway-api, istio, consul]
  # A Secret with `tls.crt` and `tls.key` for mesh-controller.NAMESPACE.svc, and their CA as PEM. By default the chart
  # generates them.
  existingTlsSecret: ""
  ca: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}

sync:
  # Register the endpoints that are outside the mesh, so that VMs can find them and gateways can call them.
  toMesh: true
  # Create a Service for each service on VMs.
  toKubernetes: true
  excludeNamespaces: [kube-system, kube-public, kube-node-lease]

node:
  cniBinDir: /opt/cni/bin
  cniConfDir: /etc/cni/net.d
  # The processes that carry the traffic of a node's pods. Each can use one core.
  workers: 1
  # How long a replaced node agent keeps its open connections.
  drainSeconds: 60
  # More agent configuration, as in a JSON configuration file.
  config: {}
  # Add the plugin to a copy of the network configuration. Use it if the network plugin rewrites its own at each start.
  cniOwnConfig: false
  # Kubelet's podLogsDir.
  podLogsDir: /var/log/pods
  # Namespaces whose pods never join the mesh, and start while Mesh is down. Mesh's own and kube-system always do.
  exemptNamespaces: []
  # Remove the taint mesh/not-ready from a node once its agent is ready. It lets the controller patch nodes.
  removeStartupTaint: false
  resources:
    requests: {cpu: 100m, memory: 192Mi}

gateways:
  # The GatewayClass, which is created if the Gateway API's CRDs are installed. "" creates none.
  className: mesh
  # The type of each gateway's Service: LoadBalancer, NodePort or ClusterIP.
  serviceType: LoadBalancer
  resources:
    requests: {cpu: 50m, memory: 128Mi}

# A gateway for Istio's Gateway resources that select `istio: ingressgateway`. The namespace istio-system must exist.
istioIngressGateway:
  enabled: false
  # As in Istio, Gateways of any namespace may select it, and so use its ports and the Secrets of istio-system.
  allNamespaces: true
  ports:
  - {name: http, port: 80}
  - {name: https, port: 443}

injection:
  # The meshes whose injection labels and annotations also select pods for Mesh: istio, consul. List one only after its
  # own injector has been removed from the cluster.
  followLabelsOf: []
  # false: sidecars get no init container with NET_ADMIN, and applications call declared upstreams on loopback.
  transparentProxy: true
  # The resources of each sidecar.
  resources:
    requests: {cpu: 50m, memory: 128Mi}
