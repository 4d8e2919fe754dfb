"""Service summaries for the web UI, with one row per service."""

from collections.abc import Sequence
from typing import Annotated, NotRequired, TypedDict

from agent.cluster.state.backend import Backend
from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.rpc.calls import JournalCall
from agent.interfaces.api.common.response_types import omit_empty
from agent.system.slices import run_sliced
from mesh.errors import MeshError
from mesh.model.change import Journal
from mesh.model.query import GetCatalogSummary, IndexedResult, ListNodeHealth, ReadOptions
from mesh.model.summary import CatalogSummary, ServiceSummary, catalog_summary_in_steps


class ServiceOverview(TypedDict):
    """A summary of a service's instances."""

    Kind: NotRequired[str]
    Name: str
    Datacenter: str
    Tags: list[str]
    Nodes: Annotated[list[str], "The node of each instance"]
    ExternalSources: Annotated[list[str], "The external systems that registered instances"]
    InstanceCount: Annotated[int, "The number of instances"]
    ChecksPassing: Annotated[int, "The number of passing checks"]
    ChecksWarning: Annotated[int, "The number of checks with a warning"]
    ChecksCritical: Annotated[int, "The number of critical checks"]
    GatewayConfig: Annotated[dict[str, object], "A gateway's number of services, or a service's ingress addresses"]
    TransparentProxy: Annotated[bool, "True if the service's sidecars use transparent mode"]
    ConnectNative: Annotated[bool, "True if the service handles mTLS itself"]


def overview_json(summary: ServiceSummary, *, behind_it: int = 0, addresses: Sequence[str] = ()) -> ServiceOverview:
    """Convert a service summary to JSON for the web UI.

    If the service is a gateway, `behind_it` is the number of services that it serves. `addresses` is the list of
    addresses at which an ingress gateway exposes the service.
    """
    gateway = {"AssociatedServiceCount": behind_it, "Addresses": list(addresses)}
    json_form: ServiceOverview = {
        "Kind": summary.kind,
        "Name": summary.name,
        "Datacenter": summary.datacenter,
        "Tags": list(summary.tags),
        "Nodes": list(summary.nodes),
        "ExternalSources": list(summary.sources),
        "InstanceCount": len(summary.nodes),
        "ChecksPassing": summary.checks.passing,
        "ChecksWarning": summary.checks.warning,
        "ChecksCritical": summary.checks.critical,
        "GatewayConfig": {name: value for name, value in gateway.items() if value},
        "TransparentProxy": summary.is_transparent,
        "ConnectNative": summary.connect_native,
    }
    return omit_empty(json_form, ServiceOverview)


async def read_summary(backend: Backend, options: ReadOptions) -> IndexedResult[CatalogSummary]:
    """Return the servers' summary of the catalog.

    If the server runs an older release without this query, read the health of all nodes and compute the summary on this
    agent. Other errors propagate.
    """
    try:
        return await backend.read(GetCatalogSummary(), options)
    except MeshError as error:
        if type(error) is not MeshError:  # an older server reports an unknown query as a plain MeshError
            raise
    health = await backend.read(ListNodeHealth(), options)
    return IndexedResult(await run_sliced(catalog_summary_in_steps(health.value)), health.meta)


async def journal_of(servers: Datacenter) -> Journal:
    """Return a server's record of recent cluster changes.

    Return an empty record if the server runs an older release that keeps none. Other errors propagate.
    """
    try:
        return await servers.ask(JournalCall())
    except MeshError as error:
        if type(error) is not MeshError:
            raise
    return Journal()
