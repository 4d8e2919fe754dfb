"""The module and summary of every command, so that `mesh -h` can list the commands without importing them."""

from typing import NamedTuple


class Listed(NamedTuple):
    """A command that is imported when it is used."""

    module: str
    attribute: str
    summary: str


SECTIONS: dict[str, dict[str, Listed]] = {
    "Start here": {
        "init": Listed("agent.cli.setup.init", "init", "Start a secure cluster on this host"),
        "join": Listed("agent.cli.setup.join", "join", "Add this host to a cluster"),
        "service": Listed("agent.cli.setup.service", "service", "Add a service of this host to the mesh, or remove it"),
        "compose": Listed("agent.cli.setup.compose", "compose", "Add a Docker Compose project to the mesh"),
        "expose": Listed("agent.cli.setup.sites.expose", "expose", "Publish a service over HTTPS"),
        "status": Listed("agent.cli.setup.status", "status", "Show the cluster and this host"),
        "check": Listed("agent.cli.diagnosis.check", "check", "Diagnose problems and suggest fixes"),
    },
    "Mesh": {
        "analyze": Listed(
            "agent.cli.service_mesh.resources", "analyze", "Find traffic rules and policies that have no effect"
        ),
        "apply": Listed("agent.cli.service_mesh.resources", "apply", "Apply resources, config entries and services"),
        "canary": Listed(
            "agent.cli.service_mesh.canary", "canary", "Shift traffic to a new version, with automatic rollback"
        ),
        "config": Listed("agent.cli.service_mesh.config_entries", "config", "Read and write config entries"),
        "connect": Listed("agent.cli.service_mesh.connect", "connect", "Run Envoy, configure the CA, expose services"),
        "create": Listed("agent.cli.service_mesh.secrets", "create", "Store a certificate and its key as a Secret"),
        "defaults": Listed("agent.cli.service_mesh.defaults", "defaults", "Show or update the cluster's defaults"),
        "delete": Listed("agent.cli.service_mesh.resources", "delete", "Delete resources"),
        "diff": Listed("agent.cli.service_mesh.resources", "diff", "Show what `apply` would change"),
        "explain": Listed(
            "agent.cli.service_mesh.resources", "explain", "Explain how a request is routed and authorized"
        ),
        "forward": Listed(
            "agent.cli.forwarding.commands", "forward", "Reach a service from a laptop, without an agent"
        ),
        "run": Listed("agent.cli.forwarding.commands", "run", "Run a command, such as a CI job, that calls services"),
        "gateway": Listed("agent.cli.service_mesh.gateway", "gateway", "Start or stop a gateway on this host"),
        "get": Listed("agent.cli.service_mesh.resources", "get", "List applied resources"),
        "intention": Listed("agent.cli.service_mesh.intention", "intention", "Allow or deny calls between services"),
        "connections": Listed(
            "agent.cli.diagnosis.connections", "connections", "List or close connections on an old protocol or route"
        ),
        "egress": Listed("agent.cli.service_mesh.egress", "egress", "List the external hosts that services use"),
        "peering": Listed("agent.cli.service_mesh.peering", "peering", "Manage peerings with other clusters"),
        "proxy-config": Listed(
            "agent.cli.service_mesh.proxy_config", "proxy_config", "Show the configuration of the local proxies"
        ),
        "proxy-status": Listed(
            "agent.cli.diagnosis.proxy_status", "proxy_status", "List all proxies and the age of their configuration"
        ),
        "redirect-traffic": Listed(
            "agent.cli.local.redirect_traffic",
            "redirect_traffic",
            "Redirect a service's traffic to its sidecar (transparent proxy)",
        ),
        "tap": Listed("agent.cli.observability.tap", "tap", "Stream the requests that pass through sidecars"),
        "traffic": Listed(
            "agent.cli.observability.traffic", "traffic", "Show request rates, success rates and latency"
        ),
        "workloads": Listed("agent.cli.setup.workloads", "workloads", "Let containers and units join the mesh"),
        "workers": Listed("agent.cli.local.workers", "workers", "List or replace the proxy worker processes"),
    },
    "Operate": {
        "acl": Listed("agent.cli.acl.commands", "acl", "Manage ACL tokens, policies and roles"),
        "context": Listed("agent.cli.local.context", "context", "Store a remote agent's address, CA and token"),
        "keygen": Listed("agent.cli.security.keygen", "keygen", "Generate a gossip encryption key"),
        "keyring": Listed("agent.cli.security.keyring", "keyring", "Manage gossip encryption keys"),
        "login": Listed("agent.cli.acl.login", "login", "Log in with an auth method to get an ACL token"),
        "logout": Listed("agent.cli.acl.login", "logout", "Destroy an ACL token created by `login`"),
        "metrics": Listed("agent.cli.observability.metrics", "metrics", "Turn Prometheus metrics on or off"),
        "migrate": Listed("agent.cli.migrate.group", "migrate", "Move to Mesh from Consul, AWS App Mesh or Linkerd"),
        "operator": Listed("agent.cli.operations.operator", "operator", "Manage Raft peers and autopilot"),
        "replication": Listed(
            "agent.cli.operations.replication", "replication", "Replicate config entries from the primary datacenter"
        ),
        "secure": Listed("agent.cli.security.secure", "secure", "Require agent certificates and turn on ACLs"),
        "upgrade": Listed("agent.cli.operations.upgrade", "upgrade", "List what an upgrade would change"),
        "snapshot": Listed("agent.cli.operations.snapshot", "snapshot", "Back up and restore the cluster's state"),
        "admission": Listed("agent.cli.security.admission", "admission", "Show or change which hosts may join"),
        "join-token": Listed("agent.cli.security.agent_tls", "join_token", "Manage the tokens that admit new hosts"),
        "user": Listed("agent.cli.users.commands", "user", "Let a person or a CI job call services"),
        "tls": Listed("agent.cli.security.tls", "tls", "Manage TLS between agents"),
    },
    "This agent": {
        "debug": Listed(
            "agent.cli.diagnosis.debug", "debug", "Capture an agent's state, metrics and logs in an archive"
        ),
        "info": Listed("agent.cli.operations.cluster", "info", "Show an agent's internal state"),
        "leave": Listed("agent.cli.operations.cluster", "leave", "Leave the cluster gracefully and stop the agent"),
        "maint": Listed("agent.cli.local.maint", "maint", "Put a node or a service into maintenance mode"),
        "monitor": Listed("agent.cli.local.monitor", "monitor", "Stream an agent's logs"),
        "reload": Listed("agent.cli.operations.cluster", "reload", "Reload an agent's configuration"),
        "services": Listed("agent.cli.local.services", "services", "Register and deregister services on this host"),
        "ui": Listed("agent.cli.local.ui", "ui", "Print a link that signs in to the web UI"),
    },
    "Cluster": {
        "catalog": Listed("agent.cli.operations.catalog", "catalog", "List datacenters, nodes and services"),
        "event": Listed("agent.cli.operations.event", "event", "Fire a user event"),
        "exec": Listed("agent.cli.operations.remote_exec", "remote_exec", "Run a command on every node that allows it"),
        "force-leave": Listed(
            "agent.cli.operations.cluster", "force_leave", "Force a failed member to leave the cluster"
        ),
        "members": Listed("agent.cli.operations.cluster", "members", "List the members of the cluster"),
        "rtt": Listed("agent.cli.operations.rtt", "rtt", "Estimate the round-trip time between two nodes"),
    },
    "Data and coordination": {
        "kv": Listed("agent.cli.coordination.kv", "kv", "Read and write the key-value store"),
        "lock": Listed("agent.cli.coordination.lock", "lock", "Run a command while holding a distributed lock"),
        "watch": Listed("agent.cli.coordination.watch", "watch", "Watch for changes and run a command for each"),
    },
    "Run": {
        "agent": Listed("agent.cli.local.run_agent", "agent", "Run a server or client agent"),
        "demo": Listed("agent.cli.demo.command", "demo", "Run a local demo cluster with five agents and two services"),
        "help": Listed("agent.cli.help", "help_", "Show all commands, a command's help, or the API's flags"),
        "k8s": Listed("agent.cli.kubernetes.group", "k8s", "Run Mesh's components in Kubernetes, or inject sidecars"),
        "simulate": Listed("agent.cli.demo.simulate", "simulate", "Simulate a cluster of a given size"),
        "validate": Listed("agent.cli.local.validate", "validate", "Validate agent configuration files"),
        "version": Listed("agent.cli.version", "version", "Print the version"),
    },
}
# The commands that `mesh -h` lists. `mesh help -all` adds the others.
COMMON = frozenset(
    (
        *SECTIONS["Start here"],
        *("apply", "canary", "config", "delete", "diff", "explain", "gateway", "get", "intention", "tap", "traffic"),
        *("forward", "run", "login", "acl", "join-token", "operator", "snapshot", "user"),
        *("leave", "workloads", "ui", "catalog", "members", "kv", "agent", "demo", "version"),
    )
)
# Earlier names. They keep their flags and output, but are not in the help or in completions.
HIDDEN = {
    "edges": Listed("agent.cli.observability.stat", "edges", "Show traffic metrics between pairs of services"),
    "stat": Listed("agent.cli.observability.stat", "stat", "Show request rate, success rate and latency per service"),
    "top": Listed("agent.cli.observability.top", "top", "Show live traffic metrics"),
}
COMMANDS = {name: listed for section in (*SECTIONS.values(), HIDDEN) for name, listed in section.items()}

# Consul commands that Mesh does not have, with the explanation to print
NOT_HERE = {
    "resource": "Consul's v2 resource API is not implemented",
    "troubleshoot": "use `mesh check`, `mesh proxy-config` and `mesh tap` instead",
}
