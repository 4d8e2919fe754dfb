"""The leader's handlers that give names to hosts and take them away (see `mesh.acl.owners`)."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from agent.common.rpc.calls import AdoptNamesCall, ClaimNamesCall, GrantNamesCall, NameUseCall, ReleaseNamesCall
from agent.server.ca.revocations import is_identity
from mesh.acl import owners, project_names
from mesh.acl.free_names import owner_reason, service_reason
from mesh.acl.gateway_tokens import gateway_tokens
from mesh.acl.host_tokens import confined_tokens, host_tokens, is_pod, tokens_of_host
from mesh.acl.owners import FORMER, NAMES_MAX, checked_names, covers, name_of, owned, owner_row, with_names
from mesh.ca.holders import WHOLE_HOST
from mesh.ca.signed_names import SignedNames
from mesh.errors import LimitExceeded, MeshError, PermissionDenied, Refused
from mesh.model.catalog import Service
from mesh.model.check import SERF_HEALTH_ID
from mesh.model.command import AclDelete, AclSet, Command, CommandResult, Deregister, LabelCallersSet, Rejected
from mesh.model.config.sites import SITE
from mesh.model.host_workloads import PROJECT_KEY
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.reserved import is_server_service
from mesh.model.security.acl import AclOwner, HostScope
from mesh.model.security.ca import BACKDATE_S
from mesh.model.security.users import PORT_GRANT
from mesh.names import fold
from mesh.rules.gateways.site_access import host_name_reason, running_names
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.ca")

WAITING_MAX: Final = 256  # changes that wait for their turn
REMOTE_S: Final = 5.0  # for all other datacenters to respond


class NameOwners:
    """The handlers. Changes are serialized, so that two hosts cannot both claim a name."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[Command], Awaitable[CommandResult]],
        *,
        verify: Callable[[], Awaitable[None]],
        ask_remote: Callable[[str, NameUseCall], Awaitable[dict[str, str]]],
        revoke: Callable[[str, set[str]], Awaitable[str]],
    ) -> None:
        """Create the handlers. `verify` waits until the state is current, and `ask_remote` calls a datacenter."""
        self._store = store
        self._apply = apply
        self._verify = verify
        self._ask_remote = ask_remote
        self._revoke = revoke
        self._lock = trio.Lock()
        # The names that were claimed under this leader and have no key yet, with their hosts.
        self._unused: dict[str, str] = {}
        self._signed = SignedNames(trio.current_time())

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        if self._lock.statistics().tasks_waiting >= WAITING_MAX:
            raise LimitExceeded(f"{WAITING_MAX} changes of names are already waiting; try again later")
        async with self._lock:
            await self._verify()
            yield

    async def claim(self, call: ClaimNamesCall) -> tuple[str, ...]:
        """Give all names to the host whose token the call has, and return the new ones. Raises PermissionDenied.

        A server controls all rules, so it needs a grant only for the names of other hosts. Servers store every key,
        so they publish host names together without a grant.
        """
        names = checked_names(call.names, patterns=False)
        await self._verify()
        host = self._host_of(call)
        row = owner_row(self._store.acl, host.node)
        if owned(row).issuperset(names) and self._with_claim(row, (), call) == row:
            return ()
        asked = [name for name in _ungranted(row, names) if owners.is_service(name) and not host.is_server]
        remote = await self._remote_reasons(asked)
        reason_of = partial(self._server_reason, shares=owners.has_site(names)) if host.is_server else self._reason
        async with self._turn():
            row = owner_row(self._store.acl, self._host_of(call).node)
            new = tuple(name for name in names if name not in owned(row))
            if len(row.claimed) + len(new) > NAMES_MAX:
                raise LimitExceeded(f"{row.node} has {NAMES_MAX} names; remove some with `mesh service revoke`")
            taken = {}
            for name in _ungranted(row, names):
                if reason := reason_of(name, row.node) or remote.get(name):
                    taken[name] = reason
                await trio.lowlevel.checkpoint()
            if taken:
                reasons = "; ".join(f"{name} ({reason})" for name, reason in taken.items())
                advice = f"Run on a server: {owners.grant_command(taken, row.node)}"
                if any(self._sharing_hosts(name, row.node) for name in taken if name in call.projects):
                    advice = project_names.sharing_advice(taken, row.node)
                raise PermissionDenied(f"Permission denied: {row.node} needs a grant for {reasons}. {advice}")
            claimed = self._with_claim(row, new, call)
            if not call.dry_run:
                self._unused |= dict.fromkeys(new, row.node)
                await self._store_row(claimed)
                for name in sorted(call.projects.keys() & new):
                    if hosts := ", ".join(self._sharing_hosts(name, row.node)):
                        _LOG.warning("a project on %s now shares the calls to %s with %s", row.node, name, hosts)
            return new

    def _with_claim(self, row: AclOwner, new: Iterable[str], call: ClaimNamesCall) -> AclOwner:
        """Return the row after a claim. Raises PermissionDenied for the name of another project."""
        project_names.require_own_projects(self._store.acl, row, call.projects)
        return project_names.with_labels(with_names(row, claimed=new), call.projects, call.upstreams)

    def _sharing_hosts(self, name: str, node: str) -> list[str]:
        """Return the other hosts that own or run a service."""
        hosts = {row.node for row in project_names.other_owners(self._store.acl, name, node)}
        hosts.update(host for (host, _), instance in self._store.catalog.services.items() if name_of(instance) == name)
        return sorted(hosts - {node, FORMER})

    async def release(self, call: ReleaseNamesCall) -> tuple[str, ...]:
        """Undo the claims that have left no certificate, key, instance or rule. Return the names that the host keeps.

        The names stay reserved until the host has lost its permissions and its writes in flight are applied. Only then
        is it certain that they are unused.
        """
        names = checked_names(call.names, patterns=False)
        self._host_of(call)  # a denied call must not take a turn
        async with self._turn():
            row, former = owner_row(self._store.acl, self._host_of(call).node), owner_row(self._store.acl, FORMER)
            if unused := {name for name in names if name in row.claimed and self._unused.get(name) == row.node}:
                rest = replace(row, claimed=tuple(name for name in row.claimed if name not in unused))
                await self._store_row(with_names(former, claimed=unused))
                for _ in range(2):  # the second entry follows each write that was authorized before the first
                    await self._commit(AclSet(rest))
                used = []
                for name in unused:
                    if self._unused.pop(name, "") != row.node or self._use_reason(name, row.node):
                        used.append(name)
                    await trio.lowlevel.checkpoint()
                await self._store_row(with_names(rest, claimed=used))
                await self._store_row(former)
            return tuple(name for name in names if name in owner_row(self._store.acl, row.node).claimed)

    def note_certificate(self, service: str, node: str, names: Iterable[str]) -> None:
        """Record that a certificate with a node's names is being signed. That makes the claim on its service final."""
        self._unused.pop(fold(service).removesuffix(SIDECAR_SUFFIX), None)
        self._signed.add(node, names, trio.current_time())

    def note_new_agent(self, node: str) -> None:
        """Record that a node gets its first agent certificate. After a restore, it may have been a member before."""
        if not self._store.restore_id and ("owner", fold(node)) not in self._store.acl.rows:
            self._signed.add_host(node, trio.current_time())

    def note_private_key(self, node: str) -> None:
        """Make a host's claims on host names final, because one of its proxies has received a private key."""
        self._unused = {name: at for name, at in self._unused.items() if at != fold(node) or owners.is_service(name)}

    def note_election(self) -> None:
        """Make all claims final, because another leader may issue keys for them."""
        self._unused.clear()
        self._signed.restart(trio.current_time())

    def _host_of(self, call: ClaimNamesCall | ReleaseNamesCall) -> HostScope:
        token = self._store.acl.token_of(call.asker.token) if call.asker.token else None
        if token is None or token.host is None:
            raise PermissionDenied("Permission denied: only a host's own token can claim a name")
        return token.host

    def _server_reason(self, name: str, node: str, *, shares: bool) -> str:
        trusted = {node, *(fold(one.node) for _, one in host_tokens(self._store.acl) if shares and one.is_server)}
        instances = self._store.catalog.services.items()
        others = (at for (at, _), one in instances if at not in trusted and name_of(one) == name)
        return owner_reason(self._store, name, trusted) or next((f"it is registered on {at}" for at in others), "")

    def _reason(self, name: str, node: str) -> str:
        return owner_reason(self._store, name) or self._use_reason(name, node)

    def _use_reason(self, name: str, node: str) -> str:
        if name.startswith(SITE):
            return host_name_reason(self._store.config.rows, name.removeprefix(SITE))
        if name == PORT_GRANT:
            return "the users' gateway is never free"
        return service_reason(self._store, name, node) if owners.is_service(name) else "a namespace is never free"

    async def report_use(self, call: NameUseCall) -> dict[str, str]:
        """Return why each of the names is not free here. A name is the same identity in all datacenters."""
        await self._verify()
        reasons = {}
        for name in checked_names(call.names, patterns=False):
            reasons[name] = self._reason(name, "")
            await trio.lowlevel.checkpoint()
        return {name: reason for name, reason in reasons.items() if reason}

    async def _remote_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return why names are not free in other datacenters. None is free while a datacenter does not respond."""
        pending = {origin.datacenter for origin in self._store.remotes.clusters if origin.datacenter and names}
        found: dict[str, str] = {}

        async def ask(datacenter: str) -> None:
            try:
                reasons = await self._ask_remote(datacenter, NameUseCall(names=tuple(names)))
            except MeshError:
                return
            found.update({name: f"in {datacenter}, {reason}" for name, reason in reasons.items()})
            pending.remove(datacenter)

        with trio.move_on_after(REMOTE_S):
            async with trio.open_nursery() as nursery:
                for datacenter in sorted(pending):
                    nursery.start_soon(ask, datacenter)
        return (dict.fromkeys(names, f"{min(pending)} cannot confirm that it is free") if pending else {}) | found

    async def change(self, call: GrantNamesCall) -> None:
        """Grant or revoke an operator's names and patterns."""
        names = checked_names(call.names, patterns=not call.project)
        async with self._turn():
            row = owner_row(self._store.acl, call.node)
            if not call.revokes:
                has_joined = row.node in self._store.agent_keys.rows or tokens_of_host(self._store.acl, row.node)
                if not (has_joined or (names == (PORT_GRANT,) and row.node in self._store.catalog.nodes)):
                    fix = "for a new host, use `mesh join-token create -services`"
                    raise Refused(f"no host {call.node[:128]!r} has joined; {fix}")
                await self._grant(self._transferred(row, names, call.project) if call.project else row, names)
                return
            is_server = self._is_server(row.node)
            if is_server:  # root on a server runs services without claiming them
                used = (name for name in self._used_names(row.node) if any(covers(given, name) for given in names))
                row = with_names(row, claimed=used)
            rest = owners.without_names(row, names)
            for name in names:
                if wider := next((one for one in rest.granted if covers(one, name)), ""):
                    raise Refused(f"{row.node} could claim {name} again; revoke its grant {wider}")
                if row.node == FORMER or owners.without_names(row, (name,)) == row:
                    note = await self._revoke_again(row.node, name)
                    raise Refused(f"{call.node[:128]} does not have {name}{note}; see `mesh service list`")
            if is_server:
                await self._store_row(row)  # the call stays repeatable once the instances are gone
                rest = replace(rest, lost=tuple(sorted({*row.lost, *filter(is_identity, owned(row) - owned(rest))})))
            if problem := await self._reduce(row, rest):
                raise Refused(problem)

    def _transferred(self, row: AclOwner, names: Sequence[str], project: str) -> AclOwner:
        """Return a row in which the names belong to a project. Raises Refused while another project runs one."""
        catalog = self._store.catalog
        for instance in (catalog.services[row.node, key] for key in catalog.service_keys_on(row.node)):
            if name_of(instance) in names and (other := instance.meta.get(PROJECT_KEY, project)) != project:
                raise Refused(f"the project {other} still runs {name_of(instance)} on {row.node}; stop it first")
        return project_names.with_labels(with_names(row, granted=names), dict.fromkeys(names, project), {})

    def _is_server(self, node: str) -> bool:
        catalog = self._store.catalog
        return any(is_server_service(catalog.services[node, key].service) for key in catalog.service_keys_on(node))

    def _used_names(self, node: str) -> set[str]:
        """Return the names for which a node has an instance, a token, or a certificate from this leader."""
        minted = (fold(scope.service) for _, scope in gateway_tokens(self._store.acl) if fold(scope.node) == node)
        names = {*running_names(self._store, node), *minted, *self._signed.names_of(node)}
        return {name for name in names if is_identity(name) and owners.is_ownable(name)}

    async def _revoke_again(self, node: str, name: str) -> str:
        """Revoke the certificates of a name that a host may have lost while that was impossible. Return a note."""
        was_lost = owners.is_service(name) and name in owned(owner_row(self._store.acl, FORMER))
        if not was_lost or node not in self._store.agent_keys.rows:
            return ""
        reason = await self._revoke(node, {name})
        return f", and its certificates for that name {f'stay valid, because {reason}' if reason else 'are revoked'}"

    async def adopt(self, call: AdoptNamesCall) -> dict[str, tuple[str, ...]]:
        """Make each host an owner of what it runs, store its instances, and return the names that are new to it."""
        added, catalog = {}, self._store.catalog
        async with self._turn():
            agents = (node for node in catalog.nodes if (node, fold(SERF_HEALTH_ID)) in catalog.checks)
            for node in sorted({*self._store.agent_keys.rows, *agents}):
                row = owner_row(self._store.acl, node)
                names = set(filter(owners.is_ownable, running_names(self._store, node))) - owned(row)
                await self._store_row(replace(with_names(row, granted=names), adopted=row.adopted | self._run_by(node)))
                if names:
                    added[node] = tuple(sorted(names))
                await trio.lowlevel.checkpoint()
            if call.confines and self._store.acl.mode.default == "deny":
                await self._confine()
        return added

    def _run_by(self, node: str) -> dict[str, Service]:
        catalog = self._store.catalog
        instances = {key: catalog.services[node, key] for key in catalog.service_keys_on(node)}
        return {key: one for key, one in instances.items() if not (is_from_kubernetes(one) or is_server_service(key))}

    async def _confine(self) -> None:
        for node, token in tuple(confined_tokens(self._store.acl)):
            # Root on a server needs no names for its services. A logout may have deleted the token meanwhile.
            is_exempt = self._is_server(node) and token.grants.service_identities
            if not is_exempt and ("token", token.accessor) in self._store.acl.rows:
                await self._commit(AclSet(token))

    async def admit(self, node: str, patterns: Sequence[str]) -> None:
        """Grant a joining host the names of its join token."""
        if patterns:
            async with self._turn():
                await self._grant(owner_row(self._store.acl, node), patterns)

    async def clear(self, node: str, *, is_revoked: bool = False) -> None:
        """Take all names and certificates from a node, because it `is_revoked` or another machine takes its name."""
        is_revoked_host = is_revoked and not is_pod(node)  # every pod that ends is revoked
        if is_revoked_host or ("owner", fold(node)) in self._store.acl.rows or self._lock.locked():
            async with self._turn():
                row = owner_row(self._store.acl, node)
                is_whole_host = is_revoked_host or (bool(owned(row)) and not is_pod(node))
                await self._reduce(row, AclOwner(node=fold(node)), is_whole_host=is_whole_host)

    async def _grant(self, row: AclOwner, names: Iterable[str]) -> None:
        row = with_names(row, granted=names)
        if len(row.granted) > NAMES_MAX:
            raise LimitExceeded(f"{row.node} would have over {NAMES_MAX} grants; use a prefix such as shop*")
        await self._store_row(row)

    async def _reduce(self, row: AclOwner, rest: AclOwner, *, is_whole_host: bool = False) -> str:
        """Replace a row by a part of it, and remove the tokens, instances and certificates of the lost names.

        An agent gets certificates for the instances on its node, so these must go. That comes before the row, so that
        the call can be repeated after a failure, and again after it, when the host can no longer bring them back.
        Return a message if the certificates stay valid.
        """
        lost = owned(row) - owned(rest)
        await self._store_row(with_names(owner_row(self._store.acl, FORMER), claimed=lost))
        if is_whole_host:
            lost.add(WHOLE_HOST)
        await self._evict(row.node, lost)
        await self._store_row(rest)
        if not (reason := await self._evict(row.node, lost)):
            return ""
        problem = (
            f"{row.node} has lost its names, but their certificates stay valid until they expire, because {reason}. "
            f"If you do not trust that host, run `mesh tls revoke -compromised {row.node}`"
        )
        _LOG.warning("%s", problem)
        return problem

    async def _evict(self, node: str, names: set[str]) -> str:
        tokens = tuple(
            token.accessor
            for token, scope in gateway_tokens(self._store.acl)
            if fold(scope.node) == node and not names.isdisjoint((fold(scope.service), scope.service_account))
        )
        if tokens:
            await self._commit(AclDelete("token", tokens))
        for name in sorted(names):
            if node in self._store.intentions.label_callers.get(name, ()):  # the host can no longer withdraw its list
                await self._commit(LabelCallersSet(node=node, service=name, keeps_intentions=True))
        catalog = self._store.catalog
        for instance in [catalog.services[node, key] for key in catalog.service_keys_on(node)]:
            if not names.isdisjoint((name_of(instance), fold(instance.service).removesuffix("-sidecar-proxy"))):
                await self._commit(Deregister(node, instance.service_id))
        life_s = max((root.leaf_s_max for root in self._store.roots.rows), default=0.0) + BACKDATE_S
        may_hold = partial(self._signed.may_hold, node, life_s=life_s, now=trio.current_time())
        identities = {name for name in names if name == WHOLE_HOST or (is_identity(name) and may_hold(name))}
        return await self._revoke(node, identities) if identities else ""

    async def _store_row(self, row: AclOwner) -> None:
        former = owner_row(self._store.acl, row.node)
        row = project_names.with_labels(row, {}, {})  # drops those of the names that it has lost
        if replace(row, create_index=former.create_index, modify_index=former.modify_index) != former:
            await self._commit(AclSet(row))

    async def _commit(self, command: Command) -> None:
        if isinstance(result := await self._apply(command), Rejected):
            raise Refused(result.reason)


def _ungranted(row: AclOwner, names: Iterable[str]) -> list[str]:
    return [name for name in names if not any(covers(pattern, name) for pattern in (*row.claimed, *row.granted))]
