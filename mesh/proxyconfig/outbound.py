"""Rendering of a sidecar's outbound listeners: declared upstreams and the transparent proxy."""

from msgspec.structs import replace

from mesh.acl.ports import TRANSPARENT_PORT
from mesh.model.catalog import Proxy
from mesh.model.destinations import is_local, upstream_label
from mesh.proxy.sidecar_config import (
    OutboundListener,
    SidecarConfig,
)
from mesh.proxyconfig.endpoints import LOOPBACK
from mesh.proxyconfig.external_listeners import ExternalListeners
from mesh.proxyconfig.facts import SidecarFacts
from mesh.proxyconfig.upstreams import UpstreamFacts, outbound_listener
from mesh.proxyconfig.virtual import VirtualListeners, preload_limit

LOOPBACK_V6 = "::1"


def outbound_listeners(
    facts: SidecarFacts, proxy: Proxy, former: SidecarConfig | None, virtual: VirtualListeners, warnings: list[str]
) -> tuple[OutboundListener, ...]:
    here = facts.surroundings
    before = former.outbound if former is not None else ()
    served = {listener.bind_port: listener for listener in before if listener.role == "upstream"}
    external = ExternalListeners(here, facts.upstreams, warnings)
    listeners = []
    for upstream in proxy.upstreams:
        label = upstream_label(upstream, here.datacenter)
        known = facts.upstreams.get(label, UpstreamFacts(None))
        listener = outbound_listener(upstream, known, here, warnings)
        if listener is None and known.chain is None:
            listener = served.get(upstream.local_bind_port)
        if listener is not None:
            listeners.append(external.upstream(listener, upstream) if is_local(label) else listener)
    if proxy.mode == "transparent":
        loopbacks = (LOOPBACK, LOOPBACK_V6) if facts.host.ipv6 else (LOOPBACK,)
        port = proxy.transparent_proxy.outbound_listener_port or TRANSPARENT_PORT
        for address in loopbacks:
            listener = external.transparent(address, port, mesh_only=facts.workload.mesh_only.value)
            listeners.append(replace(listener, out_of_scope=facts.out_of_scope))
        by_address = {one.bind_address: one for one in before if one.role == "virtual" and not one.bind_port}
        preload_limit(proxy, warnings)
        listeners.extend(
            virtual.render(
                facts.virtual,
                facts.upstreams,
                proxy.upstreams,
                facts.config.entries,
                here,
                by_address,
                warnings,
                facts.deferred,
                facts.assigned,
            )
        )
        hosts = facts.egress.dialable(facts.config.resources)
        listeners.extend(tuple(external.virtual(hosts, listeners, virtual.external)))
    # A listener for one port would precede the cluster IP's own, and so take the calls to another namespace's Service.
    return tuple(
        one for one in listeners if not (one.bind_port and one.role == "virtual" and one.bind_address in facts.assigned)
    )
