"""The routes that a host's applications and containers use: lookups, the KV store, and the remaining local ones.

The imports of endpoints are `lazy`, so that `resolve_lazy_imports` can pause between them.
"""

from functools import partial

from agent.api.parts import AgentParts
from agent.common.http.request import Route
lazy from agent.api.acl.owners import NameOwnersApi
lazy from agent.api.coordination.kv import KvApi
lazy from agent.api.coordination.sessions import SessionsApi
lazy from agent.api.coordination.transactions import TransactionsApi
lazy from agent.api.discovery.catalog import CatalogApi
lazy from agent.api.discovery.health import HealthApi
lazy from agent.api.local.connect import AgentConnectApi
lazy from agent.api.local.internal_errors import InternalErrorsApi
lazy from agent.api.local.proxy import AgentProxyApi
lazy from agent.api.local.proxy_owner import ProxyOwnerApi
lazy from agent.api.local.streams import AgentStreamsApi
lazy from agent.api.local.tokens import AgentTokensApi
lazy from agent.api.local.workers import replaced_rows
lazy from agent.api.local.workloads import AgentWorkloadsApi
lazy from agent.api.operations.other_datacenters import OtherDatacentersApi
lazy from agent.api.operations.status import StatusApi
lazy from agent.api.service_mesh.label_callers import LabelCallersApi


def host_routes(parts: AgentParts) -> tuple[Route, ...]:
    """Build the routes, without ACL checks."""
    config, runtime, cluster, host = parts.config, parts.runtime, parts.cluster, parts.host
    name_owners = NameOwnersApi(cluster.backend, cluster.acl.authorizer, config.node_name, contact=host.contact)
    backend, datacenter = cluster.backend, config.datacenter
    return (
        *AgentProxyApi(
            host.views,
            host.proxy_problems,
            runtime,
            datacenter,
            host.external,
            host.views.sandbox_gaps,
            lambda: replaced_rows(host.workers),
        ).routes(),
        *AgentConnectApi(
            backend,
            datacenter,
            host.leaves,
            runtime,
            default_allow=host.intention_default.allows,
            cache=parts.cache,
            services=host.state.services,
        ).routes(),
        *AgentStreamsApi(parts.metrics, runtime).routes(),
        *ProxyOwnerApi(host).routes(),
        *AgentWorkloadsApi(backend, host.workloads, name_owners.ensure_owned, name_owners.ensure_project).routes(),
        *LabelCallersApi(backend.on_behalf, config.node_name, runtime.unix_time_s).routes(),
        *InternalErrorsApi().routes(),
        *AgentTokensApi(cluster.tokens, lambda: cluster.acl.mode, cluster.host_token.file).routes(),
        *parts.state_routes(partial(_state_routes, parts)),
    )


def _state_routes(parts: AgentParts, datacenter: str) -> tuple[Route, ...]:
    config, runtime = parts.config, parts.runtime
    backend, node = parts.cluster.backend.in_datacenter(datacenter), config.node_name
    last_known = parts.last_known if datacenter == config.datacenter else None
    return (
        *StatusApi(backend, datacenter, last_known=last_known).routes(),
        *OtherDatacentersApi(backend).routes(),
        *CatalogApi(backend, datacenter, parts.cache, node=node, last_known=last_known).routes(),
        *HealthApi(backend, datacenter, parts.cache, node=node, last_known=last_known).routes(),
        *KvApi(backend, datacenter, value_bytes_max=config.limits.kv_max_value_size).routes(),
        *TransactionsApi(
            backend,
            datacenter,
            value_bytes_max=config.limits.kv_max_value_size,
            body_bytes_max=config.limits.txn_max_req_len,
        ).routes(),
        *SessionsApi(backend, datacenter, runtime, node=node, ttl_s_min=config.session_ttl_min_s).routes(),
    )
