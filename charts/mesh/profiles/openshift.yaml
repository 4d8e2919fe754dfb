# OpenShift 4.17 or later. Not tested on OpenShift. Only the node agent needs more than the SCC restricted-v2.
platform: openshift
modes: [node]   # a pod with a transparent sidecar would need the SCC privileged
node:
  seLinuxType: spc_t   # container_t may not use the sockets that the privileged container creates
  cniPlugin: false   # the network operator owns Multus' configuration
  cniBinDir: /var/lib/cni/bin
  cniConfDir: /etc/kubernetes/cni/net.d
testNodes: false   # only the service account mesh-node may run privileged pods
networkPolicy:
  extraEgress:   # the port of OpenShift's DNS pods
  - ports: [{port: 5353, protocol: TCP}, {port: 5353, protocol: UDP}]
