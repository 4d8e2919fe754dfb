"""The victim's observations in a `tenant_world`: its names, calls, rules, keys and certificates."""

import re
from contextlib import suppress

from agent.host.sidecars.inputs import ClusterInputs
from agent.host.sidecars.registered import registered_sidecar
from mesh.acl.commands import require_identity
from mesh.errors import PermissionDenied
from mesh.model.addresses.neighbours import Neighbour
from mesh.model.catalog import Proxy, Service
from mesh.model.config.config_entry import RESOURCE
from mesh.model.intentions.learning import learning_until_s
from mesh.model.query import IndexedResult, ListServiceHealth, MatchIntentions, ReadMeta
from mesh.model.security.ca import CaRoots
from mesh.names import service_spiffe_id
from mesh.proxyconfig.addresses.neighbours import with_neighbours
from mesh.proxyconfig.inputs import HostInputs, SidecarInputs
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs
from mesh.proxyconfig.virtual import VirtualListeners
from mesh.rules.gateways import key_access
from mesh.rules.gateways.acme import challenges
from mesh.rules.gateways.acme.orders import Challenge, Order, order_document
from mesh.rules.gateways.acme.requests import Request, requests_of
from mesh.rules.gateways.compiler import GatewayCompiler
from mesh.rules.traffic.credentials import CredentialRef
from mesh.state import queries
from mesh.workloads import hosts
from mesh.workloads.labels import Labels
from mesh.workloads.neighbours import Member, Neighbours
from mesh.workloads.unit_rules import Cgroup, UnitPorts, unit_rules
from tests.sim.tenant_world import NODES
from tests.support.sidecars.managed_sidecars import proxy_of

PORT = 80
UNIT_PORTS = (7000, 7001, 7002, 7003)
OUTSIDE = "192.0.2.1"
GATEWAYS = ("edge", "edge-2", "edge-3")
SHOP_HOST = "shop.test"
_DOMAIN = "test.consul"
_WEB = proxy_of("web", mode="transparent", config={"host_workload": True})
_OTHERS = ("evil", "agent", "team")


def gateway(name):
    return Service(name, name, kind="api-gateway", proxy=Proxy())


def container(name, labels=None):
    return Member(names={"shop": frozenset((name,))}, labels=labels)


def _receivers(listeners):
    """Yield the instances behind each address and port."""
    for one in listeners:
        instances = tuple((at.id, at.address) for target in (one.target, *one.targets) for at in target.endpoints)
        yield from (((address, one.bind_port), instances) for address in (one.bind_address, *one.aliases))


class _Inputs(ClusterInputs):
    """An agent's inputs after all its watches have caught up."""

    def __init__(self, store):
        super().__init__(None, "dc1", None, on_news=None, on_entries=None)
        self._store = store
        entries = [one for one in store.config.rows.values() if one.kind != RESOURCE]
        self.chains.take(entries, store.config.of_kind(RESOURCE), {"pay_shop": "shop", "pay_rival": "rival"})

    def answer(self, query):
        return IndexedResult(queries.run(self._store, query).value, ReadMeta(1))


