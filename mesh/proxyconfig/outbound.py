"""Rendering of a sidecar's outbound listeners: declared upstreams and the transparent proxy."""

from msgspec.structs import replace

from mesh.acl.ports import TRANSPARENT_PORT
from mesh.model.catalog import Proxy
from mesh.model.destinations import is_local, upstream_label
from mesh.model.intention import WILDCARD
from mesh.model.summary import EXTERNAL_SOURCE
from mesh.proxy.sidecar_config import (
    OutboundListener,
    SidecarConfig,
)
from mesh.proxyconfig.claims import without_listed_claims
from mesh.proxyconfig.endpoints import LOOPBACK
from mesh.proxyconfig.external_listeners import ExternalListeners
from mesh.proxyconfig.inputs import SidecarInputs
from mesh.proxyconfig.upstreams import UpstreamInputs, outbound_listener
from mesh.proxyconfig.virtual import VirtualListeners, namespace_in, preload_limit

LOOPBACK_V6 = "::1"


def outbound_listeners(
    facts: SidecarInputs, proxy: Proxy, former: SidecarConfig | None, virtual: VirtualListeners, warnings: list[str]
) -> tuple[OutboundListener, ...]:
    here = facts.surroundings
    before = former.outbound if former is not None else ()
    served = {listener.bind_port: listener for listener in before if listener.role == "upstream"}
    external = ExternalListeners(here, facts.upstreams, warnings)
    listeners = []
    for upstream in proxy.upstreams:
        label = upstream_label(upstream, here.datacenter)
        known = facts.upstreams.get(label, UpstreamInputs(None))
        listener = outbound_listener(upstream, known, here, warnings)
        if listener is None and known.chain is None:
            listener = served.get(upstream.local_bind_port)
        if listener is not None:
            listeners.append(external.upstream(listener, upstream) if is_local(label) else listener)
    if proxy.mode == "transparent":
        loopbacks = (LOOPBACK, LOOPBACK_V6) if facts.host.ipv6 else (LOOPBACK,)
        port = proxy.transparent_proxy.outbound_listener_port or TRANSPARENT_PORT
        workload, services, out_of_scope = facts.egress.workload, facts.virtual, facts.out_of_scope
        if facts.is_unverified:
            hidden = {
                row.service for row in services if not workload.may_call(row.service, namespace_in(row, WILDCARD))
            }
            services = tuple(row for row in services if row.service not in hidden)
            out_of_scope += tuple(sorted(hidden))
        for address in loopbacks:
            listener = external.transparent(address, port, mesh_only=workload.mesh_only.value)
            listeners.append(replace(listener, out_of_scope=out_of_scope))
        by_address = {one.bind_address: one for one in before if one.role == "virtual" and not one.bind_port}
        preload_limit(proxy, warnings)
        listeners.extend(
            virtual.render(
                services,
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
        if facts.service.meta.get(EXTERNAL_SOURCE) == "kubernetes":
            listeners = list(map(_with_cluster_ips, listeners))
        entries = tuple(external.virtual(facts.egress.dialable(facts.config.resources), listeners, virtual.external))
        listeners = [*without_listed_claims(listeners, entries, warnings), *entries]
    # A listener for one port would precede the cluster IP's own, and so take the calls to another namespace's Service.
    return tuple(
        one for one in listeners if not (one.bind_port and one.role == "virtual" and one.bind_address in facts.assigned)
    )


def _with_cluster_ips(listener: OutboundListener) -> OutboundListener:
    """Keep tagged IPv6 addresses ahead of ServiceEntries, which any namespace of a pod's cluster may write.

    An IPv6 cluster IP is only a tagged address, because manual virtual IPs are IPv4.
    """
    if not (listener.claimed and listener.aliases):
        return listener
    return replace(listener, claimed=tuple(one for one in listener.claimed if ":" not in one))
