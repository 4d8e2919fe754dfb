global:
  # Secrets for pulling the image, as in [{name: registry}]. Each namespace with sidecars or gateways needs a copy.
  imagePullSecrets: []
  # Labels for all of the chart's objects and pods, and for the pods of gateways.
  commonLabels: {}

image:
  repository: localhost/mesh
  tag: dev
  pullPolicy: IfNotPresent

# gke adds the quota for critical pods, and openshift follows its SecurityContextConstraints. The profiles set it.
# generic allows the default node.cniBinDir on GKE or k3s, such as with another network plugin.
platform: ""
# Before the installation, test each node that `node` selects, with a temporary pod.
testNodes: true
# The datacenter of all agents. With outside servers, it must be theirs.
datacenter: dc1
# Separates Kubernetes clusters that share servers.
clusterName: kubernetes
# The data planes to install: node (a privileged DaemonSet), sidecar (an injection webhook), or both.
modes: [node, sidecar]
logLevel: info
# An upgrade from the previous release stops if it would change calls, and lists the changes in the log of its hook and in
# the ConfigMap mesh-upgrade-check. To accept them, set this to the version that you upgrade to.
acceptUpgrade: ""
# Pods accept mTLS at ports that no Service lists.
allPorts: true
# Applications see their caller's IP. Otherwise they see their own, which breaks Redis Sentinel and similar systems.
preserveSourceIP: true
# Open the ports of admission webhooks, conversion webhooks and aggregated APIs to callers outside the mesh.
openApiServerPorts: true
# The CIDRs from which those ports can be reached. By default any, because the API server's address depends on the network.
apiServerSources: []
# Add the ClusterRoles mesh-view and mesh-edit to Kubernetes' view, edit and admin, and so to everybody who has those.
aggregateTeamRoles: false
# Callers outside the cluster reach pods at the ports 61000 to 64999 of their nodes. Set it if VMs cannot reach pod IPs,
# as with an overlay network. It needs `node` in `modes`.
nodePorts: false

# Istio's mesh-wide settings, which become the ConfigMap mesh-config. Leave this empty if you manage that yourself.
# For Istio's standard metrics: {defaultProviders: {metrics: [prometheus]}}.
meshConfig: {}

metrics:
  # The port on which servers, controllers, node agents, gateways and sidecars serve Prometheus at /metrics. 0 serves none.
  port: 0
  # Serve the agents' metrics without an ACL token. Otherwise a scrape needs one with agent:read.
  anonymous: false
  # Add the prometheus.io annotations to the chart's pods and to gateways.
  annotations: false
  # A PodMonitor for the Prometheus Operator, which covers all of them.
  podMonitor:
    enabled: false
    # The labels by which your Prometheus selects PodMonitors.
    labels: {}
    interval: 15s
    # A Secret in Mesh's namespace whose key `token` has the ACL token.
    tokenSecret: ""

# NetworkPolicies that limit the pods in Mesh's namespace to the ports that they need.
networkPolicy:
  enabled: false
  # The peers that may reach metrics.port, as in a rule's `from`. By default all may.
  metricsFrom: []
  # More rules, such as for a tracing collector, a mesh gateway, or an API server on a port other than 443 and 6443.
  extraIngress: []
  extraEgress: []

