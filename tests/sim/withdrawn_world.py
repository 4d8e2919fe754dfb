"""A `tenant_world` with an operator, whose commands reach the real API handlers without a network."""

import inspect
import zlib
from functools import cache, partial
from unittest.mock import patch

import httpx
import trio
from click.testing import CliRunner

from agent.api.acl.invitations import InvitationsApi
from agent.api.service_mesh.label_callers import LabelCallersApi
from agent.cli.common import client
from agent.cli.main import cli
from agent.common.http.errors import error_response
from agent.common.http.messages import ApiRequest
from agent.common.http.params import params_of
from agent.common.http.replies import begin, finish
from agent.common.http.router import Router
from agent.common.rpc.calls import ListPairsCall
from agent.server.leader.invitations import Invitations
from agent.server.leader.learning import LearningKeeper
from agent.server.leader.pairs import PairKeeper
from agent.system.runtime import Runtime
from mesh.acl.logins import Identity, bound_user
from mesh.acl.owners import FORMER, owned
from mesh.authz.suggestion import IntentionIndex, review
from mesh.errors import MeshError, Refused
from mesh.model.command import COMMAND_CODEC, FormatsBegin, RestoreChunk, RestoreEnd
from mesh.model.config.config_entry import CLUSTER_DEFAULTS
from mesh.model.formats import LEVEL
from mesh.model.intentions.learning import periods_of
from mesh.model.security.acl import AclBindingRule
from tests.sim.tenant_world import NODES, World
from tests.support.peers.api_sessions import ScriptedSession
from tests.support.state.api_server import _routes, authority_of
from tests.support.state.state_backend import MemoryBackend

NOW_S = 1_800_000_000
SHORT_S = 3600
REFS = (("branch", "main"), ("branch", "stable"), ("branch", "v1"), ("tag", "v1"), ("tag", "main"))


def run(function, *arguments):
    """Call a function under Trio. The commands themselves block, and need the main thread."""

    async def call():
        result = function(*arguments)
        return await result if inspect.isawaitable(result) else result

    return trio.run(call)


@cache
def _admitted(selector):
    """Return the kind of ref, the ref and the environment of each GitLab job that a selector admits."""
    rules = [AclBindingRule("1", "ci", "user", "42", selector=selector)]
    fixed = {"value.project_id": "42", "value.ref_protected": "true", "value.pipeline_source": "push"}
    jobs = ((*ref, environment) for ref in REFS for environment in ("prod", "test"))
    names = "value.ref_type", "value.ref", "value.environment"
    return [job for job in jobs if bound_user(rules, Identity(fixed | dict(zip(names, job, strict=True))))]


class OperatedWorld(World):
    def __init__(self):
        super().__init__()
        self.commit(FormatsBegin(LEVEL))
        backend, runtime = MemoryBackend(), Runtime(seed=1)
        runtime.unix_time_s = lambda: NOW_S
        backend.fsm, backend._apply = self._fsm, self.commit
        self.invitations = Invitations(
            self.store, backend.apply, is_primary=True, new_uuid=runtime.new_uuid, unix_time_s=runtime.unix_time_s
        )
        backend.ask = self.invitations.create
        self.authority = authority_of(backend, runtime)
        self.learning = LearningKeeper(self.store, backend.apply, float)
        self._owners._revoke = self._revoke_certificates
        invitations = InvitationsApi(backend, "dc1", runtime, mode=lambda: "deny")
        self._router = Router([*_routes(backend, runtime), *invitations.routes()])
        self._label_routers = {node: Router(LabelCallersApi(backend.on_behalf, node, float).routes()) for node in NODES}
        self.backups = []
        self.removed = set()  # the access of deleted tokens and removed users
        self.ever_withdrawn = set()  # by anything but a restore
        self.short_lived = set()  # the people who were given -ttl

    @classmethod
    async def started(cls):
        world = cls()
        await world.authority.ensure_root()
        return world

    async def _revoke_certificates(self, *_):
        return ""  # no host has one

    async def respond(self, sent, node="s1"):
        router = self._label_routers[node] if sent.url.path.endswith("label-callers") else self._router
        match = router.match(sent.url.path)
        if match is None:
            return httpx.Response(404)
        route, params = match.route(sent.method), params_of(sent.url.query.decode(), wait_s_default=0, wait_s_max=0)
        request = ApiRequest(
            sent.method, sent.url.path, params, body=sent.content, captures=match.captures, fields=route.body or ()
        )
        request.authorizer = self.authorizer("operator")
        try:
            response = await finish(begin(route.handler, request), request)
        except MeshError as error:
            response = error_response(error)
        return httpx.Response(response.status, content=response.body)

    def mesh(self, command):
        """Run a command, and return its output. Raises Refused if it fails."""
        http = ScriptedSession(partial(run, self.respond))
        with patch.object(client, "http_client", lambda *_: http):
            result = CliRunner().invoke(cli, command, env={"MESH_WAIT": "0s"}, catch_exceptions=False)
        if result.exit_code:
            raise Refused(result.output)
        return result.output

    def save(self):
        self.backups.append(self._fsm.snapshot())

    def restore(self, snapshot, *, reverts_access):
        backup = zlib.compress(b"".join(snapshot()), 1)
        self.commit(RestoreChunk("r", 0, backup))
        self._index += 1
        end = COMMAND_CODEC.encode(RestoreEnd("r", len(backup), with_report=True, reverts_access=reverts_access))
        return self._fsm.apply(self._index, end).work()().restore

    async def suggested(self):
        stored = await PairKeeper(self.store, None, trio.lowlevel.checkpoint, float).list(ListPairsCall(days=90))
        index = IntentionIndex(self.store.intentions.all())
        pairs = review(stored.rows, index, default_allow=False, withdrawn=stored.withdrawn)
        return {(pair.source, pair.destination) for pair in pairs if pair.state in ("learned", "covered")}

    def access(self):
        """Return all that is allowed, as tuples that begin with a kind."""
        acl, found = self.store.acl, set()
        for scope, until_s in periods_of(self.store.config.get(*CLUSTER_DEFAULTS)).items():
            found |= {("learning", scope), *[("long learning", scope)] * (until_s > SHORT_S)}
        for token in acl.select("token"):
            found.add(("login" if token.user or token.invitation else "token", token.accessor))
            if token.invitation and token.invitation.life_s > SHORT_S:
                found.add(("long login", token.accessor))
        for rule in acl.select("binding-rule"):
            (method,) = acl.select("auth-method", rule.auth_method)
            found |= {("job", method.config["OIDCDiscoveryURL"], *job) for job in _admitted(rule.selector)}
        found |= {("name", row.node, name) for row in acl.select("owner") if row.node != FORMER for name in owned(row)}
        names = (name.partition("/default/")[2].partition(".") for _, name in self.store.config.rows)
        found |= {("site", host) for prefix, _, host in names if prefix in ("expose", "redirect")}
        rules = self.store.intentions.rows.values()
        return found | {("intention", rule.source, rule.destination) for rule in rules if rule.action != "deny"}
