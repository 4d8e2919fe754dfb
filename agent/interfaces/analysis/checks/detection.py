"""Findings about the defaults of new clusters: where they would help, and where a proxy cannot detect protocols."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from agent.cluster.gossip.servers import is_below
from agent.interfaces.analysis.checks.finding import Finding, list_names
from agent.interfaces.analysis.traffic_metrics import Traffic
from agent.interfaces.analysis.workloads import MemberTags, Workloads
from mesh.agent_levels import LEVEL_0_4
from mesh.findings import kinds
from mesh.findings.objects import entry_ref, node_refs, service_refs
from mesh.model.config_entry import GENERAL_KINDS, PROXY_DEFAULTS, ConfigEntry
from mesh.model.ports import AUTO
from mesh.names import fold
from mesh.proxy_settings import ProxySettings
from mesh.traffic.effective import general_config
from mesh.traffic.entries.defaults import ServiceDefaults


class Defaults(msgspec.Struct, rename="pascal", frozen=True):
    """An entry with defaults for proxies, as the API returns it."""

    name: str
    protocol: str = ""
    config: dict[str, Any] | None = None


def suggest_detection(traffic: Traffic, defaults: Sequence[Defaults]) -> Iterator[Finding]:
    """Suggest `auto` if the cluster has no default protocol, and relays calls to services that declare none."""
    if any(ProxySettings(one.config).protocol for one in defaults):
        return
    declared = {fold(one.name) for one in defaults if one.protocol}
    relayed = {one.destination for one in traffic.edges if one.protocol == "tcp"}
    if names := {name for name in relayed if fold(name) not in declared}:
        text = f"calls to {list_names(names)} are relayed as TCP, because sidecars do not detect protocols"
        advice = 'for metrics and routes per request, set Config.protocol = "auto" in proxy-defaults'
        yield Finding.of(kinds.DETECTION_OFF, text, advice, *service_refs(names))


def suggest_ejection(traffic: Traffic, defaults: Sequence[Defaults]) -> Iterator[Finding]:
    """Suggest `avoid_unhealthy_instances` if the cluster has traffic, and has neither turned it on nor off."""
    setting = ProxySettings.avoid_unhealthy_instances
    if traffic.edges and not any(setting in ProxySettings(one.config) for one in defaults):
        text = "an instance that fails or hangs keeps its share of the calls while its health checks pass"
        advice = f"set Config.{setting.key} = true in proxy-defaults, or see `mesh defaults`"
        yield Finding.of(kinds.EJECTION_OFF, text, advice)


def declared_protocol(entry: ConfigEntry) -> str:
    """Return the protocol that an entry with defaults for proxies sets, or ""."""
    if entry.kind in GENERAL_KINDS:
        return ProxySettings(general_config(entry)).protocol.lower()
    return ServiceDefaults.of(entry).protocol.lower() if entry.kind == "service-defaults" else ""


def ended_detection(stored: Sequence[ConfigEntry], proposed: ConfigEntry) -> Iterator[Finding]:
    """Report a proxy-defaults entry that ends `auto` by omitting it. `stored` are the entries of GENERAL_KINDS."""
    before = {one.kind: declared_protocol(one) for one in stored}
    if before.pop(proposed.kind, "") == AUTO and not any(before.values()) and not declared_protocol(proposed):
        text = "it sets no protocol, so the default changes from auto to tcp"
        yield Finding.of(
            kinds.NO_DETECTION, text, 'to keep it, set Config.protocol = "auto"', entry_ref(*PROXY_DEFAULTS)
        )


def undetected_protocols(workloads: Workloads, members: MemberTags) -> Iterator[Finding]:
    """Report the older agents that have sidecars or gateways, if any service has the protocol `auto`."""
    if not (services := {one.service for one in workloads.all if one.protocol == AUTO}):
        return
    if older := {one.node for one in workloads.all if is_below(LEVEL_0_4, members.get(one.node))}:
        text = (
            f"the older agent on {list_names(older)} treats the protocol of {list_names(services)} as tcp: it applies "
            "no HTTP routes, and denies the calls that need HTTP conditions"
        )
        yield Finding.of(
            kinds.OLDER_AGENT,
            text,
            "upgrade the agent, or declare the protocols",
            *node_refs(older),
            name="protocol auto",
        )
