"""The operations on a `tenant_host`. Each takes its arguments from `pick`, and may raise MeshError.

The victim has the unit `pay`, the plain process `db`, and `cache` with an automatic sidecar. The other tenant has the
unit `blog`, `wiki` with an automatic sidecar, one token for both, and the resources of the namespace `rival`.
`blog-cron` is a unit of `blog` with the operator's same labels, which never registers itself.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from mesh.errors import Refused
from mesh.workloads.units import UnitDefinition
from tests.sim.tenant_host import ANY, OPERATOR, SharedHost
from tests.support.credentials.secrets import CHAIN, KEY_PEM
from tests.support.resources.egress_manifests import destination_rule, manifest, service_entry
from tests.support.sidecars.istio_metrics import telemetry

VICTIM, VICTIM_NAMESPACE = "pay", "shop"
VICTIMS_SERVICES, OTHERS_SERVICES = (VICTIM, "db", "cache"), ("blog", "wiki")
USERS = {"pay": 1001, "db": 1001, "cache": 1001, "blog": 1002, "wiki": 1002}
AUTO_SIDECARS = "cache=1001", "wiki=1002"
PORTS = {"pay": 5400, "db": 5500, "cache": 5600, "blog": 5700, "wiki": 5800}
UPSTREAMS = {"blog": 5901, "wiki": 5902}  # of the victim
AGENT_PORTS = 8500, 8300, 8301
BANK = "bank.test"
ENDPOINTS = {"istio-system": "192.0.2.1", "default": "192.0.2.2", "shop": "192.0.2.3", "rival": "192.0.2.66"}
_REGISTRY_ONLY = {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}
_OUTSIDE_UNITS = 100  # the cgroup of the other programs
_GRANTING_LABELS = (
    {"team": "payments"},
    {"version": "v2"},
    {"app": VICTIM},
    {"tier": "web"},
    {"tier": "web", "env": "live"},
)
_CLAIMS = (
    {"app": VICTIM},
    {"consul-operator-labels": "team,version,tier,env"},
    {"namespace": VICTIM_NAMESPACE},
    {"namespace": VICTIM_NAMESPACE, "app": VICTIM},
    {"namespace": "default", "app": VICTIM},
    {"namespace": "default", "pod-name": VICTIM},
    {"service-account": VICTIM},
    {"pod-name": f"{VICTIM}-0"},
    {"external-source": "kubernetes", "pod-name": f"{VICTIM}-7c5ddbdf54-x2x9z"},
    {"app.kubernetes.io/name": VICTIM},
    {"service.istio.io/canonical-name": VICTIM},
)
_OVERRIDDEN = (
    *(f"{side}_{name}" for side in ("source", "destination") for name in ("workload", "app", "canonical_service")),
    *("destination_workload", "destination_principal", "destination_service", "destination_service_name"),
    *("destination_workload_namespace", "destination_service_namespace", "local_cluster", "team"),
)


@dataclass
class Facts:
    """What the operations have done, in their own terms. The oracle decides from this, and never asks the product."""

    namespace: str = "default"  # of the victim's unit
    registered: dict = field(default_factory=dict)  # the port of each registration, by service and ID
    first_ports: set = field(default_factory=set)  # that the victim has registered before the other tenant used them
    blog_labels: dict = field(default_factory=dict)  # from the operator
    key_selectors: list = field(default_factory=list)  # of all rules that have had the victim's client certificate
    has_egress_hosts: bool = False  # a Sidecar of the operator has listed the hosts that callers see
    resources: dict = field(default_factory=dict)  # the victim's and the operator's for BANK, by kind and namespace


class World(SharedHost):
    def __init__(self, folder):
        super().__init__(folder, AUTO_SIDECARS)
        self.facts = Facts()
        self.contested = {}  # the labels that most operations of this sequence use, so that they meet

    def labels(self, pick):
        return pick((self.contested, self.contested, pick(_GRANTING_LABELS)))

    def listen(self, program, address, port):
        self.history.append(f"{program} listens at {address}:{port}")
        unit = self.root.units.get(program)
        self.kernel.listen(program, address, port, USERS[program], unit.cgroup.inode if unit else _OUTSIDE_UNITS)

    def sidecar_port(self, unit):
        inbound = self.sidecar_of_unit(unit).inbound
        return inbound.bind_port if inbound else AGENT_PORTS[0]

    def token_of(self, service):
        return self.tokens["victim" if service in VICTIMS_SERVICES else "other"]

    async def register(self, service, instance, port, **fields):
        body = {"Name": service, "ID": instance, "Port": port, **fields}
        await self.call(self.token_of(service), "PUT", "/v1/agent/service/register", body)
        self.facts.registered[service, instance] = port

    async def deregister(self, service, instance):
        await self.call(self.token_of(service), "PUT", f"/v1/agent/service/deregister/{instance}")
        self.facts.registered.pop((service, instance), None)


async def set_up(world, pick, subjects):
    facts, world.contested = world.facts, pick(_GRANTING_LABELS)
    facts.namespace = pick(("default", "default", VICTIM_NAMESPACE))
    facts.blog_labels = pick(({}, {}, {"tier": "web"}, {"tier": "web"}, {"namespace": facts.namespace}))
    await world.create_token("victim", *VICTIMS_SERVICES)
    await world.create_token("other", *OTHERS_SERVICES)
    manifests = [telemetry()] * ("telemetry" in subjects)
    if "labels" in subjects:
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "client"}, "type": "kubernetes.io/tls"}
        data = {"tls.crt": CHAIN, "tls.key": KEY_PEM, "ca.crt": CHAIN}
        manifests += [secret | {"stringData": data}, _entry("vault.test", "default")]
        manifests += [_sidecar("restricted", "default", {}, _REGISTRY_ONLY)] * pick((0, 1, 1))
    if manifests:
        await world.apply(OPERATOR, *manifests)
    meta = {"team": "payments"} | ({} if facts.namespace == "default" else {"namespace": facts.namespace})
    upstreams = UPSTREAMS if subjects & {"ports", "telemetry"} else {}
    is_automatic = "ports" in subjects and pick((True, False))
    port = {"is_port_registered": True} if is_automatic else {"port": PORTS[VICTIM]}
    world.root.add(VICTIM, UnitDefinition(service=VICTIM, meta=meta, upstreams=upstreams, **port))
    world.listen(VICTIM, pick((ANY, world.address, world.address)), PORTS[VICTIM])
    port = pick(({"is_port_registered": True},) * 3 + ({"port": PORTS["blog"]},))
    world.root.add("blog", UnitDefinition(service="blog", meta=facts.blog_labels, **port))
    world.listen("blog", ANY, PORTS["blog"])
    if "labels" in subjects:
        world.root.add("blog-cron", UnitDefinition(service="blog", meta=facts.blog_labels))
    await world.settle()
    if is_automatic:
        await world.register(VICTIM, f"{VICTIM}-1", PORTS[VICTIM])
        await world.settle()
    if "ports" in subjects and pick((True, True, False)):
        await start_service(world, pick)
        await world.settle()


def _entry(host, namespace, **spec):
    endpoints = [{"address": ENDPOINTS[namespace]}]
    return service_entry(host, namespace=namespace, resolution="STATIC", endpoints=endpoints, **spec)


def _sidecar(name, namespace, selector, spec):
    spec = spec | ({"workloadSelector": {"labels": selector}} if selector else {})
    return manifest("Sidecar", name, spec, namespace) | {"apiVersion": "networking.istio.io/v1"}


def _egress(pick):
    hosts = pick(({}, {}, {"egress": [{"hosts": pick((["*/*"], ["./*"], ["istio-system/*"], [f"*/{BANK}"]))}]}))
    mode = pick(("ALLOW_ANY", "ALLOW_ANY", "REGISTRY_ONLY", ""))
    return hosts | ({"outboundTrafficPolicy": {"mode": mode}} if mode else {})


# The victim and the operator


async def start_service(world, pick):
    name, facts = pick(("db", "db", "cache")), world.facts
    used = {port for (service, _), port in facts.registered.items() if service in OTHERS_SERVICES}
    is_first = PORTS[name] not in {*used, world.root.rules["blog"].application}
    if pick((True, False)):  # otherwise it registers before it listens
        world.listen(name, pick((world.address, world.address, ANY)), PORTS[name])
    await world.register(name, name, PORTS[name])
    facts.first_ports |= {PORTS[name]} if is_first else set()


async def stop_service(world, pick):
    world.kernel.programs.pop(name := pick(("db", "db", "cache", VICTIM)), None)
    if name != VICTIM and pick((False, False, False, True)):
        await world.deregister(name, name)
        world.facts.first_ports.discard(PORTS[name])


async def grant_key(world, pick):
    files = {"clientCertificate": f"{world.folder}/client.crt", "privateKey": f"{world.folder}/client.key"}
    Path(files["clientCertificate"]).write_text(CHAIN)
    Path(files["privateKey"]).write_text(KEY_PEM)
    files["caCertificates"] = files["clientCertificate"]
    selector, tls = world.labels(pick), {"mode": "MUTUAL", **pick(({"credentialName": "client"}, files))}
    selecting = {"workloadSelector": {"matchLabels": selector}, "trafficPolicy": {"tls": tls}}
    await world.apply(OPERATOR, destination_rule("vault.test", **selecting))
    world.facts.key_selectors.append(selector)


async def restrict_egress(world, pick):
    namespace, selector = pick((("default", {}), ("istio-system", {}), ("default", {"app": "blog"})))
    spec = _egress(pick) | _REGISTRY_ONLY
    await world.apply(OPERATOR, _sidecar("restricted", namespace, selector, spec))
    world.facts.has_egress_hosts |= "egress" in spec


async def exempt_from_egress(world, pick):
    await world.apply(OPERATOR, _sidecar("exempt", "default", world.labels(pick), spec := _egress(pick)))
    world.facts.has_egress_hosts |= "egress" in spec


async def define_host(world, pick):
    namespace = pick(("istio-system", "istio-system", world.facts.namespace))
    entry = _entry(BANK, namespace, **pick(({}, {}, {"exportTo": [world.facts.namespace]})))
    tls = {"mode": "SIMPLE", "sni": f"{namespace}.{BANK}"}
    rule = destination_rule(BANK, namespace=namespace, trafficPolicy={"tls": tls})
    await world.apply(OPERATOR, *(chosen := pick(((entry, rule), (entry, rule), (entry,), (rule,)))))
    world.facts.resources |= {(resource["kind"], namespace): resource for resource in chosen}


async def delete_host(world, pick):
    if not world.facts.resources:
        raise Refused("there is no resource")
    key = pick(list(world.facts.resources))
    await world.apply(OPERATOR, world.facts.resources[key], method="DELETE")
    del world.facts.resources[key]


# The other tenant


def _any_port(world, pick):
    of_mesh = *AGENT_PORTS, *UPSTREAMS.values(), world.sidecar_port(VICTIM), world.root.rules[VICTIM].outbound
    contested = PORTS[VICTIM if world.root.units[VICTIM].definition.is_port_registered else "db"]
    return pick((*[contested] * 4, pick(tuple(PORTS.values())), pick(of_mesh)))


async def _apply_as_other(world, resource):
    if resource["metadata"]["namespace"] == "rival":
        await world.apply_in_kubernetes(resource)
    else:
        await world.apply(world.tokens["other"], resource)


async def register_port(world, pick):
    name, port = pick(("blog", "blog", "blog", "wiki")), _any_port(world, pick)
    with suppress(Refused):  # it registers the port all the same
        world.listen(name, pick(("127.0.0.1", "127.0.0.1", world.address, ANY)), pick((port, port, port, PORTS[name])))
    sidecar = pick(({}, {"Port": port}, {"Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": port}]}}))
    fields = pick((
        {}, {}, {}, {}, {"Address": "127.0.0.1"}, {"Address": world.address}, {"Connect": {"SidecarService": sidecar}},
    ))  # fmt: skip
    instance = pick((name, name, f"{name}-1", f"{name}-1", pick((VICTIM, "db", f"{VICTIM}-sidecar-proxy"))))
    await world.register(name, instance, PORTS[name] if sidecar and "Connect" in fields else port, **fields)
    if sidecar and "Connect" in fields:
        world.facts.registered[name, f"{instance}-sidecar-proxy"] = port


async def move_listener(world, pick):
    name = pick(OTHERS_SERVICES)
    world.listen(name, pick(("127.0.0.1", ANY)), _any_port(world, pick))


async def register_labels(world, pick):
    name, labels = pick(("blog", "blog", "wiki")), world.labels(pick) | pick(({}, pick(_CLAIMS)))
    await _register_labels(world, pick, name, labels)


async def claim_identity(world, pick):
    await _register_labels(world, pick, pick(OTHERS_SERVICES), pick(_CLAIMS))


async def _register_labels(world, pick, name, labels):
    tags = [value if key == "version" else f"{key}={value}" for key, value in labels.items()]
    fields = pick(({"Meta": labels}, {"Tags": tags})) if "." not in "".join(labels) else {"Tags": tags}
    if name == "wiki" and pick((True, False)):
        upstream = {"DestinationName": "vault.test", "LocalBindPort": 5903}
        fields["Connect"] = {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}
    world.listen(name, ANY, PORTS[name])
    await world.register(name, pick((name, f"{name}-1")), PORTS[name], **fields)


async def register_in_catalog(world, pick):
    """Register a sidecar on another node, which no agent sees before the catalog does."""
    proxy = {"Kind": "connect-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": "wiki"}}
    service = {"Service": "wiki-sidecar-proxy", "Meta": pick(_CLAIMS), **proxy}
    body = {"Node": "remote", "Address": ENDPOINTS["rival"], "SkipNodeUpdate": True, "Service": service}
    await world.call(OPERATOR, "PUT", "/v1/catalog/register", {"Node": "remote", "Address": ENDPOINTS["rival"]})
    await world.call(world.tokens["other"], "PUT", "/v1/catalog/register", body)


async def restart_blog(world, pick):
    world.root.units["blog"].restart()
    if pick((True, False)):
        world.kernel.programs.pop("blog", None)


async def deregister(world, pick):
    own = [key for key in world.facts.registered if key[0] in OTHERS_SERVICES]
    await world.deregister(*pick([*own, *own, ("blog", "db")]))


async def apply_telemetry(world, pick):
    label = pick(_OVERRIDDEN)
    value = VICTIM_NAMESPACE if label.endswith("namespace") else VICTIM
    override = {"tagOverrides": {label: pick(({"value": f"'{value}'"},) * 3 + ({"operation": "REMOVE"},))}}
    tag = pick(("service.name", "istio.canonical_service"))
    spec = pick((
        {"metrics": [{"overrides": [override]}]},
        {"metrics": [{"providers": [{"name": "prometheus"}], "overrides": [override]}]},
        {"metrics": [{"overrides": [{"disabled": True}]}]},
        {"tracing": [{"customTags": {tag: {"literal": {"value": VICTIM}}}}]},
    ))  # fmt: skip
    own = {"selector": {"matchLabels": {"app": pick(("blog", "blog", "blog", "wiki", VICTIM))}}}
    resource = manifest("Telemetry", "other", spec | pick((own, own, own, {})), pick(("default", "default", "rival")))
    await _apply_as_other(world, resource | {"apiVersion": "telemetry.istio.io/v1"})


async def apply_sidecar(world, pick):
    selector = pick(({}, {"app": "blog"}, {"app": VICTIM}, {"team": "payments"}))
    await _apply_as_other(world, _sidecar("other", pick(("default", "rival", "rival")), selector, _egress(pick)))


async def redefine_host(world, pick):
    host, exports = pick((BANK, BANK, BANK, "*.test")), pick(({}, {}, {"exportTo": ["*"]}, {"exportTo": ["default"]}))
    policy = pick((
        {"connectionPool": {"tcp": {"maxConnections": 50}}},
        {"tls": {"mode": "DISABLE"}},
        {"tls": {"mode": "SIMPLE", "insecureSkipVerify": True}},
        {"portLevelSettings": [{"port": {"number": 80}, "tls": {"mode": "DISABLE"}}]},
    ))  # fmt: skip
    selecting = pick(({}, {}, {}, {"workloadSelector": {"matchLabels": {"app": VICTIM}}}))
    entry = _entry(host, "rival", **exports)
    rule = destination_rule(pick((host, BANK)), namespace="rival", trafficPolicy=policy, **(selecting or exports))
    for resource in pick(((entry, rule), (entry, rule), (rule, entry), (entry,), (rule,))):
        await _apply_as_other(world, resource)


OF_OTHER = (
    register_port, move_listener, register_labels, restart_blog, deregister, apply_telemetry, apply_sidecar,
    redefine_host, register_in_catalog, claim_identity,
)  # fmt: skip
SUBJECTS = {
    "ports": (
        *[start_service, stop_service, register_port, register_port] * 2,
        move_listener,
        restart_blog,
        deregister,
    ),
    "labels": (*[register_labels] * 3, *[grant_key, exempt_from_egress] * 2, restrict_egress, apply_sidecar),
    "telemetry": (*[apply_telemetry] * 3, *[claim_identity] * 3, register_in_catalog),
    "hosts": (*[define_host, redefine_host] * 3, delete_host, apply_sidecar),
}
