"""The node's running pods: gives each one in the mesh its listeners and rules, and keeps them that way.

A pod gets its first rules after its proxy listens. It loses them only when the agent confirms for this very pod that it
is outside the mesh. A list of workloads that lacks the pod is not enough, because the list may be older than the pod.

A missed pod is one that belonged in the mesh when this process first saw it, and that started without the plugin: on a
new node, or after another program rewrote the CNI configuration. It gets its rules even without listeners, and loses
its open connections. A pod that is labelled while it runs keeps them. If its probes would fail, it stays outside, and
gets its own table so that the next process does not take it for a missed pod. A new sandbox lacks that table.
"""

import logging
import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from agent.kubernetes.cni.agent_link import AgentLink
from agent.kubernetes.cni.host import Host
from agent.kubernetes.cni.probe_path import (
    accepts_fixed_source,
    loses_tags,
    needed_source,
    wait_until_reachable,
)
from agent.system.error_isolation import isolate, isolate_request
from agent.system.net.nft import list_table
from agent.system.netns.broker import Broker
from agent.system.netns.namespace import call_inside
from agent.system.netns.network import Network
from mesh.capture.source_ip import NO_REWRITING
from mesh.errors import MeshError, NotFound, Refused, Unreachable
from mesh.kubernetes.cni.inventory import is_static
from mesh.kubernetes.cni.messages import ADD_S, InProgress, PodRef, Problem
from mesh.kubernetes.cni.rules import (
    NODE_TABLE,
    OUTSIDE_TABLE,
    PROBES_TABLE,
    ProbeTarget,
    listening_ports,
    node_port_chains,
    node_rules,
    outside_rules,
    probe_rules,
    tagged_sources,
    tagging_chains,
)
from mesh.kubernetes.workload import NodePort, Workload
from mesh.model.addresses.node_ports import NODE_PORTS

_LOG = logging.getLogger("mesh.cni")

LISTEN_S: Final = 5.0  # after the agent's response; it may still be moving to a pod's new namespace
_LISTEN_POLL_S: Final = 0.02
_CHECKS_PER_TAG_TEST: Final = 12  # it runs nft twice


@dataclass
class _Pod:
    """One sandbox of a pod. `has_rules` is None until the namespace has been inspected."""

    ref: PodRef
    network: Network
    has_rules: bool | None = None
    workload: Workload | None = None
    connection: int = 0  # the connection over which the agent enrolled it
    was_offered: bool = False  # the agent has responded about it, even if with an error
    may_be_missed: bool = False  # it is a missed pod if it has no rules
    is_captured: bool = False  # it has rules or is about to, so its probes must be recognizable
    is_left_outside: bool = False  # it has OUTSIDE_TABLE
    tag_test_at: float = 0.0
    problem: str = ""
    lock: trio.Lock = field(default_factory=trio.Lock)
    changed: trio.Event = field(default_factory=trio.Event)
    following: trio.CancelScope = field(default_factory=trio.CancelScope)


