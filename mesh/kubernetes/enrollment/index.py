"""The placements of all pods, kept current with work in proportion to the pods that a change concerns."""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.enrollment.canaries import CanaryId, Inheritance, original_of
from mesh.kubernetes.enrollment.departures import LEAVING_S, UNREPLACED_S, Departure, with_departures
from mesh.kubernetes.enrollment.listings import Listings, is_written
from mesh.kubernetes.enrollment.node_ports import NodePorts, service_node_ports
from mesh.kubernetes.enrollment.placement import Placement, place, service_account
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Metadata, Object, Pod, Service
from mesh.kubernetes.outsiders.api_server import ApiCalls
from mesh.kubernetes.outsiders.open_ports import with_open_ports
from mesh.kubernetes.outsiders.port_policies import PortPolicy
from mesh.kubernetes.resources.kinds import Resource
from mesh.kubernetes.service_routing import node_locality, pod_locality
from mesh.kubernetes.settings import GATEWAY_LABEL
from mesh.kubernetes.sync.endpoints import EndpointSlice
from mesh.model.internal_errors import Isolation, no_isolation
from mesh.names import short_name


class Change(NamedTuple):
    """The placements of one pod name before and after a change. They are of two pods if one replaced the other."""

    before: Placement | None
    after: Placement | None


class _Groups[GroupT: Hashable, ItemT: Hashable]:
    """Sets of items by group, without empty sets."""

    def __init__(self) -> None:
        self._sets: dict[GroupT, set[ItemT]] = {}

    def __getitem__(self, group: GroupT) -> set[ItemT]:
        return self._sets.get(group) or set()

    def add(self, group: GroupT, item: ItemT) -> None:
        self._sets.setdefault(group, set()).add(item)

    def remove(self, group: GroupT, item: ItemT) -> None:
        self._sets[group].remove(item)
        if not self._sets[group]:
            del self._sets[group]


