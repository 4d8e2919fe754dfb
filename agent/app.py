"""The agent's entry point, which builds, starts and stops all components of one agent."""

import logging
import math
import signal
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from agent.api.metrics_port import MetricsPort
from agent.api.parts import AgentParts
from agent.api.probes import Probes, Running
from agent.api.routes import Api
from agent.api.user_routes import request_limiter, user_routes
from agent.cluster.client import ClientCluster
from agent.cluster.gossip.copies import CopyDetector
from agent.cluster.gossip.join import Joining, lan_joining, wan_joining
from agent.cluster.gossip.last_run import knows_peers
from agent.cluster.gossip.servers import ENVOY_TAG, UNCHECKED_TAG
from agent.cluster.gossip.user_events import UserEvents
from agent.cluster.joining import joined_by_token
from agent.cluster.state.backend import Backend
from agent.cluster.state.last_known import LastKnown
from agent.cluster.state.read_cache import ReadCache
from agent.common.config import AgentConfig, needs_restart, node_id, prepare_data_dir
from agent.common.config.interfaces import interface_addresses
from agent.common.config.moved_address import is_lost, record_interface, recorded_interface, with_current_address
from agent.common.config.values import Telemetry
from agent.common.http.late_routes import LateRoutes
from agent.common.http.request import Route
from agent.common.http.server import HttpServer
from agent.common.http.setup import http_settings, listen_addresses
from agent.common.http.tls import HttpsContexts
from agent.common.telemetry.metrics import MergedMetrics, Metrics
from agent.common.telemetry.names import MetricNames
from agent.dns.resolver import Resolver
from agent.dns.setup import dns_resolver, dns_servers
from agent.host.expiry import store_expiry
from agent.host.gauges import HostGauges, listener_certificates
from agent.host.grpc_ports import GrpcPorts
from agent.host.host import FLUSH_TIMEOUT_S, Host, own_node
from agent.host.remote_exec import RemoteExecutor
from agent.host.services.local_knowledge import HostKnowledge
from agent.host.watches.definition import configured_watches
from agent.host.watches.handlers import WatchHandlers
from agent.host.workers.preloading import dismiss_unused
from agent.migrations.data_dir import migrate_data_dir
from agent.system.compile_advice import GAIN, compile_advice
from agent.system.error_isolation import keep_running
from agent.system.logs.lines import AgentLog, agent_log, change_level
from agent.system.net.addresses import join_address
from agent.system.net.binding import expecting_address
from agent.system.net.spare_descriptors import AGENT_SPARES, hold_spares, with_spares
from agent.system.process import (
    locked_data_dir,
    notify_systemd,
    pid_file,
    raise_descriptor_limit,
    report_start,
    stop_signals,
)
from agent.system.runtime import Runtime
from agent.system.systemd.reload_requests import serve_reloads
from agent.system.tasks.slices import in_a_slice
from agent.system.tasks.ticks import tick_after
from agent.system.version import CONSUL_API_VERSION, VERSION, BuildInfo
from agent.system.watchdog import run_watchdog
from mesh.errors import ConfigError, MeshError, Refused
from mesh.gossip.links import is_linked
lazy from agent.api.middleware.audit_log import AuditLog
lazy from agent.common.telemetry.senders import MetricSender
lazy from agent.dns.server import DnsServer
lazy from agent.system.file_changes import follow_files
lazy from agent.ui.pages import Pages
lazy from agent.upgrade.joining import check_after_join

if TYPE_CHECKING:  # only servers import `agent.server`, which takes 5 MiB
    from agent.server.server import ServerCluster

_LOG = logging.getLogger("mesh.agent")

STOP_DEADLINE_S = 9.0  # hard limit from the first signal to exit
HTTP_DRAIN_S = 3.0  # for requests in flight; blocking queries end immediately
WORKER_DRAIN_S = 3.0  # limits only the agent's wait; the workers keep draining afterwards
ADDRESS_LOOK_S = 5.0  # interval between checks that the host still has the agent's address
REJOIN_WAIT_S = 1.0  # the longest that a restarted member delays its readiness in order to rejoin first


StopSignals = Callable[[Callable[[], None]], AbstractContextManager[AsyncIterator[signal.Signals]]]