class Pods:
    """The pods that may join the mesh. Each has a task in `nursery` that checks it every `check_s` seconds."""

    def __init__(
        self,
        nursery: trio.Nursery,
        host: Host,
        broker: Broker,
        agent: AgentLink,
        is_in_charge: Callable[[], bool],
        check_s: float,
    ) -> None:
        self._nursery = nursery
        self._host = host
        self._broker = broker
        self._agent = agent
        self._is_in_charge = is_in_charge
        self._check_s = check_s
        self._pods: dict[str, _Pod] = {}
        self._node = Network(os.dup(host.namespace), PROBES_TABLE)
        self._node_lock = trio.Lock()
        self._node_rules: tuple[set[ProbeTarget], str] | None = None  # as last set
        self._tagged: dict[str, str] = {}  # the node's address, by each address of a pod with tagged probes
        self._ports_in_use: set[NodePort] = set()
        self._changed = trio.Event()
        self._is_complete = False
        self._has_taken_charge = False
        self._has_sought_listed = False
        self._seen_outside: set[str] = set()  # the UIDs of the node's pods that some list of workloads lacked

    @property
    def is_settled(self) -> bool:
        """True if the agent has been asked to serve every running pod of its list."""
        listed = (self._pods.get(uid) for uid in self._agent.workloads or ())
        return self._has_sought_listed and all(pod is None or pod.was_offered for pod in listed)

    @property
    def _tags(self) -> dict[str, str]:
        """The tagged probes in the rules. A node in a user namespace may have none, which `_require_tags` reports."""
        return self._tagged if self._node.can_rewrite else {}

    def take_charge(self) -> None:
        """Inspect every pod again, because another process has managed their rules until now."""
        self._has_taken_charge, self._node_rules = True, None
        for pod in self._pods.values():
            pod.has_rules = pod.has_rules or None
            pod.changed.set()
        self._changed.set()

    def notify(self) -> None:
        """Check the pods that the agent's new list concerns. A burst of pods brings a list for each one."""
        self._changed.set()
        listed = self._agent.workloads or {}
        for uid, pod in self._pods.items():
            is_current = pod.workload is not None and pod.connection == self._agent.connection
            if not is_current or pod.workload != listed.get(uid) or pod.problem or pod.lock.locked():
                pod.changed.set()

    # ---- calls of the plugin

    async def handle(self, command: str, ref: PodRef, descriptor: int) -> None:
        """Execute ADD or DEL. Raises a MeshError or OSError if the pod must not start, and kubelet then retries."""
        with isolate_request(f"pod {ref}", "setting up its network" if command == "ADD" else "removing it"):
            await self._execute(command, ref, descriptor)

    async def _execute(self, command: str, ref: PodRef, descriptor: int) -> None:
        inode = os.fstat(descriptor).st_ino
        pod = next((one for one in self._pods.values() if one.network.inode == inode), None)
        if command == "DEL":
            if pod is not None:  # by namespace, because the pod may have a newer sandbox already
                self._forget(pod)
                self._changed.set()
            return
        if ref.namespace in self._host.exempt_namespaces or is_static(ref.uid) or inode == self._host.inode:
            return
        pod = pod or self._track(ref if ref.uid else await self._with_uid(ref), os.dup(descriptor))
        async with pod.lock:
            pod.has_rules, pod.may_be_missed = bool(pod.has_rules), False
            pod.ref = replace(pod.ref, addresses=pod.network.addresses())
            await self._enroll_new(pod)
            if self._tagged:  # otherwise the test follows, and does not delay the start
                await self._test_probes(pod)
            await self._set_rules(pod, is_for_plugin=True)
        pod.changed.set()
        if any(one.uid == pod.ref.uid for one in self._agent.node_ports):  # a pod with a sidecar gets no other rules
            await self._set_probe_rules(only_changes=True)

    async def _enroll_new(self, pod: _Pod) -> None:
        """Wait for an enrollment for as long as kubelet permits, because a new sandbox would have to start again."""
        deadline = trio.current_time() + ADD_S
        while True:
            try:
                return await self._enroll(pod)
            except InProgress as error:
                if trio.current_time() >= deadline or self._pods.get(pod.ref.uid) is not pod:
                    raise
                if str(error) != pod.problem:
                    pod.problem = str(error)
                    self._agent.report(Problem("EnrollmentFailed", f"still waiting, because {error}", pod.ref))

    async def _with_uid(self, ref: PodRef) -> PodRef:
        """Complete a pod from a runtime that passes no UID, such as cri-dockerd."""
        known = (await trio.to_thread.run_sync(self._host.pods)).values()
        found = [one for one in known if (one.namespace, one.name) == (ref.namespace, ref.name)]
        if len(found) != 1:
            raise NotFound(f"the runtime passed no K8S_POD_UID, and kubelet has {len(found)} pods of that name")
        return found[0]

    # ---- finding pods

    async def run(self) -> NoReturn:
        """Find the pods that did not start through this process, and keep the node's rules for probes current."""
        while True:
            self._changed = trio.Event()
            try:
                await self._discover()
                await self._set_probe_rules()
            except (MeshError, OSError) as error:
                self._agent.report(Problem("NodeSetupFailed", f"cannot check the node's pods: {error}"))
            with trio.move_on_after(self._check_s):
                await self._changed.wait()

    async def _discover(self) -> None:
        shared = self._broker.names - self._pods.keys()
        refs = await trio.to_thread.run_sync(self._host.pods)
        for uid in shared:  # from the other process of an upgrade; such a pod may have no process yet
            if uid in refs:
                with suppress(NotFound):
                    self._adopt(refs[uid], await self._broker.run_inside(uid, _open_own_namespace), may_be_missed=False)
            elif self._is_in_charge():
                self._broker.remove(uid)
        listed = self._agent.workloads
        if listed is not None:
            self._seen_outside = {uid for uid in refs if uid in self._seen_outside or uid not in listed}
        forwarded = {one.uid for one in self._agent.node_ports}  # includes pods with a sidecar
        wanted = refs.keys() & {*(listed or ()), *forwarded} if self._is_complete else refs.keys()
        found = await trio.to_thread.run_sync(self._host.open_namespaces, wanted - self._pods.keys())
        for uid, descriptor in found.items():
            self._adopt(refs[uid], descriptor, may_be_missed=uid not in self._seen_outside)
        self._is_complete, self._has_sought_listed = True, listed is not None

    def _adopt(self, ref: PodRef, descriptor: int, *, may_be_missed: bool) -> None:
        if ref.uid in self._pods:
            os.close(descriptor)
            return
        pod = self._track(ref, descriptor)
        pod.may_be_missed = may_be_missed
        pod.changed.set()
        # Its own task reads them again, and reports an OSError.
        with isolate(f"pod {ref}", "reading its addresses"), suppress(OSError):
            pod.ref = replace(ref, addresses=pod.network.addresses())

    def _track(self, ref: PodRef, descriptor: int) -> _Pod:
        if ref.uid in self._pods:
            self._forget(self._pods[ref.uid])
        pod = self._pods[ref.uid] = _Pod(ref, Network(descriptor, NODE_TABLE))
        self._nursery.start_soon(self._follow, pod)
        return pod

    def _forget(self, pod: _Pod) -> None:
        del self._pods[pod.ref.uid]
        pod.following.cancel()
        pod.network.close()
        if self._is_in_charge():
            self._broker.remove(pod.ref.uid)

    # ---- one pod

    async def _follow(self, pod: _Pod) -> None:
        with pod.following:
            while True:
                with trio.move_on_after(self._check_s):
                    await pod.changed.wait()
                pod.changed = trio.Event()
                problem = ""
                with isolate(f"pod {pod.ref}", "checking its rules and listeners") as attempt:
                    try:
                        async with pod.lock:
                            await self._check(pod)
                    except Unreachable:
                        continue  # the agent's own container shows that
                    except (MeshError, OSError) as error:
                        problem = f"the node agent cannot serve the pod: {error}"
                await trio.lowlevel.checkpoint()  # a pod that was deleted meanwhile has no problem
                problem = attempt.failure or problem
                if problem and problem != pod.problem:
                    self._agent.report(Problem("EnrollmentFailed", problem, pod.ref))
                pod.problem = problem
                pod.was_offered |= bool(problem)
                if attempt.failure:
                    await trio.sleep_until(attempt.retry_at)
                    async with pod.lock:  # the next check inspects the namespace, and asks the agent again
                        pod.has_rules, pod.connection = pod.has_rules or None, 0
                    pod.changed.set()

    async def _check(self, pod: _Pod) -> None:
        pod.ref = replace(pod.ref, addresses=pod.network.addresses())
        if not pod.ref.addresses:
            self._forget(pod)
            self._changed.set()
            return
        if pod.has_rules is None:
            pod.has_rules = await pod.network.has_rules()
        listed = (self._agent.workloads or {}).get(pod.ref.uid)
        is_outside = listed is None and self._agent.workloads is not None
        if pod.has_rules or is_outside or pod.ref.uid in self._seen_outside:  # a list may have passed during the await
            pod.may_be_missed = False
        if pod.may_be_missed and listed is not None:
            with _outside_table(pod) as table:
                pod.is_left_outside = await table.has_rules()
            pod.may_be_missed = not pod.is_left_outside
        if listed is None and pod.workload is None and not pod.has_rules:
            return
        self._broker.add(pod.ref.uid, pod.network.descriptor)
        if self._agent.workloads is None or not self._has_taken_charge:
            return  # an upgraded proxy may need this version's rules before it accepts connections
        is_current = pod.workload is not None and pod.connection == self._agent.connection
        needs_rules = pod.has_rules or pod.may_be_missed
        if needs_rules or is_current:
            pod.workload = listed or pod.workload
        if listed is None or not is_current or _missing_ports(pod, listed):
            if needs_rules:  # they do not wait for the agent
                await self._set_rules(pod)
                if self._tagged and await self._test_probes(pod):  # before the listeners release its guard
                    await self._set_rules(pod)
            await self._enroll(pod)
        if needs_rules:
            await self._set_rules(pod)
        if await self._test_probes(pod, can_wait=not needs_rules) and needs_rules:
            await self._set_rules(pod)
        await self._require_tags(pod)
        if not needs_rules:
            await self._set_rules(pod)

    async def _require_tags(self, pod: _Pod) -> None:
        """Raise Refused if neither kind of probe reaches a pod. A pod that has rules keeps them."""
        if not (pod.workload and pod.workload.probe_ports and self._is_in_charge()):
            return
        if pod.has_rules and trio.current_time() < pod.tag_test_at:
            return
        node, ports = self._host.namespace, pod.workload.probe_ports
        tagged = {one: self._tagged[one] for one in pod.ref.addresses if one in self._tagged}
        for address, source in tagged.items():
            await self._set_probe_rules(only_changes=True)
            if not await loses_tags(node, pod.network.descriptor, source, address, ports):
                continue
            if not await accepts_fixed_source(node, address, ports):
                await _set_left_outside(pod, is_outside=not pod.has_rules)
                effect = "its probes can fail" if pod.has_rules else "it keeps running outside the mesh, unprotected"
                raise Refused(
                    f"the network blocks both the fixed address and the tag that identify kubelet's probes, so "
                    f"{effect}. Use mesh/mode=sidecar, or exec probes"
                )
            self._tagged.pop(address, None)
            pod.changed.set()
        if tagged:
            pod.tag_test_at = trio.current_time() + _CHECKS_PER_TAG_TEST * self._check_s

    async def _test_probes(self, pod: _Pod, *, can_wait: bool = False) -> bool:
        """Return True if the pod needs tagged probes from now on. A new NetworkPolicy can cause that at any time.

        `can_wait` is for a running pod that is about to join, whose probes work until then.
        """
        if pod.workload is None or not pod.workload.probe_ports or not self._is_in_charge():
            return False
        if self._node_rules is None:
            await self._set_probe_rules()
        node, ports, found = self._host.namespace, pod.workload.probe_ports, {}
        for address in {":" in one: one for one in reversed(pod.ref.addresses)}.values():  # the first of each family
            if address in self._tagged:
                continue
            if can_wait:
                await wait_until_reachable(node, address, ports)
            if source := await needed_source(node, address, ports, has_rules=bool(pod.has_rules)):
                _LOG.info("kubelet's probes of pod %s keep the address %s", pod.ref, source)
                found[address] = source
        if found and not self._tagged:
            text = "the network blocks the probes' fixed address for some pods, so their probes use the node's address"
            self._agent.report(Problem("ProbeSourceBlocked", text))
        self._tagged |= found
        return bool(found)

    async def _enroll(self, pod: _Pod) -> None:
        """Ask the agent about the pod. Wait for its listeners, or remove its rules if it is outside the mesh."""
        self._broker.add(pod.ref.uid, pod.network.descriptor)
        connection = self._agent.connection
        workload = await self._agent.enroll(replace(pod.ref, can_rewrite=pod.network.can_rewrite))
        if workload is not None:
            with trio.move_on_after(LISTEN_S):
                while _missing_ports(pod, workload):  # noqa: ASYNC110 - the kernel has no event for it
                    await trio.sleep(_LISTEN_POLL_S)
            if missing := _missing_ports(pod, workload):
                raise Refused(f"the proxy does not listen on port {min(missing)}")
        elif self._is_in_charge() and self._pods.get(pod.ref.uid) is pod:
            if pod.has_rules is not False:
                await pod.network.remove_rules()
                _LOG.info("pod %s left the mesh", pod.ref)
                self._changed.set()
            pod.has_rules = pod.is_captured = False
            self._broker.remove(pod.ref.uid)
            await _set_left_outside(pod, is_outside=False)
        else:
            pod.has_rules = None  # the process in charge removes them
        pod.workload, pod.connection, pod.was_offered = workload, connection, True

    async def _set_rules(self, pod: _Pod, *, is_for_plugin: bool = False) -> None:
        # A call of the plugin must finish even if another process has taken charge meanwhile.
        if pod.workload is None or not (is_for_plugin or self._is_in_charge()):
            return
        pod.is_captured = True
        await self._set_probe_rules(only_changes=True)
        script = node_rules(pod.workload, pod.ref.addresses, [*filter(None, map(self._tags.get, pod.ref.addresses))])
        was_in_mesh, pod.has_rules = pod.has_rules, True
        if await pod.network.set_rules(script):
            text = "the pod's nftables rules were changed or removed, and Mesh restored them"
            self._agent.report(Problem("RulesRestored", text, pod.ref))
        self._agent.confirm_rules(pod.workload)
        if not was_in_mesh:
            _LOG.info("pod %s joined the mesh", pod.ref)
            if pod.workload.preserves_source_ip and not pod.network.can_rewrite:
                self._agent.report(Problem("SourceIPNotPreserved", NO_REWRITING, pod.ref))
        await _set_left_outside(pod, is_outside=False)
        if pod.may_be_missed:
            pod.may_be_missed = False
            await self._reset_connections(pod)

    async def _reset_connections(self, pod: _Pod) -> None:
        """Reset the connections that a missed pod opened or accepted without its proxy, and report the pod."""
        try:
            result = f"Mesh reset its open connections ({await pod.network.reset_connections()})"
        except OSError as error:
            result = f"its open connections stay unprotected until you restart it ({error.strerror})"
        text = (
            f"the pod started without Mesh's CNI plugin, and had no rules until now; {result}. "
            "Unless it has the init container of node.guard, it ran outside the mesh"
        )
        self._agent.report(Problem("StartedUnprotected", text, pod.ref))

    async def _set_probe_rules(self, *, only_changes: bool = False) -> None:
        async with self._node_lock:
            listed = self._agent.workloads
            if listed is None or not self._is_complete or not self._is_in_charge():
                return
            if self._node_rules is None:  # the probes that an earlier process has tagged must stay so
                self._tagged |= tagged_sources(
                    await call_inside(self._host.namespace, lambda: list_table(PROBES_TABLE))
                )
            addresses = {uid: one.ref.addresses for uid, one in self._pods.items()}
            self._tagged = {one: self._tagged[one] for own in addresses.values() for one in own if one in self._tagged}
            captured = {
                address: workload.probe_ports
                for pod in self._pods.values()
                if (workload := pod.workload or listed.get(pod.ref.uid)) is not None
                if pod.is_captured or pod.has_rules or (pod.has_rules is None and pod.ref.uid not in self._seen_outside)
                if pod.is_captured or pod.has_rules or not pod.is_left_outside
                for address in pod.ref.addresses
            }
            targets = {
                (ip_address(one), port) for one in captured.keys() - self._tagged.keys() for port in captured[one]
            }
            chains = node_port_chains(self._free_ports(), addresses) + tagging_chains(self._tags, captured)
            if only_changes and (targets, chains) == self._node_rules:
                return
            if await self._node.set_rules(probe_rules(targets, chains)):
                text = "Mesh's nftables rules on the node were changed or removed, and Mesh restored them"
                self._agent.report(Problem("RulesRestored", text))
            self._node_rules = targets, chains

    def _free_ports(self) -> list[NodePort]:
        """Return the node ports to forward, and report those that stay with a program on the node."""
        own_addresses = set(filter(self._node.is_local, {one.address for one in self._agent.node_ports}))
        wanted = [one for one in self._agent.node_ports if one.uid in self._pods and one.address in own_addresses]
        listeners = [one for one in self._node.listeners() if one.port in NODE_PORTS] if wanted else []
        in_use = {one for one in wanted for own in listeners if own.port == one.port and own.accepts(one.address)}
        for one in in_use - self._ports_in_use:
            text = (
                f"a program on the node listens on port {one.port}, so callers outside the cluster may not reach the "
                "pod. Recreate the pod, which then gets other ports"
            )
            self._agent.report(Problem("NodePortInUse", text, self._pods[one.uid].ref))
        self._ports_in_use = in_use
        return [one for one in wanted if one not in in_use]


def _outside_table(pod: _Pod) -> closing[Network]:
    return closing(Network(os.dup(pod.network.descriptor), OUTSIDE_TABLE))


async def _set_left_outside(pod: _Pod, *, is_outside: bool) -> None:
    if is_outside != pod.is_left_outside:
        with _outside_table(pod) as table:
            await (table.update_rules(outside_rules()) if is_outside else table.remove_rules())
        pod.is_left_outside = is_outside


def _missing_ports(pod: _Pod, workload: Workload) -> set[int]:
    return listening_ports(workload) - pod.network.listening_ports()


def _open_own_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)
