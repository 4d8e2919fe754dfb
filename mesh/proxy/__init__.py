"""Proxy logic without I/O. `agent.dataplane` has the drivers. In each subject, read the first module first.

Configuration          sidecar_config, resources, chain_edits, any_port, directory, rule_validation
New connections        detection, unusual_requests, permissive, port_selection, proxy_protocol, sni_index,
                       external_match, server_names, neighbour_sources, source_paths, peer_trust
Request headers        verbatim, forwarded, edge_hosts, client_cert, client_cert_header, trace_context
Routing                route_matching, route_index, conditions, match_budget, rewrite
HTTP exchanges         exchange_states, http_exchange, interfaces, replies, grpc_call, grpc_status
Retries and hedging    attempts, retry, retry_budget, retry_throttle, app_unreachable, sidecar_errors
TCP and tunnels        relay, relay_framing, relay_drain, relay_guard
Load balancing         balancing, hashing, failover, dialed_calls
Health and roles       confirmation, agent_presence, role
Ejection               ejection, gate, comparison, ejection_board, outlier, failure_accrual
Connection pools       endpoint_pool, pool, keep_alive, accept_guard, handshake_pacer, connection_auth, liveness
Limits                 capacity, breaker, request_limit, rate_limit, client_connections, client_requests, host_counts
Frozen and lost peers  freeze_watch, freeze_board, lost_peers
Restarts and upgrades  hold_queue, hold_report, retention
Logs and metrics       success, access_log, tap, stalls, handshake_failures, metric_overrides, istio_metrics
OTLP exports           collector, otlp_queue, protobuf
Reports to the agent   description, sync_status, target_report, outdated, scaling, open_connections
"""
