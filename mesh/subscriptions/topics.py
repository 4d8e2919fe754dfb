"""The queries that can be subscribed to, and the fields of a result that sidecars need."""

from typing import Final

from msgspec.structs import replace

from mesh.model import query as q
from mesh.model.addresses.discovered import proof_in
from mesh.model.addresses.workload_ports import WORKLOAD_PORTS
from mesh.model.catalog import INDIRECT_PORTS, Expose
from mesh.model.check import Check, ServiceHealth
from mesh.proxy_settings import ProxySettings

# They decide which port is dialed, and how a call carries its condition.
_CALLER_KEYS: Final = (INDIRECT_PORTS, WORKLOAD_PORTS, ProxySettings.port_map.key, ProxySettings.protocol.key)
# The other queries are rare, or are woken by nearly every write.
_SUBSCRIBABLE: Final = frozenset(
    {
        q.GetAclMode,
        q.GetCaRoots,
        q.GetConfigEntry,
        q.GetIntentionDefault,
        q.GetKv,
        q.GetNodeServices,
        q.GetVirtualIp,
        q.ListConfigEntries,
        q.ListImportedHealth,
        q.ListImportedServices,
        q.ListKv,
        q.ListKvKeys,
        q.ListMeshGateways,
        q.ListNodeChecks,
        q.ListNodes,
        q.ListRemoteClusters,
        q.ListScopedEntries,
        q.ListServiceChecks,
        q.ListServiceHealth,
        q.ListServiceNodes,
        q.ListServices,
        q.ListUserLogins,
        q.ListVirtualIps,
        q.ListVirtualNetworks,
        q.MatchIntentions,
        q.ResolvePreparedQuery,
    }
)


def is_subscribable(query: q.ReadQuery[object]) -> bool:
    """Return whether the query can be a topic. One that sorts by distance cannot: coordinates wake no watcher."""
    return type(query) in _SUBSCRIBABLE and not getattr(query, "near", "")


def sidecar_row(row: object) -> object:
    """Return a row without the fields that a calling sidecar ignores, such as check output and Raft indexes."""
    return sidecar_instance(row) if isinstance(row, ServiceHealth) else row


def sidecar_instance(row: ServiceHealth) -> ServiceHealth:
    """Return an instance with only the fields that subset filters, load balancing and transparent mode read."""
    if (proxy := row.service.proxy) is not None:
        config = {key: proxy.config[key] for key in _CALLER_KEYS if key in proxy.config}
        proxy = replace(proxy, config=config, upstreams=(), expose=Expose())
    return ServiceHealth(
        replace(row.node, tagged_addresses={}, create_index=0, modify_index=0),
        replace(row.service, proxy=proxy, create_index=0, modify_index=0),
        tuple(map(_sidecar_check, row.checks)),
    )


def _sidecar_check(check: Check) -> Check:
    return Check(
        "", check.check_id, check.name, check.status, proof_in(check), "", check.service_id,
        type=check.type, cause=check.cause, is_repeatable=check.is_repeatable,
    )  # fmt: skip