class WorkloadIndex:
    """The namespaces, pods, Services and slices of a cluster. Each `set_` method returns the changed placements.

    Each pod is placed inside `isolating(key)`. If that suppresses an exception, the pod keeps its previous placement.
    """

    def __init__(self, config: ControllerConfig, isolating: Callable[[Key], Isolation] = no_isolation) -> None:
        self._isolating = isolating
        self.placements: dict[Key, Placement] = {}
        self._config = config
        self._namespaces: dict[str, Object] = {}
        self._localities: dict[str, str] = {}  # by node
        self._services: dict[Key, Service] = {}
        self._listings = Listings()
        self._api_calls: ApiCalls = {}
        self._policies: list[PortPolicy] = []  # they can keep the API server's ports closed
        self._canaries: dict[CanaryId, str] = {}  # the original Service of each
        self._memberships: dict[Key, list[Service]] = {}  # by pod, the Services that select or list it
        self._departures: dict[Key, dict[Key, Departure]] = {}  # by pod, and then by Service
        self._now: float | None = None
        self._node_ports: dict[str, NodePorts] = {}  # by node, because each of its sidecars asks after each change
        self._service_ports = Counter[int]()  # on every node
        self._pods = _Groups[tuple[str, ...], Key]()  # by the groups of `_groups_of`
        self._selectors = _Groups[tuple[str, tuple[tuple[str, str], ...]], Key]()  # Services by namespace and selector
        # By namespace, the label names of each selector with its number of Services. Most Services use the same few.
        self._selector_keys: dict[str, dict[tuple[str, ...], int]] = {}

    def on_node(self, node: str) -> list[Placement]:
        """Return the placements of a node's pods, in the order of their names."""
        return [self.placements[key] for key in sorted(self._pods["node", node])]

    def node_ports(self, placement: Placement) -> NodePorts:
        """Return the ports of a pod's node. The placement may be newer than the stored one."""
        pod, node = placement.pod, placement.pod.spec.node_name
        if self.placements.get(pod.key) != placement:
            others = (one for one in self.on_node(node) if one.pod.key != pod.key)
            return NodePorts((*others, placement), self._config.cluster_name, self._service_ports)
        if node not in self._node_ports:
            self._node_ports[node] = NodePorts(self.on_node(node), self._config.cluster_name, self._service_ports)
        return self._node_ports[node]

    def place(self, pod: Pod, namespace: Object | None = None) -> Placement:
        """Return the placement of any pod without storing it. `namespace` replaces the stored one."""
        name, selecting = pod.metadata.namespace, self._selecting(pod)
        departures = self._departures_of(pod, selecting).values()
        selecting += (departure.service for departure in departures)
        inheritance = Inheritance(selecting, self._canaries)
        placement = place(
            pod,
            namespace or self._namespaces.get(name) or Object(metadata=Metadata(name=name)),
            inheritance.services,
            self._config,
            is_service=lambda service: Key(name, short_name(service, name)) in self._services,
            locality=pod_locality(pod.metadata.labels, self._localities.get(pod.spec.node_name, "")),
        )
        placement = with_departures(inheritance.apply(placement), departures)
        return with_open_ports(placement, self._services, self._api_calls, self._config, self._policies)

    def _place_or_retain(self, pod: Pod) -> Placement:
        """Place a pod, and store the Services that select it and those that it is leaving."""
        with self._isolating(pod.key):
            placement, selecting = self.place(pod), self._selecting(pod)
            if departures := self._departures_of(pod, selecting):
                self._departures[pod.key] = departures
            else:
                self._departures.pop(pod.key, None)
            self._memberships[pod.key] = selecting
            return placement
        self._departures.pop(pod.key, None)  # `handle_timer` needs their Services, which may be gone
        before = self.placements.get(pod.key)
        if before is not None and before.pod.metadata.uid == pod.metadata.uid:
            return replace(before, pod=pod)
        return Placement(pod, is_undecided=True)

    def _selecting(self, pod: Pod) -> list[Service]:
        name, labels = pod.metadata.namespace, pod.metadata.labels
        key_sets = (
            selector_keys
            for selector_keys in self._selector_keys.get(name, ())
            if all(label in labels for label in selector_keys)
        )
        selectors = (tuple((label, labels[label]) for label in selector_keys) for selector_keys in key_sets)
        found = {key: self._services[key] for selector in selectors for key in self._selectors[name, selector]}
        listing = () if GATEWAY_LABEL in labels else self._listings.of_pod(pod, self._services)
        return [*found.values(), *(service for service in listing if service.key not in found)]

    def _selected(self, service: Service) -> set[Key]:
        namespace = service.metadata.namespace
        sets = sorted((self._pods["label", namespace, *pair] for pair in service.spec.selector.items()), key=len)
        listed = self._at(namespace, self._listings.addresses(service))
        return listed | sets[0].intersection(*sets[1:]) if sets else listed

    def _at(self, namespace: str, addresses: Iterable[str]) -> set[Key]:
        return {key for address in addresses for key in self._pods["address", namespace, address]}

    def _departures_of(self, pod: Pod, selecting: list[Service]) -> dict[Key, Departure]:
        """Return the Services that selected a running pod a moment ago, and that still exist."""
        before = self.placements.get(pod.key)
        if self._now is None or before is None or before.workload is None or before.workload.gateway is not None:
            return {}
        if before.pod.metadata.uid != pod.metadata.uid:
            return {}
        found = self._departures.get(pod.key, {}) | {
            service.key: Departure(service=service, labels=before.pod.metadata.labels, since=self._now)
            for service in self._memberships[pod.key]
        }
        staying = {service.key for service in selecting}
        return {key: departure for key, departure in found.items() if key in self._services and key not in staying}

    @property
    def has_departures(self) -> bool:
        return any(self._departures.values())

    def handle_timer(self, now: float) -> list[Change]:
        """Advance the time, and end the departures that are due. Before the first call, pods leave immediately."""
        self._now = now
        left = {key for departures in self._departures.values() for key in departures}
        replaced = {
            key for key in left if any(self.placements[pod].pod.is_ready for pod in self._selected(self._services[key]))
        }
        due = [
            (pod, key)
            for pod, departures in self._departures.items()
            for key, departure in departures.items()
            if now - departure.since >= (LEAVING_S if key in replaced else UNREPLACED_S)
        ]
        for pod, key in due:
            del self._departures[pod][key]
        return self._place_again({pod for pod, _ in due})

    def set_canaries(self, canaries: Iterable[Resource]) -> list[Change]:
        """Store all of Flagger's Canaries."""
        before = self._canaries
        self._canaries = {(canary.metadata.namespace, canary.metadata.uid): original_of(canary) for canary in canaries}
        namespaces = {namespace for (namespace, _), _ in before.items() ^ self._canaries.items()}
        return self._place_again(key for namespace in namespaces for key in self._pods["namespace", namespace])

    def set_api_calls(self, calls: ApiCalls) -> list[Change]:
        """Store the API server's calls to Services."""
        before, self._api_calls = self._api_calls, calls
        changed = (key for key in sorted({*before, *calls}) if before.get(key) != calls.get(key))
        return [change for key in changed for change in self.set_service(key, self._services.get(key))]

    def set_policies(self, policies: Iterable[PortPolicy]) -> list[Change]:
        """Store all security policies."""
        before, self._policies = self._policies, list(policies)
        namespaces = {key.namespace for key in self._api_calls} if before != self._policies else ()
        return self._place_again(key for namespace in namespaces for key in self._pods["namespace", namespace])

    def set_namespace(self, name: str, namespace: Object | None) -> list[Change]:
        """Store a namespace, or remove it."""
        self._namespaces.pop(name, None)
        if namespace is not None:
            self._namespaces[name] = namespace
        return self._place_again(self._pods["namespace", name])

    def set_node(self, name: str, node: Object | None) -> list[Change]:
        """Store a node's locality, or remove it. A cloud provider may label a node after its first pods start."""
        before, after = self._localities.pop(name, ""), node_locality(node, self._config)
        if after:
            self._localities[name] = after
        return [] if before == after else self._place_again(self._pods["node", name])

    def set_pod(self, key: Key, pod: Pod | None) -> list[Change]:
        """Store a pod, or remove it."""
        before, after = self.placements.get(key), None if pod is None else self._place_or_retain(pod)
        if pod is None:
            self._departures.pop(key, None)
            self._memberships.pop(key, None)
        if before == after:
            return []
        for one in filter(None, (before, after)):
            self._node_ports.pop(one.pod.spec.node_name, None)
        for group in _groups_of(self.placements.pop(key)) if before else ():
            self._pods.remove(group, key)
        if after is not None:
            self.placements[key] = after
            for group in _groups_of(after):
                self._pods.add(group, key)
        return [Change(before, after)]

    def set_service(self, key: Key, service: Service | None) -> list[Change]:
        """Store a Service, or remove it."""
        before = self._services.pop(key, None)
        if service is not None:
            self._services[key] = service
        concerned: set[Key] = set()
        if (before is None) != (service is None):
            concerned = set(self._pods["account", *key])
            concerned |= {pod for pod, departures in self._departures.items() if key in departures}
        for one, count in ((before, -1), (service, 1)):
            if one is not None and one.spec.selector:
                selector = tuple(sorted(one.spec.selector.items()))
                self._count(key, selector, count)
            if one is not None:
                concerned |= self._selected(one)
        return self._place_again(concerned) + self._reserve(service_node_ports(before), service_node_ports(service))

    def set_slice(self, key: Key, part: EndpointSlice | None) -> list[Change]:
        """Store an EndpointSlice, or remove it."""
        concerned: set[Key] = set()
        for version in self._listings.set_slice(key, part):
            if version.service in self._services and is_written(version, self._services[version.service]):
                concerned |= self._at(key.namespace, version.addresses)
        return self._place_again(concerned)

    def _reserve(self, before: set[int], after: set[int]) -> list[Change]:
        """Store the node ports of a Service. Return, as changed, the placements that may get other ports."""
        if before == after or not self._config.node_ports:
            return []
        self._service_ports += Counter(after)
        self._service_ports -= Counter(before)
        self._node_ports.clear()
        return [Change(one, one) for one in self.placements.values() if one.workload]

    def _count(self, key: Key, selector: tuple[tuple[str, str], ...], count: int) -> None:
        (self._selectors.add if count > 0 else self._selectors.remove)((key.namespace, selector), key)
        key_sets, selector_keys = (
            self._selector_keys.setdefault(key.namespace, {}),
            tuple(label for label, _ in selector),
        )
        key_sets[selector_keys] = key_sets.get(selector_keys, 0) + count
        if not key_sets[selector_keys]:
            del key_sets[selector_keys]
        if not key_sets:
            del self._selector_keys[key.namespace]

    def _place_again(self, keys: Iterable[Key]) -> list[Change]:
        return [change for key in sorted(keys) for change in self.set_pod(key, self.placements[key].pod)]


def _groups_of(placement: Placement) -> Iterator[tuple[str, ...]]:
    pod, namespace = placement.pod, placement.pod.metadata.namespace
    yield "namespace", namespace
    yield "node", pod.spec.node_name
    yield from (("address", namespace, address) for address in pod.addresses)
    yield "account", namespace, service_account(pod)
    yield from (("label", namespace, name, value) for name, value in pod.metadata.labels.items())