class View:
    """The state that the agent and root's process derive for the container `web`. `names` is its hosts file."""

    def __init__(self, world):
        self._world, self._inputs = world, _Inputs(world.store)
        host = HostInputs("dc1", NODES["good"], default_allow=False)
        self._sidecar = registered_sidecar("web", {"web": _WEB}, self._inputs, host, addresses=world.addresses)
        near = Neighbours({**world.containers, "web": container("web", Labels(service="web"))})
        names = near.host_names("web", "web", self._sidecar.host_names, world.addresses)
        names = near.unheld("web", dict(self._sidecar.denied_names)) | names
        world.hosts_file = hosts.add_names(world.hosts_file, names)[0]
        rows = [line.partition("#")[0].split() for line in world.hosts_file.splitlines()]
        self.names = dict.fromkeys(world.containers, "neighbour") | {row[1]: row[0] for row in reversed(rows) if row}

    def observations(self):
        world, listeners = self._world, self._listeners()
        receivers = dict(_receivers(listeners))

        def discovered(address):
            return receivers.get(address, dict(self._sidecar.denied_instances).get(address))

        def receiver(address):
            unserved = () if re.match("2[45]", address) else address
            return receivers.get((address, PORT), receivers.get((address, 0), unserved))

        return {
            **{("name", name): receiver(address) for name, address in self.names.items()},
            **{("cached name", name): receiver(address) for name, address in world.resolved.items()},
            **{("address", one): receiver(one) for one in (NODES["good"], OUTSIDE)},
            **{("discovered", port): discovered((NODES["good"], port)) for port in UNIT_PORTS},
            ("diverted", OUTSIDE): NODES["evil"] in str(receiver(OUTSIDE)),
            **{("labels", name): one.labels for name, one in world.containers.items()},
            ("unit", "gets no other listener"): self._guards_unit(),
            **dict(self._neighbour(listeners)),
            **dict(self._services()),
            **dict(self._gateways()),
        }

    def _listeners(self):
        chains, upstreams = self._inputs.chains, {}
        for name in self._sidecar.chained:
            labels = chains.services(name, "default")
            rows = {one: self._inputs.value(ListServiceHealth(one, connect=True), ()) for one in labels}
            own = self._inputs.value(ListServiceHealth(name, connect=True), ())
            upstreams[name] = UpstreamInputs(chains.of(name, "default"), rows, discovered=own)
        here = CallerContext("dc1", _DOMAIN, None)
        return [*VirtualListeners().render(self._sidecar.virtual, upstreams, (), chains.config.entries, here, {}, [])]

    def _neighbour(self, listeners):
        """Yield the receivers of calls to a Compose neighbour at an address that the other tenant can claim."""
        near = Neighbour(sidecar=proxy_of("shop-db"), addresses=(OUTSIDE,))
        inputs = SidecarInputs(
            HostInputs("dc1", NODES["good"], default_allow=False, node="good"),
            _WEB,
            0,
            CaRoots(trust_domain=_DOMAIN),
            "",
            "",
            (),
            self._inputs.chains.config,
            {"shop-db": UpstreamInputs(None)},
            neighbours=(near,),
        )
        found = _receivers(with_neighbours(listeners, inputs, VirtualListeners(), []))
        yield ("neighbour", OUTSIDE), [one for one in found if one[0][0] == OUTSIDE]

    def _guards_unit(self):
        """Return whether the rules keep calls from a stranger's socket. tests/packages runs them in a kernel."""
        if self._world.unit_listener != "stranger":
            return True
        unit = UnitPorts(cgroup=Cgroup(path="unit", level=2, inode=self._world.unit_runs), application=PORT)
        rules = unit_rules([unit], 999).partition("chain listener_guard")[2].splitlines()
        return "reject" in next((one for one in rules if re.search("accept|reject", one) and "@cgroup" not in one), "")

    def _services(self):
        world = self._world
        for name in {
            one.proxy.destination_service_name or one.service for one in world.store.catalog.services.values()
        }:
            rules = self._inputs.value(MatchIntentions("destination", name), ())
            yield ("callers", name), [(one.source, one.action) for one in rules]
            yield ("learning", name), learning_until_s(world.store.config.rows, name, {"namespace": "shop"})
            yield ("pairs", name), [one for one in world.store.pairs.rows if one.observer == name]
            holders = []
            for holder in _OTHERS:
                with suppress(PermissionDenied):
                    require_identity(world.store, world.authorizer(holder), service_spiffe_id(_DOMAIN, "dc1", name))
                    holders.append(holder)
            yield ("identity", name), holders

    def _gateways(self):
        world, config = self._world, self._inputs.chains.config
        compiled = GatewayCompiler().compile(config)
        orders = (
            order_document(
                one.secret, Order(challenges=tuple(Challenge("", name, "") for name in one.certificate.names))
            )
            for one in requests_of(config.documents.values())
            if isinstance(one, Request)
        )
        documents = {**config.documents, **{one.key: one for one in orders}}
        for name in set(world.sites.values()):
            yield ("certificates", name), challenges.served_challenges(documents, gateway(name))
        for host in world.sites:
            secret, holders = CredentialRef("Secret", f"expose.{host}", "default"), []
            for proxy in map(gateway, GATEWAYS):
                with suppress(PermissionDenied):
                    use = key_access.require_key_permission(world.authorizer("evil"), proxy, secret)
                    holders += [proxy.service] * key_access.refers_to(config, compiled, proxy, secret, use)
            yield ("key", host), holders
        routes = {}
        for one in compiled.gateways:
            for host in (host for listener in one.listeners for host in listener.hosts):
                for name in host.domains:
                    routes.setdefault((name, one.service), []).extend(host.rules)
        for (name, service), rules in routes.items():
            yield ("routes", name, service), [one.action for one in rules]
            if name == SHOP_HOST:
                providers = {one.ext_authz.target for one in rules if one.ext_authz}
                yield ("foreign provider", name), any("rival" in one for one in providers)