async def run_agent(
    config: AgentConfig,
    runtime: Runtime,
    *,
    load_again: Callable[[], AgentConfig] | None = None,
    signals: StopSignals = stop_signals,
    checks_upgrade: bool = False,
) -> int:
    """Run one agent until a signal or `/v1/agent/leave` stops it, and return the exit status.

    `load_again` is a function that rereads the configuration on SIGHUP and `/v1/agent/reload`. If it is None, a reload
    reuses `config`. A program that handles the process's signals itself replaces `signals`. With `checks_upgrade`, a
    server leaves again if it would begin an upgrade whose changes are not accepted (`agent.upgrade`).

    The exit status is 0 after a clean shutdown. It is 1 if the agent could not start or an essential component failed;
    the reason is then printed to standard error in one line.
    """
    reasons: list[BaseException] = []
    with agent_log(
        config.log_level,
        as_json=config.log_json,
        unix_time_s=runtime.unix_time_s,
        file=config.log_file,
        syslog_facility=config.syslog_facility if config.enable_syslog else "",
    ) as output:
        try:
            raise_descriptor_limit()
            prepare_data_dir(config)
            with hold_spares(AGENT_SPARES), locked_data_dir(config.data_dir), pid_file(config.pid_file):
                own_id = node_id(config, runtime.new_uuid)
                migrate_data_dir(config, own_id)
                return await _run_with_restarts(
                    config, runtime, output, own_id, load_again, signals, checks_upgrade=checks_upgrade
                )
        except* ConfigError as group:
            reasons.append(_first_exception(group))
        except* Exception as group:
            reason = _first_exception(group)
            _LOG.critical(
                "agent is stopping after a fatal error: %s",
                reason,
                exc_info=None if isinstance(reason, MeshError) else group,
            )
            reasons.append(reason)
    for reason in reasons:  # printed last, because the log may also go to standard error
        _print_error(reason)
    return 1


async def _run_with_restarts(
    config: AgentConfig,
    runtime: Runtime,
    output: AgentLog,
    own_id: str,
    load_again: Callable[[], AgentConfig] | None,
    signals: StopSignals,
    *,
    checks_upgrade: bool,
) -> int:
    """Run the agent, and start it again in this process for a new address or primary, or after a suspension."""
    loaded = config

    def load() -> AgentConfig:
        nonlocal loaded
        loaded = load_again() if load_again else loaded
        return _in_effect(loaded)

    while True:
        record_interface(config, interface_addresses())
        current = _in_effect(config)
        if current.bind_address != config.bind_address:
            text = "this host no longer has bind_addr %s, so the agent uses the interface's new address, %s"
            _LOG.warning(text, config.bind_address, current.bind_address)
        if config.primary_datacenter not in ("", current.primary_datacenter):
            text = "primary_datacenter is ignored: `mesh operator datacenter promote` has made %s the primary"
            _LOG.warning(text, current.primary_datacenter)
        agent = Agent(current, runtime, output, node_id=own_id, load_again=load)
        agent.checks_upgrade = checks_upgrade
        agent.current_address = partial(_current_address, config)
        with expecting_address(current.bind_address) if recorded_interface(config) else nullcontext():
            status = await agent.run(signals)
        if not agent.restarts:
            return status
        config = loaded = config if agent.has_failed_reload else loaded


def _in_effect(config: AgentConfig) -> AgentConfig:
    config = with_current_address(config, interface_addresses())
    if not config.server:
        return config
    from agent.server.federation.primary import with_stored_primary

    return with_stored_primary(config)


def _current_address(config: AgentConfig) -> str:
    return with_current_address(config, interface_addresses()).bind_address


async def _is_shutting_down() -> bool:
    try:
        from agent.system.systemd.shutdown import is_shutting_down  # a start does not need its D-Bus client
    except (ImportError, OSError) as error:  # as after an upgrade, which is followed by a restart
        _LOG.warning("cannot tell whether this host is shutting down: %s", error)
        return False
    return await is_shutting_down()


def _print_error(error: BaseException) -> None:
    text = str(error) or type(error).__name__
    if not isinstance(error, MeshError):
        text = f"internal error: {type(error).__name__}: {text}"
    print(f"mesh agent: {' '.join(text.split())}", file=sys.stderr, flush=True)


