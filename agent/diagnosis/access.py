"""Evaluation of access between services, for expectations and for the web UI's matrix.

Like `mesh explain`, this evaluates the listeners that are rendered for the destinations' sidecars.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload, stored_entries
from agent.diagnosis.checks.intentions import read_bypasses
from agent.diagnosis.located import Located, shared_compiler
from agent.diagnosis.writes.dry_run import Proposal, Rules, state_after
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.owners import name_of
from mesh.authz.bypasses import Bypass
from mesh.authz.caller_index import CallerIndex
from mesh.authz.dry_run import outcome_of
from mesh.authz.edges import Edge
from mesh.authz.expectations import Expectation, Sidecars, violations
from mesh.authz.verdict import Verdict
from mesh.errors import InvalidRequest
from mesh.model.config.config_entry import CLUSTER_DEFAULTS
from mesh.model.intentions.intention import IMPLIED_KEY
from mesh.model.query import ListIntentions, ListNodeHealth, ReadOptions
from mesh.model.security.users import is_user_name
from mesh.model.security.workload_identity import caller_identity
from mesh.names import fold
from mesh.rules.resources.names import is_external_host

Cell = Literal["allow", "deny", "audit", "depends", "unenforced", "unknown"]


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """The compiled rules of some services, by case-folded name. `sidecars` lacks external hosts."""

    sidecars: Mapping[str, Sidecars]
    bypasses: Mapping[str, Bypass]
    callers: CallerIndex
    implied: Collection[str]  # as for `violations`
    sources: Collection[str]  # of all intentions

    def cell(self, source: str, destination: str) -> Cell:
        """Return the outcome of all calls from one caller to a service, at any of its sidecars and ports."""
        if destination not in self.sidecars:
            return "unknown"
        bypass = self.bypasses.get(destination)
        if bypass and bypass.cause in ("no-sidecar", "unmeshed-pods"):
            return "unenforced"
        outcome = outcome_of([*self._verdicts(source if is_user_name(source) else fold(source), destination)])
        return "unenforced" if bypass and outcome in ("deny", "depends") else outcome

    def _verdicts(self, source: str, destination: str) -> Iterator[Verdict]:
        """Yield the possible verdicts. A user may be in any group of its auth method."""
        prefix = f"group:{source.removeprefix('user:').partition('/')[0]}/" if source.startswith("user:") else ""
        identities = self.callers.identities(source, destination)
        for listener in (listener for ports in self.sidecars[destination] for listener in ports):
            named = [(rule.source,) for rule in listener.rules if rule.source.startswith(prefix)] if prefix else []
            for groups in ((), *named):
                for verdicts in listener.possible(Edge(source, "", "", 0, 0, groups=groups), identities):
                    yield from verdicts

    def reasons_against(self, expected: Expectation) -> list[str]:
        """Return why an expectation is broken. Raises InvalidRequest."""
        name, bypass = expected.destination, self.bypasses.get(expected.destination)
        if name not in self.sidecars:
            raise InvalidRequest(f"an expectation names {name}, but expectations do not cover external hosts")
        reasons = [bypass.text] if bypass and not expected.is_allowed else []
        if not bypass or bypass.cause != "no-sidecar":
            reasons += dict.fromkeys(violations(expected, self.sidecars[name], self.callers, self.implied))
        return reasons


async def read_access(
    backend: Backend,
    authorizer: AclAuthorizer,
    destinations: Collection[str],
    proposal: Proposal | None = None,
    *,
    default_allow: bool,
) -> Access:
    """Compile the current rules, or those after a proposal and the end of learning. `backend` must hide nothing."""
    current = (await backend.read(ListIntentions(), ReadOptions())).value
    _, wanted, intentions = await state_after(
        backend, proposal or Proposal(), await stored_entries(backend), current, default_allow=default_allow
    )
    if proposal is not None and CLUSTER_DEFAULTS in wanted:
        wanted[CLUSTER_DEFAULTS] = replace(wanted[CLUSTER_DEFAULTS], meta={})
    nodes, located = (await backend.read(ListNodeHealth(), ReadOptions())).value, Located(backend)
    proxies = [service for node in nodes for service in node.services if service.kind]
    await located.read(destinations)
    await located.read_remotes()
    bypasses = await read_bypasses(backend, authorizer, destinations)
    services = [
        name for name in destinations if located.instances[name] or name in bypasses or not is_external_host(name)
    ]
    names_policies = authorizer.actual.allows("mesh", "read")

    def compute() -> Access:
        config = shared_compiler.compile(wanted, located.homes)
        rules = Rules(config, intentions, located=located, default_allow=default_allow, names_policies=names_policies)
        implied, hosts = [rule for rule in intentions if IMPLIED_KEY in rule.meta], dict[str, set[str]]()
        for node in nodes:
            for service in node.services:
                hosts.setdefault(name_of(service), set()).add(node.node.node)
        distant = {
            (rule.source, rule.destination) for rule in implied if hosts.get(rule.source, set()) - {*rule.label_hosts}
        }
        return Access(
            sidecars={name: rules.sidecars(name, located) for name in services},
            bypasses=bypasses,
            callers=CallerIndex((caller_identity(name_of(proxy), proxy.meta) for proxy in proxies), distant),
            implied={f"{rule.source}=>{rule.destination} allow" for rule in implied},
            sources={rule.source for rule in intentions},
        )

    return await offload(wanted, compute, rows=len(proxies) + len(services) + len(intentions))