server:
  # 0 uses outside servers, which need `joinToken` and `aclToken`, or `existingSecret`.
  replicas: 3
  # A stable address for VMs. Those that join through it need no other port of the servers, and no route to their pods.
  expose:
    # NodePort or LoadBalancer. By default there is none, or NodePort with `nodePorts`.
    type: ""
    nodePort: 30830
    # The host:port in join tokens, such as a load balancer's with port 8300. By default, the servers' nodes at nodePort.
    address: ""
    annotations: {}
    loadBalancerSourceRanges: []
  # The decision for a call that no intention matches: deny or allow. AuthorizationPolicies restrict it further.
  defaultPolicy: deny
  # Each server's volume, for its state and its hourly backups. Kubernetes rejects an upgrade that changes these two.
  storage: 1Gi
  storageClass: ""
  # More agent configuration, as in a JSON configuration file.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  # The remaining keys have the same meaning for the controller, node agents and gateways.
  # `env` has more environment variables, as in a container: each with a `value`, or a `valueFrom` such as a Secret.
  env: []
  podLabels: {}
  podAnnotations: {}
  # Added to kubernetes.io/os: linux.
  nodeSelector: {}
  tolerations: []
  # Without a podAntiAffinity of your own, the pods prefer different nodes.
  affinity: {}
  # By default the pods prefer different zones. A constraint without a labelSelector selects the component's pods.
  topologySpreadConstraints: []
  priorityClassName: system-cluster-critical
  # Changes to the probes' timing, such as {failureThreshold: 12}. The liveness probe also takes {enabled: false}.
  startupProbe: {}
  readinessProbe: {}
  livenessProbe: {}

# The tokens for outside servers, which `mesh join-token create -kubernetes NAME` prints. Pods then need only port 8300.
joinToken: ""
aclToken: ""
# Instead, the gossip addresses of outside servers that can reach pod IPs and admit clients by the gossip key.
join: []
# A Secret with `acl-token` and `gossip-key`, or for outside servers without `join`, with `acl-token` and `join-token`.
# By default it is generated in the cluster.
existingSecret: ""

controller:
  replicas: 2
  # The port of its pods, which the API server must reach. The default is 9443.
  port: 0
  # The APIs whose custom resources Mesh follows. Remove one that another controller in this cluster should keep.
  apis: [gateway-api, istio, consul]
  # Make `kubectl apply` reject an invalid resource of these APIs.
  rejectInvalid: true
  # A Secret with `tls.crt` and `tls.key` for mesh-controller.NAMESPACE.svc, and their CA as PEM, unless the Secret has
  # `ca.crt`. By default they are generated in the cluster.
  existingTlsSecret: ""
  ca: ""
  # With cert-manager.io/inject-ca-from, cert-manager sets the webhooks' CA bundle instead of the controller.
  webhookAnnotations: {}
  # The namespaces in which the controller may read Secrets and deploy Gateways, besides its own, that of Istio's gateways
  # and those with the RoleBinding mesh-gateways. They must exist. ["*"] allows all.
  secretNamespaces: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  # The resources of the pod's other containers, and of the hooks and the test of nodes.
  agentResources:
    requests: {cpu: 20m, memory: 96Mi}
  env: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: system-cluster-critical
  startupProbe: {}
  readinessProbe: {}
  livenessProbe: {}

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
  # false leaves the network configuration alone. It needs `guard: true`, and a new pod waits up to 5 s longer.
  cniPlugin: true
  # The pods' SELinux type. Nodes that enforce container-selinux need the unconfined spc_t, or the agent cannot use its sockets.
  seLinuxType: ""
  # Kubelet's podLogsDir.
  podLogsDir: /var/log/pods
  # Namespaces whose pods never join the mesh, and start while Mesh is down. Mesh's own and kube-system always do.
  exemptNamespaces: []
  # Give new pods an init container that waits until their traffic is redirected, and let pods outside the mesh start while
  # the node agent is down.
  guard: true
  # Remove the startup taint from a node once its agent is ready. It lets the controller patch nodes.
  removeStartupTaint: false
  # The key of that taint, by default mesh/not-ready.
  # The cluster autoscaler needs the prefix startup-taint.cluster-autoscaler.kubernetes.io/.
  startupTaint: ""
  resources:
    requests: {cpu: 100m, memory: 192Mi}
  cniResources:
    requests: {cpu: 20m, memory: 48Mi}
  env: []
  podLabels: {}
  podAnnotations: {}
  # Pods on a node that these three exclude cannot join the mesh. Without tolerations, every taint is tolerated.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: system-node-critical
  startupProbe: {}
  readinessProbe: {}
  livenessProbe: {}