def _first_exception(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _metric_names(telemetry: Telemetry) -> MetricNames:
    return MetricNames(
        prefix=telemetry.metrics_prefix,
        hostname=_metrics_hostname(telemetry),
        rules=telemetry.prefix_filter,
        default=telemetry.filter_default,
    )


def _metrics_hostname(telemetry: Telemetry) -> str:
    """Return the hostname to include in gauge names, or "" if `telemetry.disable_hostname` is set."""
    return "" if telemetry.disable_hostname else socket.gethostname()


def _log_notices(config: AgentConfig) -> None:
    for text in config.notices:
        _LOG.warning("configuration: %s", text)


def _metric_senders(telemetry: Telemetry, metrics: Metrics, runtime: Runtime) -> Iterator[MetricSender]:
    rng, hostname = runtime.random_source("telemetry"), _metrics_hostname(telemetry)
    if telemetry.statsd_address:
        yield MetricSender(metrics, "statsd", telemetry.statsd_address, rng)
    if telemetry.statsite_address:
        yield MetricSender(metrics, "statsite", telemetry.statsite_address, rng)
    if telemetry.dogstatsd_address:
        tags = telemetry.dogstatsd_tags
        yield MetricSender(metrics, "dogstatsd", telemetry.dogstatsd_address, rng, hostname=hostname, tags=tags)


class Agent:
    """A server or client agent."""

    def __init__(
        self,
        config: AgentConfig,
        runtime: Runtime,
        output: AgentLog,
        *,
        node_id: str,
        load_again: Callable[[], AgentConfig],
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._output = output
        self._node_id = node_id
        self._load_again = load_again
        self._reloading = trio.Lock()
        self._reload_error = ""  # of the latest reload
        self._is_built = trio.Event()  # set once every reloadable component exists
        self.metrics = Metrics(runtime.unix_time_s, _metric_names(config.telemetry))
        self.metrics.gauge("mesh.reload.failed", lambda: float(bool(self._reload_error)))
        self._stop_requested = trio.Event()
        self._has_left = False
        self.restarts = False
        """True if the agent has stopped in order to start again with other settings."""
        self.current_address: Callable[[], str] = lambda: config.bind_address
        """Callback that returns the address that a new start would bind."""
        self._stop_error: ConfigError | None = None
        self.checks_upgrade = False
        self._has_stop_signal = False
        self._leave_problem = ""  # why the leave is incomplete
        self._is_leaving = False
        self._is_serving = False
        self._ready_alone_at = math.inf
        self._starting = trio.CancelScope()
        self._nursery: trio.Nursery | None = None  # set while the agent is a cluster member
        self._scope = trio.CancelScope()  # cancels the whole agent; replaced in `run`
        self._cluster: ServerCluster | ClientCluster
        self._joining: list[Joining]  # one per gossip pool
        self._host: Host
        self._dns: tuple[DnsServer, ...] = ()
        self._http: HttpServer
        self._https: HttpsContexts
        self._grpc: GrpcPorts
        self._gauges: HostGauges
        self._metrics_port: MetricsPort
        self._read_cache: ReadCache
        self._knowledge: HostKnowledge
        self._last_known: LastKnown
        self._watches: WatchHandlers
        self._remote_exec: RemoteExecutor

    @property
    def _backend(self) -> Backend:
        return self._cluster.backend

    @property
    def has_failed_reload(self) -> bool:
        """True if the latest reload was rejected."""
        return bool(self._reload_error)

    async def run(self, open_signals: StopSignals = stop_signals) -> int:
        """Run the agent until it stops. Raises ConfigError, or the error of a failed essential component."""
        with open_signals(self._handle_sighup) as signals:
            async with trio.open_nursery() as nursery:
                self._scope = nursery.cancel_scope
                nursery.start_soon(self._handle_stop_signals, signals)
                nursery.start_soon(self._report_start)
                nursery.start_soon(run_watchdog)
                probes = Probes(self._running, self._is_stopping)
                probe_server = probes.server(self._config, self._runtime)
                await probe_server.listen()
                nursery.start_soon(probe_server.run)
                await self._serve()
                nursery.cancel_scope.cancel()
        if self._stop_error is not None:
            raise self._stop_error
        return 0

    async def _serve(self) -> None:
        """Start all components, wait for a stop request, and stop them in reverse order."""
        config = await joined_by_token(self._config, self._runtime)
        self._cluster = await self._make_cluster(config)
        joining = lan_joining(config, self._cluster.gossip, self._cluster.is_cut_off, self._cluster.seeds)
        self._cluster.look_first(lambda: joining.may_find_others)
        if isinstance(self._cluster, ClientCluster) and not self._cluster.suspension:
            self._cluster.backend.is_alone = lambda: joining.is_alone
        self._joining = [joining]
        if self._cluster.wan is not None:
            self._joining.append(wan_joining(config, self._cluster.wan.gossip))
        host = self._host = self._make_host()
        self._make_caches(host)
        self._remote_exec = RemoteExecutor(self._backend, config.node_name, enabled=not config.disable_remote_exec)
        api = self._make_api(config, host)
        late = (*api.late, LateRoutes("/", partial(self._load_pages, config))) if config.ui.enabled else api.late
        audit = AuditLog(config.audit_files, self._cluster.authorizers, self._runtime) if config.audit_files else None
        if audit is not None:
            self._cluster.audit = audit.write
        self._http_settings = partial(
            http_settings, audit=None if audit is None else audit.note, default_policy=self._default_policy
        )
        settings = self._http_settings(config)
        rng, self._blocked = self._runtime.random_source("user API"), config.blocked_endpoints
        host.user_api.routes = (LateRoutes("/", partial(self._load_user_routes, api)),)
        host.user_api.limit_request = request_limiter(self._cluster.authorizers, rng)
        host.user_api.audit = settings.audit
        self._https = HttpsContexts(self._cluster.port, config.identity_folder)
        addresses = listen_addresses(config, await self._https.build(config))
        self._http = HttpServer(
            api.routes, addresses, settings, self._runtime, late=late, metrics=self.metrics, is_api=True
        )
        self._dns = dns_servers(config, self._dns_resolver(config), self.metrics)
        self._grpc = GrpcPorts(config, host, self._cluster.open_requests, self._cluster.grpc_tls_port)
        self._gauges = HostGauges(self.metrics, host, self._cluster.port, self._cluster.time.unix_time_s)
        self._gauges.listeners = listener_certificates(config)
        merged = MergedMetrics(self.metrics, lambda: host.workers.stats(host.external_traffic))
        self._metrics_port = MetricsPort(
            config, self._runtime, self._cluster.authorizers, merged, host.workers.examples
        )
        try:
            with ExitStack() as listening:
                if audit is not None:
                    listening.callback(audit.close)
                # Bind the ports before gossip starts. Otherwise an agent with a port conflict would join the cluster
                # and then show up as failed.
                try:
                    await self._http.listen()
                    listening.callback(self._http.close)
                    await self._metrics_port.listen()
                    listening.callback(self._metrics_port.close)
                    for dns in self._dns:
                        dns.listen()
                        listening.callback(dns.close)
                    listening.callback(self._grpc.close)
                    self._grpc.listen()
                except BaseException:
                    self._cluster.close()
                    raise
                await self._serve_until_stopped(host)
        finally:
            self._nursery = None
            with closing(host.workers):  # a cancellation interrupts `stop`
                await host.stop(drain=False)  # also runs after a failed start; does not block
        _LOG.info("%s stopped", config.node_name)

    def _make_api(self, config: AgentConfig, host: Host) -> Api:
        cluster = self._cluster
        parts = AgentParts(
            config=config,
            runtime=cluster.runtime,
            cluster=cluster,
            host=host,
            cache=self._read_cache,
            metrics=self.metrics,
            last_known=self._last_known,
            events=self._make_events(host),
        )
        return Api(
            parts,
            self._knowledge.fallback(lambda: self._last_known.is_enabled),
            request_leave=self._leave_on_request,
            reload=self.reload,
            reload_error=lambda: self._reload_error,
        )

    async def _load_pages(self, config: AgentConfig) -> Sequence[Route]:
        def load() -> Sequence[Route]:
            return Pages(config, lambda: self._host.intention_default.displayed or "deny").routes()

        return await in_a_slice(partial(with_spares, load))

    async def _load_user_routes(self, api: Api) -> Sequence[Route]:
        return user_routes(await api.all_routes(), lambda: self._blocked)

    def _default_policy(self) -> str:
        """Return the value of the X-Consul-Default-ACL-Policy header.

        This is the default ACL policy if ACLs are enforced, and the default intention policy otherwise.
        """
        acl = self._cluster.acl
        return acl.default if acl.mode == "deny" else self._host.intention_default.displayed or "allow"

    def _running(self) -> Running | None:
        return Running(self._cluster, self._joining[0], self._host) if self._is_serving else None

    async def _report_start(self) -> None:
        """Notify systemd that the agent is ready, once it is serving. A new member must have joined first."""

        def has_joined() -> bool:
            return self._joining[0].is_done or trio.current_time() >= self._ready_alone_at

        with self._starting:
            await report_start(lambda: self._is_serving and has_joined() and self._cluster.is_in_place())

    def _publish_owners(self) -> None:
        """Let other agents know of an Envoy that has taken a proxy over, which the catalog does not show."""
        self._cluster.publish_tag(ENVOY_TAG, "1" if self._host.owners.has_external else "")

    async def _serve_until_stopped(self, host: Host) -> None:
        config = self._config
        copies = CopyDetector(self._cluster.gossip, config.data_dir)
        async with trio.open_nursery() as nursery:
            await copies.require_no_original()
            await host.load()
            await self._last_known.load()
            self._knowledge.load()
            await nursery.start(self._cluster.run)
            self._publish_owners()
            host.owners.subscribe(lambda _service: self._publish_owners())
            host.state.subscribe(self._publish_owners)  # the owners do not report a deregistration
            self._nursery = nursery
            await nursery.start(host.run)
            await nursery.start(self._read_cache.run)
            nursery.start_soon(self._last_known.run)
            http = self._http
            nursery.start_soon(http.run)
            nursery.start_soon(self._grpc.run)
            nursery.start_soon(self._metrics_port.run, self._backend)
            for dns in self._dns:
                nursery.start_soon(dns.run)
            self._print_banner()
            self._watches = WatchHandlers(http.get, configured_watches(config.watches))
            self._is_built.set()
            nursery.start_soon(dismiss_unused)
            nursery.start_soon(serve_reloads, self.reload)
            if config.data_dir:
                nursery.start_soon(store_expiry, host, Path(config.data_dir))
            nursery.start_soon(self._stop_if_copy, copies)
            nursery.start_soon(self._restart_after, self._address_change)
            cluster = self._cluster
            if self.checks_upgrade and not isinstance(cluster, ClientCluster):
                cluster.publish_tag(UNCHECKED_TAG, "1")  # before it joins
                nursery.start_soon(self._leave_unaccepted_upgrade, cluster)
            change = cluster.restart_needed if isinstance(cluster, ClientCluster) else cluster.primary_change
            nursery.start_soon(self._restart_after, change)
            if cluster.port.trust.roots or knows_peers(config.data_dir):
                self._ready_alone_at = trio.current_time() + REJOIN_WAIT_S
            for joining in () if cluster.suspension else self._joining:
                await joining.start(nursery)
            is_over = self._stop_requested.is_set
            _log_notices(config)
            if advice := compile_advice():
                _LOG.info("the data plane is not compiled (%s): %s", GAIN, advice)
            if not config.disable_remote_exec:
                _LOG.warning(
                    "disable_remote_exec is false: anyone who can reach the HTTP API can run commands on this host"
                )
                nursery.start_soon(partial(keep_running, "remote execution", self._remote_exec.run, is_over=is_over))
            for sender in _metric_senders(config.telemetry, self.metrics, self._runtime):
                nursery.start_soon(partial(keep_running, "metrics sink", sender.run, is_over=is_over))
            nursery.start_soon(partial(keep_running, "watches", self._watches.run, is_over=is_over))
            if config.auto_reload_config:
                files = [
                    (one.cert_file, one.key_file, one.ca_file, one.ca_path)
                    for one in (config.tls_https, config.tls_grpc)
                ]
                pems = dict.fromkeys(Path(one) for each in files for one in each if one)
                nursery.start_soon(follow_files, (*config.sources, *pems), self._reload_or_log)
            self._is_serving = True
            await self._stop_requested.wait()
            self._starting.cancel()
            if not self.restarts:
                notify_systemd("STOPPING=1")
            if not self._has_left:
                await host.pairs.flush()  # the workers may not outlive the agent
            with trio.move_on_after(FLUSH_TIMEOUT_S):
                await self._last_known.flush()
            await self._cluster.retire()
            async with trio.open_nursery() as ending:
                ending.start_soon(http.drain, HTTP_DRAIN_S)
                with trio.move_on_after(WORKER_DRAIN_S):
                    # Drain only after a leave: until peers learn of it, they keep sending traffic to these sidecars.
                    await host.stop(drain=self._has_left)
            nursery.cancel_scope.cancel()

    async def _make_cluster(self, config: AgentConfig) -> ServerCluster | ClientCluster:
        if config.server:
            from agent.server.opening import open_server
            from agent.server.suspended import SuspendedServer, must_suspend

            if must_suspend(config):
                return SuspendedServer(config, self._runtime, self.metrics, node_id=self._node_id)
            return await open_server(config, self._runtime, self.metrics, node_id=self._node_id)
        return ClientCluster(config, self._runtime, self.metrics, node_id=self._node_id)

    def _make_host(self) -> Host:
        cluster = self._cluster
        own_tls = None
        if self._config.enable_agent_tls_for_checks:
            from agent.host.checks.agent_tls import agent_tls

            own_tls = partial(agent_tls, cluster.port, self._config.identity_folder)
        host = Host(
            self._config,
            self._runtime,
            cluster.backend,
            polls=cluster.backend,
            node=own_node(self._config, self._node_id),
            cluster_size=cluster.size,
            time=cluster.time,
            servers=cluster.servers,
            requests=cluster.open_requests,
            file_token=lambda: cluster.tokens.config_file_service_registration or cluster.tokens.default,
            acls_enforced=lambda: cluster.acl.mode == "deny",
            is_rejected=cluster.is_rejected,
            has_leader=cluster.has_leader,
            lag_s=cluster.lag_s,
            host_token=cluster.host_token,
            gossip=cluster.gossip,
            agent_tls=own_tls,
        )
        cluster.subscribe(host.handle_event)
        cluster.settle = host.propagation.settle
        cluster.tokens.changes.add(host.sidecars.tokens_changed)
        cluster.tokens.changes.add(host.gateways.tokens_changed)
        return host

    def _make_caches(self, host: Host) -> None:
        cluster = self._cluster
        self._read_cache = ReadCache(self._backend, self._runtime, cluster.guard)
        self._knowledge = HostKnowledge(
            host.state,
            host.lookups,
            host.registrants,
            node=lambda: host.node,
            listed=host.as_listed,
            are_acls_enforced=cluster.are_acls_enforced,
            default_token=lambda: cluster.tokens.default,
            is_catching_up=host.catch_up.is_active,
        )
        host.catch_up.ends.add(self._knowledge.changes.tell)
        cluster.subscribe(self._knowledge.handle_event)
        self._last_known = LastKnown(
            self._read_cache,
            host.lookups,
            self._knowledge,
            self._config.dns,
            datacenter=self._config.datacenter,
            unix_time_s=cluster.time.unix_time_s,
            rng=self._runtime.random_source("last known"),
            metrics=self.metrics,
        )

    def _make_events(self, host: Host) -> UserEvents:
        events = UserEvents(
            self._cluster.gossip.fire_event,
            node_name=self._config.node_name,
            services=host.state.services,
            new_uuid=self._runtime.new_uuid,
            execute=self._remote_exec.hear,
            is_linked=is_linked(self._cluster.local_member()),
        )
        self._cluster.subscribe(events.handle_event)
        return events

    def _dns_resolver(self, config: AgentConfig) -> Resolver:
        return dns_resolver(
            config,
            self._backend,
            self._last_known,
            self._runtime,
            token=lambda: self._cluster.tokens.for_dns,
            serves_host=lambda: self._cluster.port.trust.host_tokens,
        )

    # -- stopping

    def _is_stopping(self) -> bool:
        return self._is_leaving or self._has_stop_signal or self._stop_requested.is_set()

    async def _leave_on_request(self, *, force: bool) -> None:
        """Leave for a caller of the API. Raises Refused if that would end the quorum, or if the server still votes."""
        if not (force or self._is_leaving or self._host.is_fenced) and (risk := await self._cluster.risk_of_leaving()):
            raise Refused(f"{risk}. To stop this server anyway, run `mesh leave -force`")
        if not self._host.is_fenced:
            await self._cluster.end_admission(self._cluster.backend.ask)
        await self.leave()
        if self._leave_problem:
            raise Refused(self._leave_problem)

    async def leave(self, *, is_temporary: bool = False) -> None:
        """Leave the cluster gracefully. The agent then finishes the requests in flight and stops within 9 seconds.

        After a temporary or incomplete leave, the next start joins the last known members.
        """
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + STOP_DEADLINE_S)
        if not self._is_leaving and self._nursery is not None:
            self._is_leaving = True
            # Use the agent's nursery, so that a disconnecting API client cannot cancel the leave halfway.
            self._nursery.start_soon(partial(self._leave, is_temporary=is_temporary))
        await self._stop_requested.wait()

    async def _leave(self, *, is_temporary: bool) -> None:
        _LOG.info("leaving the cluster")
        self._host.stop_syncing()
        await self._host.pairs.flush()
        for joining in self._joining:
            joining.stop_looking()
        if not self._host.is_fenced:  # otherwise the cluster would remove the host that has this name
            self._leave_problem = await self._cluster.leave()
        if self._leave_problem:
            _LOG.warning("%s", self._leave_problem)
        for joining in () if is_temporary or self._leave_problem else self._joining:
            joining.record_leave()
        self._has_left = True
        self._stop_requested.set()

    async def _stop_if_copy(self, copies: CopyDetector) -> None:
        """Stop without a leave, which would remove the original, once this host is known to be a copy of another."""
        self._stop_error = await copies.find_original()
        if self._stop_error is None:
            return
        self._host.stop_syncing()
        _LOG.error("%s", self._stop_error)
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + STOP_DEADLINE_S)
        self._has_left = True  # the workers drain
        self._stop_requested.set()

    async def _leave_unaccepted_upgrade(self, server: ServerCluster) -> None:
        try:
            await check_after_join(server, self._config)
        except ConfigError as error:
            *listed, next_step = str(error).splitlines()
            for line in filter(None, listed):
                _LOG.error("%s", line)
            self._stop_error = ConfigError(next_step)
            await self.leave()
        else:
            server.publish_tag(UNCHECKED_TAG, "")

    async def _restart_after(self, change: Callable[[], Awaitable[str]]) -> None:
        """Stop without a leave once `change` returns its description, so that `run_agent` starts a new agent."""
        reason = await change()
        if not self._is_stopping():
            _LOG.warning("%s; restarting the agent", reason)
            self._scope.deadline = min(self._scope.deadline, trio.current_time() + STOP_DEADLINE_S)
            self.restarts = True
            self._stop_requested.set()

    async def _address_change(self) -> str:
        """Wait until another address has replaced the agent's. Meanwhile, log when it goes missing and returns."""
        own, was_lost = self._config.bind_address, False
        while True:
            if (lost := is_lost(own)) and (new := self.current_address()) != own and not is_lost(new):
                return f"this host's address has changed from {own} to {new}"
            if lost and not was_lost:
                text = "this host does not have its cluster address %s, so only calls within the host work until %s"
                change = "run `mesh join -address NEW`" if self._config.is_installed else "restart with -bind NEW"
                _LOG.warning(text, own, f"it returns. If it has changed for good, {change}")
            elif was_lost and not lost:
                _LOG.info("this host has its cluster address %s again", own)
            was_lost = lost
            await trio.sleep_until(tick_after(ADDRESS_LOOK_S))

    async def _handle_stop_signals(self, signals: AsyncIterator[signal.Signals]) -> None:
        """Handle stop signals: shut down cleanly on the first, and immediately on the second."""
        first = await anext(signals)
        _LOG.info("caught signal: %s", first.name)
        self.restarts, self._has_stop_signal = False, True
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + STOP_DEADLINE_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_on_signal, first)
            second = await anext(signals)
            _LOG.warning("caught signal: %s again; stopping immediately", second.name)
            self._scope.cancel()

    async def _stop_on_signal(self, number: signal.Signals) -> None:
        config = self._config
        leaves = config.leave_on_terminate if number is signal.SIGTERM else not config.skip_leave_on_interrupt
        if self._nursery is None:
            self._stop_requested.set()
        elif leaves:
            await self.leave()
        elif leaves is None and await _is_shutting_down():
            _LOG.info("this host or container is shutting down")
            await self.leave(is_temporary=True)
        else:
            if not config.dev_mode:
                _LOG.info("stopping without leaving the cluster; proxy workers keep serving until `mesh leave`")
            self._stop_requested.set()

    # -- reloading

    def _handle_sighup(self) -> None:
        """Start a reload on SIGHUP."""
        if self._nursery is not None:
            self._nursery.start_soon(self._reload_or_log)

    async def _reload_or_log(self) -> None:
        with suppress(MeshError):  # `reload` has logged it
            await self.reload()

    async def reload(self) -> str:
        """Reload the configuration. Log and return a notice about the changed keys that need a restart, or "".

        Raises ConfigError if the new configuration is invalid.
        """
        await self._is_built.wait()
        async with self._reloading:
            try:
                notice = await self._reload()
            except MeshError as error:
                self._reload_error = str(error)
                _LOG.error("the configuration was not reloaded: %s", error)
                raise
            self._reload_error = ""
            return notice

    async def _reload(self) -> str:
        self._output.reopen()
        new = await trio.to_thread.run_sync(self._load_again)
        watches = configured_watches(new.watches)
        tls = await self._https.build(new)
        grpc_tls = await self._grpc.load_tls(new.tls_grpc)
        resolver = self._dns_resolver(new)
        self._cluster.tokens.reload(new.acl.tokens)  # first, because new services are registered with these tokens
        self._cluster.reload_certificate(new.tls_internal_rpc)
        await self._host.reload(new)  # the last step that can fail
        self._http.reload(self._http_settings(new), tls)
        self._blocked = new.blocked_endpoints
        self._grpc.reload(grpc_tls)
        self._gauges.listeners = await trio.to_thread.run_sync(listener_certificates, new)
        self._last_known.reload(new.dns)
        for dns in self._dns:
            dns.reload(resolver)
        self._cluster.reload(new.limits)
        self._watches.reload(watches)
        change_level(new.log_level)
        self.metrics.names.filter(new.telemetry.prefix_filter, default=new.telemetry.filter_default)
        _log_notices(new)
        waiting = needs_restart(self._config, new)
        notice = f"these changed keys take effect only after a restart: {', '.join(waiting)}" if waiting else ""
        if notice:
            _LOG.warning("%s", notice)
        _LOG.info("configuration reloaded")
        return notice

    # -- startup banner

    def _print_banner(self) -> None:
        config, ports = self._config, self._config.ports
        clients = " ".join(config.addresses.http or config.client_addresses)
        xds = self._host.external.ports
        rows = {
            "Version": f"{VERSION} (Consul API {CONSUL_API_VERSION})",
            "Data plane": BuildInfo().data_plane,
            "Node ID": self._node_id,
            "Node name": config.node_name,
            "Datacenter": config.datacenter,
            "Server": f"true (bootstrap_expect: {config.bootstrap_expect})" if config.server else "false",
            "Client addr": f"{clients} (HTTP: {ports.http}, HTTPS: {ports.https}, DNS: {ports.dns})",
            **({"xDS ports": f"{xds[0]} (TLS: {xds[1]})"} if max(xds) > 0 else {}),
            "Cluster addr": f"{join_address((config.advertise_address, ports.serf_lan))}"
            + (f" (RPC: {ports.server})" if config.server else ""),
            "Gossip encryption": "true",
        }
        if self._cluster.gossip.keyring is None:
            stays_plain = config.open_admission or config.disable_keyring_file
            rows["Gossip encryption"] = (
                "false" if stays_plain else "not yet (the cluster provides a key, unless kept open)"
            )
        if is_linked(self._cluster.local_member()):
            rows["Cluster addr"] = f"{config.advertise_address} (linked to the servers, without gossip)"
            del rows["Gossip encryption"]
        port = self._cluster.port
        if port.is_closed:
            rows["Cluster"] = "mTLS required between agents"
        elif port.trust.index:  # otherwise the setting is not known yet
            rows["Cluster"] = "mTLS not required between agents; run `mesh secure`"
        lines = ["==> Mesh agent running!", *(f"{name:>20}: {value}" for name, value in rows.items()), ""]
        lines += ["==> Log data will now stream in as it occurs:", ""]
        self._output.write("\n".join(lines))
