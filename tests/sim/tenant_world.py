"""A cluster with two tenants, on the real state machine, ACL rules and claims, without Raft or a network.

The victim has the host `good`, the server `s1` and the namespace `shop`. The other tenant has the host `evil`, a team's
token, the namespace `rival`, and on `good` a local user and the images of the containers.
"""

import json
from functools import cache, partial
from types import SimpleNamespace

import msgspec

from agent.api.acl.owners import NameOwnersApi
from agent.cli.setup import contents
from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.guard import AuthorizerLookup, Guard
from agent.common.definitions.resources import read_resources
from agent.common.rpc.calls import LearnCall, Principal, ReleaseNamesCall, ReportPairsCall
from agent.server.ca.name_owners import NameOwners
from agent.server.leader.learning import LearningKeeper
from agent.server.leader.pairs import PairKeeper
from agent.system.cluster_time import ClusterTime
from mesh.acl.agents import agent_authorizer
from mesh.acl.usage import Usage
from mesh.errors import Refused
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.resources.cluster import Cluster
from mesh.kubernetes.resources.gateway_api import GatewayObjects
from mesh.kubernetes.resources.kinds import WATCHED, Resource
from mesh.kubernetes.resources.selection import wanted_for
from mesh.model.catalog import Node
from mesh.model.command import COMMAND_CODEC, AclModeSet, AclSet, Applied, EntriesApply, Register, VirtualIpsBegin
from mesh.model.formats import LEVEL
from mesh.model.security.acl import AclMode, AclPolicy, AclToken, Grants, HostScope, Rule
from mesh.model.security.agent_tls import AgentTls
from mesh.proxyconfig.addresses.plain_names import NameAddresses
from mesh.state import queries
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.gateways.ingresses import ingress_class

NODES = {"s1": "10.0.0.1", "good": "10.0.0.2", "pods": "10.0.0.3", "evil": "10.0.0.66"}
TEAM_SERVICE = "aa-team"  # it sorts first, which wins a tie
_CLASS = ingress_class(annotations={"mesh/allowed-namespaces": "*"})
_POLICIES = {
    "operator": [(kind, "") for kind in ("service", "intention", "node", "mesh", "operator", "acl")],
    "team": [("service", TEAM_SERVICE), ("intention", TEAM_SERVICE)],
}


@cache
def _entry(text):
    reading = read_resources({"": text.encode()})
    assert not reading.faults, list(map(str, reading.faults))
    return reading.accepted[0].entry


@cache
def _from_kubernetes(text):
    """Return the manifest that the controller stores for an object, or None."""
    kind, resource = json.loads(text)["kind"], msgspec.json.decode(text, type=Resource)
    objects = {"IngressClass": {Key("", "mesh"): msgspec.convert(_CLASS, Resource)}, kind: {resource.key: resource}}
    namespaces = dict.fromkeys((Key("", "shop"), Key("", "rival")), resource)
    cluster = Cluster("mesh-system", objects, namespaces, serves_ingress=True)
    wanted = wanted_for(WATCHED[kind], resource, cluster, GatewayObjects(cluster))
    return wanted.candidates[0].manifest if wanted.entry else None


class World:
    """The servers' state, and that of the host `good`. A token's secret is its holder's name."""

    def __init__(self):
        self._fsm, self._index = Fsm(Store()), 0
        self.store = store = self._fsm.store
        self._resolver = ServerResolver(store, "dc1", ClusterTime(float), None)
        self._guard = Guard(store, AuthorizerLookup(self._resolver, Usage()))
        self._owners = NameOwners(store, self._commit_claim, verify=_is_current, ask_remote=None, revoke=None)
        store.agent_tls = AgentTls(host_tokens=True)
        self.commit(VirtualIpsBegin())
        self.commit(AclModeSet(AclMode("deny", "deny")))
        for name, prefixes in _POLICIES.items():
            rules = [Rule(kind, prefix, is_prefix=True, level="write") for kind, prefix in prefixes]
            self.commit(
                AclSet(AclPolicy(name, name, rules=(*rules, Rule("service", "", is_prefix=True, level="read"))))
            )
            self.commit(AclSet(AclToken(name, name, grants=Grants((name,)))))
        for node, address in NODES.items():
            host = HostScope(node=node, is_server=node == "s1")
            self.commit(Register(Node(node, address)))
            self.commit(AclSet(AclToken(node, node, grants=Grants(("operator",) * host.is_server), host=host)))
        self.apply("operator", _CLASS, contents.lets_encrypt("letsencrypt", ""))
        self.addresses = NameAddresses({})
        self.containers = {}  # the neighbours of `web`, by name
        self.image_labels = {}
        self.hosts_file = ""
        self.resolved = {}  # the addresses that `web` has cached, by name
        self.unit_runs = 0
        self.unit_listener = ""  # the cgroup of the socket at the unit's port
        self.sites = {}  # the victim's gateways, by host name
        self.exceptions = {}  # the listed exception that covers an observation

    def authorizer(self, holder):
        return agent_authorizer("evil") if holder == "agent" else self._resolver.known(holder)

    def commit(self, command):
        self._index += 1
        if not isinstance(result := self._fsm.apply(self._index, COMMAND_CODEC.encode(command)), Applied):
            raise Refused(result.reason)
        return result

    async def _commit_claim(self, command):
        return self.commit(command)

    async def learn(self, holder, scope, duration_s):
        call = LearnCall(scope=scope, duration_s=duration_s)
        self._guard.require_call(self.authorizer(holder), call)
        upgraded = SimpleNamespace(config=self.store.config, formats=LEVEL)
        await LearningKeeper(upgraded, self._commit_claim, float).learn(call)

    async def report(self, agent, node, *pairs):
        call = ReportPairsCall(node=node, calls=tuple((one, 0) for one in pairs)).said_by(Principal(agent=agent))
        return await PairKeeper(self.store, self._commit_claim, _is_current, float).report(call)

    def write(self, holder, command):
        """Send a command through the API. Raises MeshError, as do the other entrances."""
        if self._guard.refusal(self.authorizer(holder), command):
            raise Refused("the transaction has a denied operation")
        self.commit(command)

    def apply(self, holder, *manifests):
        self.write(holder, EntriesApply(tuple(_entry(json.dumps(one)) for one in manifests)))

    def create_in_kubernetes(self, manifest):
        if (stored := _from_kubernetes(json.dumps(manifest))) is None:
            raise Refused("the controller rejects the object")
        self.apply("operator", stored)

    async def release(self, holder, *names):
        await self._owners.release(ReleaseNamesCall(names=names).said_by(Principal(holder)))

    async def claim(self, holder, *names):
        """Claim names as the setup commands do. The operator's token is used on the server."""

        async def ask(token, call):
            return await self._owners.claim(call.said_by(Principal(token)))

        async def read(query, _options):
            return queries.run(self.store, query)

        async def authorizer(token):
            return self.authorizer(token)

        rpc = SimpleNamespace(read=read, on_behalf=lambda token: SimpleNamespace(ask=partial(ask, token)))
        request = SimpleNamespace(authorizer=self.authorizer(holder), token=holder)
        await NameOwnersApi(rpc, authorizer, "s1", lambda: "s1")._claim_names(request, names, dry_run=False)


async def _is_current():
    """Return immediately, since the only server is the leader."""