gateways:
  # The GatewayClass, which is created if the Gateway API's CRDs are installed, unless it exists. "" creates none.
  className: mesh
  # The type of each gateway's Service: LoadBalancer, NodePort or ClusterIP.
  serviceType: LoadBalancer
  # The number of each gateway's pods. 0 starts one, and leaves the number to `kubectl scale` or an autoscaler.
  replicas: 0
  # How long a deleted pod keeps serving. A rollout waits half as long after each new pod.
  # The default is 70 s with LoadBalancer, and otherwise 5 s.
  stopDelaySeconds: 0
  # A PodDisruptionBudget for each gateway. Add minAvailable or maxUnavailable. The default is maxUnavailable: 1.
  podDisruptionBudget:
    enabled: false
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  env: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  startupProbe: {}
  readinessProbe: {}
  livenessProbe: {}

# Ingress resources. A class gets its gateway, with the settings of `gateways`, when the first Ingress names it.
ingress:
  enabled: true
  # The IngressClass. "" creates none.
  className: mesh
  # Make it the cluster's default class.
  default: false
  # Other classes whose Ingresses its gateway serves too, such as nginx.
  adoptClasses: []
  # The keys of ingress-nginx's ConfigMap that your policies replace, such as global-auth-url. Any other key that
  # restricts access disables the adopted Ingresses.
  replacedSettings: []
  # The TLS Secret for hosts without their own, as NAME in this release's namespace or as NAMESPACE/NAME.
  defaultCertificate: ""
  # The annotations of the gateway's Service, such as those for a cloud's load balancer.
  serviceAnnotations: {}
  # The URLs that Ingresses of all namespaces may use as their auth-url.
  sharedAuthUrls: []

# A gateway for Istio's Gateway resources that select `istio: ingressgateway`. The namespace istio-system must exist.
# Its pods have the settings of `gateways`.
istioIngressGateway:
  enabled: false
  # As in Istio, Gateways of any namespace may select it, and so use its ports and the Secrets of istio-system.
  allNamespaces: true
  # The settings of its Service for a load balancer. The policy Local keeps the clients' addresses.
  annotations: {}
  externalTrafficPolicy: ""
  # In addition to gateways.podAnnotations, for example proxy.istio.io/config with a gatewayTopology.
  podAnnotations: {}
  ports:
  - {name: http, port: 80}
  - {name: https, port: 443}

# Likewise for `istio: egressgateway`. Its Service has the type ClusterIP.
istioEgressGateway:
  enabled: false
  allNamespaces: true
  ports:
  - {name: http2, port: 80}
  - {name: https, port: 443}

# A mesh gateway, through which other clusters reach this one at a single address. Its pods take the other settings of
# `gateways`.
meshGateway:
  enabled: false
  replicas: 2
  # The type of its Service: LoadBalancer, NodePort or ClusterIP. The annotations are for the load balancer.
  serviceType: LoadBalancer
  annotations: {}
  # The host name or IP address that other clusters connect to. By default, that of the load balancer or of each node.
  address: ""
  # The port that they connect to. 0 is 8443, or any free node port.
  port: 0

injection:
  # The meshes whose injection labels and annotations also select pods for Mesh: istio, consul. List one only after its
  # own injector has been removed from the cluster.
  followLabelsOf: []
  # false: sidecars get no init container with NET_ADMIN, and applications call declared upstreams on loopback.
  transparentProxy: true
  # More environment variables for each new sidecar. A Secret is read from the pod's namespace, and is optional by default.
  env: []
  # The resources and the probes of each sidecar. Where a namespace needs limits that are not set here, Mesh chooses them.
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  startupProbe: {}
  readinessProbe: {}
  livenessProbe: {}
