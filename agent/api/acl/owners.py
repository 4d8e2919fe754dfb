"""/v1/acl/owners: the hosts that own each service name and host name (see `mesh.acl.owners`)."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Annotated, Final, TypedDict

import trio

from agent.api.common.endpoints import Endpoints, route
from agent.api.query_descriptions import FLAG
from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import Precheck, by_handler, by_servers
from agent.common.rpc.calls import AdoptNamesCall, ClaimNamesCall, GrantNamesCall, ReleaseNamesCall
from agent.system.server_contact import ServerContact
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.owners import (
    FORMER,
    checked_names,
    grant_command,
    has_site,
    has_site_permission,
    is_service,
    owned,
    require_not_lost,
)
from mesh.acl.project_names import other_project_error
from mesh.errors import InvalidRequest, MeshError, PermissionDenied, Unreachable
from mesh.model.config.sites import SITE
from mesh.model.host_workloads import WorkloadKind
from mesh.model.query import ListAcl, ReadOptions
from mesh.model.security.acl import AclOwner
from mesh.names import fold
from mesh.parsing.strict_json import Fields

_SPREAD_S: Final = 30.0  # until this agent has the new permissions
_POLL_S: Final = 0.02
_PROJECT_S: Final = 1.0  # after which a known service starts without the leader's response
_CLAIM_FIELDS: Final = ("Names", "Projects", "UpstreamTargets")
_REVOKE_FIELDS: Final = ("Node", "Names")
_GRANT_FIELDS: Final = (*_REVOKE_FIELDS, "Project")


class OwnedName(TypedDict):
    """A name, or a pattern that lets hosts claim names."""

    Name: Annotated[str, "A service, `https://HOST`, `/ns/NAMESPACE/sa/ACCOUNT`, or a pattern with `*`"]
    Nodes: Annotated[list[str], "The hosts that have it; empty if all have lost it"]


class ClaimedNames(TypedDict):
    """The result of a claim."""

    Claimed: Annotated[list[str], "The names that the host did not have before"]


class KeptNames(TypedDict):
    """The result of undoing claims."""

    Kept: Annotated[list[str], "The names that the host keeps, because it may have used them"]


class NameOwnersApi(Endpoints):
    """The endpoints that list, claim, grant and revoke names."""

    def __init__(
        self,
        backend: Datacenter,
        authorizer: Callable[[str], Awaitable[AclAuthorizer]],
        node: str,
        server_token: Callable[[], str] = str,
        contact: ServerContact | None = None,
    ) -> None:
        """Create the endpoints. `authorizer` returns a token's permissions as the agent of `node` knows them.

        `server_token` returns the host's own token if it is a server.
        """
        self._backend = backend
        self._authorizer = authorizer
        self._node = node
        self._server_token = server_token
        self._contact = contact or ServerContact()

    @route(
        "GET /v1/acl/owners",
        "List the names that belong to hosts",
        by_handler("service", "read", "less"),
        answer=list[OwnedName],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        nodes: dict[str, list[str]] = {}
        for row in (await self._backend.read(ListAcl("owner"), ReadOptions())).value:
            assert isinstance(row, AclOwner)
            is_shown = row.node != FORMER and request.authorizer.allows("node", "read", row.node)
            for name in {*row.claimed, *row.granted}:
                if request.authorizer.allows("service", "read", name):
                    nodes.setdefault(name, []).extend((row.node,) if is_shown else ())
        return json_response([OwnedName(Name=name, Nodes=nodes[name]) for name in sorted(nodes)])

    @route(
        "PUT /v1/acl/owners/claim",
        "Claim free or granted names with a host's own token; any other token needs the permission already",
        by_handler("service", "write"),
        precheck=Precheck(("service", "node"), lambda authorizer, _: authorizer.require("service", "write")),
        query=("dry-run",),
        body=_CLAIM_FIELDS,
        answer=ClaimedNames,
    )
    async def _claim(self, request: ApiRequest) -> ApiResponse:
        fields, dry_run = Fields(request.json(), _CLAIM_FIELDS), request.params.flag("dry-run")
        names = checked_names(fields.texts("Names"), patterns=False)
        targets = {name: tuple(listed.split()) for name, listed in fields.text_map("UpstreamTargets").items()}
        call = ClaimNamesCall(names=names, dry_run=dry_run, projects=fields.text_map("Projects"), upstreams=targets)
        new: tuple[str, ...] = ()
        if (call.projects or call.upstreams) and request.authorizer.actual.host:  # a server claims its containers too
            new = await self._backend.on_behalf(request.token).ask(call)
        new = await self._claim_names(request, names, dry_run=dry_run) or new
        return json_response(ClaimedNames(Claimed=list(new)))

    @route(
        "PUT /v1/acl/owners/release",
        "Undo a host's claims on names that it has not used, with the host's own token",
        by_handler("service", "write"),
        precheck=Precheck(("service", "node"), lambda authorizer, _: authorizer.require("service", "write")),
        body=("Names",),
        answer=KeptNames,
    )
    async def _release(self, request: ApiRequest) -> ApiResponse:
        names = checked_names(Fields(request.json(), ("Names",)).texts("Names"), patterns=False)
        authorizer, token = request.authorizer, request.token
        if not authorizer.actual.host:
            for name in filter(is_service, names):
                authorizer.require("service", "write", name)
            token = self._server_token() if authorizer.actual.allows("mesh", "write") else ""
        kept = await self._backend.on_behalf(token).ask(ReleaseNamesCall(names=names)) if token else names
        return json_response(KeptNames(Kept=list(kept)))

    async def ensure_project(
        self, request: ApiRequest, name: str, project: str, recorded: str | None, *, dry_run: bool = False
    ) -> None:
        """Claim a derived name for its project. Raises PermissionDenied if it belongs to another one.

        `recorded` is the project that has last run the name here, or None for a new name. It decides in an outage.
        With an empty `project`, only the host must be able to claim the name.
        """
        if not request.authorizer.actual.host:
            return
        with ExitStack() as limits:
            if recorded is not None:
                limits.enter_context(trio.move_on_after(_PROJECT_S))
                limits.enter_context(self._contact.until_cut_off())
            try:
                call = ClaimNamesCall(names=(name,), projects={name: project} if project else {}, dry_run=dry_run)
                await self._backend.on_behalf(request.token).ask(call)
                return
            except MeshError as error:
                if recorded is None or isinstance(error, PermissionDenied):
                    raise
        if project and recorded and recorded != project:
            raise other_project_error(name, recorded, project, self._node)

    async def ensure_owned(self, request: ApiRequest, names: tuple[str, ...], kind: WorkloadKind) -> AclAuthorizer:
        """Claim the names unless the caller has them, which needs no leader. Return the caller's permissions.

        A server's token may use any name, but a container's label is not root's decision, so it must claim its own.
        """
        names, authorizer = checked_names(names, patterns=False), request.authorizer
        if (host := authorizer.actual.host) and authorizer.actual.allows("mesh", "write"):
            rows = (await self._backend.read(ListAcl("owner", host), ReadOptions(consistency="stale"))).value
            own = next((row for row in rows if isinstance(row, AclOwner)), AclOwner(node=host))
            for name in names:
                require_not_lost(own, name)
            if kind == "container" and not owned(own).issuperset(names):
                await self._backend.on_behalf(request.token).ask(ClaimNamesCall(names=names))
        if _owns(authorizer, names):
            return authorizer
        await self._claim_names(request, names, dry_run=False)
        return await self._authorizer(request.token) if request.authorizer.actual.host else request.authorizer

    async def _claim_names(self, request: ApiRequest, names: tuple[str, ...], *, dry_run: bool) -> tuple[str, ...]:
        authorizer = request.authorizer
        if not authorizer.actual.host or authorizer.actual.allows("mesh", "write"):
            for name in filter(is_service, names):
                authorizer.require("service", "write", name)
            return await self._claim_site(request, names, dry_run=dry_run) if has_site(names) else ()
        new = await self._backend.on_behalf(request.token).ask(ClaimNamesCall(names=names, dry_run=dry_run))
        with trio.move_on_after(_SPREAD_S):
            while not (dry_run or _owns(await self._authorizer(request.token), names)):  # noqa: ASYNC110
                await trio.sleep(_POLL_S)
            return new
        raise Unreachable("the names are claimed, but this agent has not received the permissions yet; try again")

    async def _claim_site(self, request: ApiRequest, names: tuple[str, ...], *, dry_run: bool) -> tuple[str, ...]:
        """Keep an operator from publishing through another host's gateway or host name, which would reveal the key."""
        if request.authorizer.actual.allows("mesh", "write") and (token := self._server_token()):
            return await self._backend.on_behalf(token).ask(ClaimNamesCall(names=names, dry_run=dry_run))
        rows = (await self._backend.read(ListAcl("owner"), ReadOptions())).value
        by_node = {row.node: owned(row) for row in rows if isinstance(row, AclOwner) and row.node != FORMER}
        foreign = set[str]().union(*by_node.values()) - by_node.get(fold(self._node), set())
        if taken := [name for name in names if name in foreign]:
            raise PermissionDenied(
                f"Permission denied: another host owns {', '.join(taken)}, and would get the key. "
                f"To allow that, run on a server: {grant_command(taken, self._node)}"
            )
        return ()

    @route(
        "PUT /v1/acl/owners/grant",
        "Grant names and patterns to a host",
        by_servers("acl", "write"),
        precheck=Precheck.unnamed("acl"),
        body=_GRANT_FIELDS,
        answer=bool,
    )
    async def _grant(self, request: ApiRequest) -> ApiResponse:
        return await self._change(request, revokes=False)

    @route(
        "PUT /v1/acl/owners/revoke",
        "Take names and patterns from a host, and delete its tokens and instances of them",
        by_servers("acl", "write"),
        precheck=Precheck.unnamed("acl"),
        body=_REVOKE_FIELDS,
        answer=bool,
    )
    async def _revoke(self, request: ApiRequest) -> ApiResponse:
        return await self._change(request, revokes=True)

    async def _change(self, request: ApiRequest, *, revokes: bool) -> ApiResponse:
        fields = Fields(request.json(), _REVOKE_FIELDS if revokes else _GRANT_FIELDS)
        node, names = fields.text("Node"), checked_names(fields.texts("Names"), patterns=True)
        if not node or not names:
            raise InvalidRequest("Node and Names are required")
        call = GrantNamesCall(
            node=node, names=names, revokes=revokes, project="" if revokes else fields.text("Project")
        )
        await self._backend.on_behalf(request.token).ask(call)
        return json_response(value=True)

    @route(
        "PUT /v1/acl/owners/adopt",
        "Grant each host the names that it runs, let its agent register those instances again, and list the new names",
        by_servers("acl", "write"),
        query=("confine",),
        parameters={"confine": (FLAG, "Also limit the existing tokens of services to the names of their hosts")},
        answer=dict[str, list[str]],
    )
    async def _adopt(self, request: ApiRequest) -> ApiResponse:
        call = AdoptNamesCall(confines=request.params.flag("confine"))
        backend, datacenter = self._backend.on_behalf(request.token), request.params.datacenter()
        return json_response(await (backend.in_datacenter(datacenter) if datacenter else backend).ask(call))


def _owns(authorizer: AclAuthorizer, names: tuple[str, ...]) -> bool:
    """Return whether a host's token has the permissions for its names."""
    return all(
        has_site_permission(authorizer, "host", name.removeprefix(SITE))
        if name.startswith(SITE)
        else authorizer.actual.allows("service", "write", name)
        for name in names
    )
