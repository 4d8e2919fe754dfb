"""Assembles a pod's settings. An invalid value is reported and left out, which never exempts more traffic."""

from collections.abc import Callable
from functools import partial
from typing import Final

from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.objects import Metadata, Object, Pod
from mesh.kubernetes.pod_settings import keys, values
from mesh.kubernetes.pod_settings.selection import has_container, select_mode
from mesh.kubernetes.settings import (
    GATEWAY_LABEL,
    REDIRECT_CONTAINER,
    SIDECAR_CONTAINER,
    SIDECAR_REQUESTS,
    STOP_DELAY_S,
    DeclaredUpstream,
    Exclusions,
    PodSettings,
    SidecarResources,
)

PROBLEMS_MAX: Final = 20  # each becomes an event


def pod_settings(pod: Pod, namespace: Object, config: ControllerConfig, *, is_new: bool = False) -> PodSettings:
    """Return the settings of a pod. `is_new` is true during injection, when the pod can still get a sidecar."""
    if GATEWAY_LABEL in pod.metadata.labels and has_container(pod, SIDECAR_CONTAINER):
        return PodSettings("sidecar")
    problems: list[str] = []
    mode = select_mode(pod, namespace.metadata, config, problems, is_new=is_new)
    problems += keys.ignored_keys(pod.metadata, namespace.metadata, is_in_mesh=mode is not None)
    if mode is None:
        return PodSettings(problems=tuple(problems[:PROBLEMS_MAX]))
    reader = _Reader(pod.metadata, namespace.metadata, problems)
    by_default = config.injection.transparent_proxy or mode == "node"
    is_transparent = reader.one("transparent-proxy", values.boolean, absent=by_default, invalid=True)
    if mode == "node" and not is_transparent:
        problems.append("node mode always redirects connections. To turn the transparent proxy off, use sidecar mode")
    if mode == "sidecar" and not is_new:
        is_transparent = has_container(pod, REDIRECT_CONTAINER)  # the annotations may have changed since
    resources, chosen_requests = _resources(reader, config.injection.resources)
    return PodSettings(
        mode=mode,
        service=next(iter(reader.each("identity", values.name)), ""),
        upstreams=_upstreams(reader, pod),
        exclusions=_exclusions(reader, config.virtual_network),
        is_transparent=is_transparent or mode == "node",
        rewrites_probes=reader.one("rewrite-probes", values.boolean, absent=True, invalid=True),
        stop_delay_s=reader.one("stop-delay-seconds", values.seconds, absent=STOP_DELAY_S, invalid=STOP_DELAY_S),
        resources=resources,
        chosen_requests=chosen_requests,
        problems=tuple(problems[:PROBLEMS_MAX]),
    )


class _Reader:
    """The annotations of a pod, with those of its namespace as defaults."""

    def __init__(self, pod: Metadata, namespace: Metadata, problems: list[str]) -> None:
        self.annotations = pod.annotations
        self.problems = problems
        self._namespace = namespace

    def one[T](self, setting: str, parse: Callable[[str], T], *, absent: T, invalid: T) -> T:
        """Return the value of a setting, or the value that stands in for an absent or an invalid one."""
        key, text = self._find(setting)
        if key == keys.ISTIO_INTERCEPTION:
            text = {"REDIRECT": "true", "NONE": "false"}.get(text, "")
            if not text:
                self.problems.append(f"{key} has no effect: Mesh supports only REDIRECT and NONE")
                return invalid
        return next(iter(self.parsed(key, text.strip(), parse)), invalid) if key else absent

    def each[T](self, setting: str, parse: Callable[[str], T]) -> tuple[T, ...]:
        """Return the valid items of a setting that is a list, without duplicates."""
        key, text = self._find(setting)
        listed = [item for found in self.parsed(key, text, values.items) for item in found]
        return tuple(dict.fromkeys(value for item in listed for value in self.parsed(key, item, parse)))

    def parsed[T](self, key: str, text: str, parse: Callable[[str], T]) -> tuple[T, ...]:
        """Return the parsed value as the only item, or report it and return no item."""
        try:
            return (parse(text),)
        except ConfigError as error:
            self.problems.append(f"{key}: {error}. This value has no effect")
            return ()

    def _find(self, setting: str) -> tuple[str, str]:
        """Return the key and the value that take precedence, or two empty strings."""
        own, *_ = names = keys.SETTINGS[setting]
        given = [(key, self.annotations[key]) for key in names if key in self.annotations]
        self.problems += (
            f"{key} has no effect, because {given[0][0]} takes precedence. Remove one of them"
            for key, text in given[1:]
            if text != given[0][1]
        )
        if own in self._namespace.annotations and setting != "identity":
            given.append((own, self._namespace.annotations[own]))
        if keys.CONSUL_TRANSPARENT in names and keys.CONSUL_TRANSPARENT in self._namespace.labels:
            given.append((keys.CONSUL_TRANSPARENT, self._namespace.labels[keys.CONSUL_TRANSPARENT]))
        return given[0] if given else ("", "")


def _upstreams(reader: _Reader, pod: Pod) -> tuple[DeclaredUpstream, ...]:
    named = {port.name: port.container_port for one in pod.spec.containers for port in one.ports if port.name}
    parse = partial(values.upstream, namespace=pod.metadata.namespace or "default", named_ports=named)
    by_port: dict[int, DeclaredUpstream] = {}
    for upstream in reader.each("upstreams", parse):
        first = by_port.setdefault(upstream.local_port, upstream)
        if first is not upstream:
            reader.problems.append(
                f"the upstream {upstream.service} has no effect, because {first.service} already uses port "
                f"{first.local_port}. Choose another port"
            )
    return tuple(by_port.values())


def _exclusions(reader: _Reader, virtual_network: str) -> Exclusions:
    annotations = reader.annotations
    networks = reader.each("exclude-outbound-cidrs", values.network)
    included = annotations.get(keys.ISTIO_INCLUDED_NETWORKS, "*")
    if included.strip() != "*" and keys.ISTIO_INCLUDED_OUTBOUND_PORTS in annotations:
        # Following one without the other would exempt connections that Istio redirects.
        reader.problems.append(
            f"{keys.ISTIO_INCLUDED_NETWORKS} has no effect together with {keys.ISTIO_INCLUDED_OUTBOUND_PORTS}"
        )
    else:
        networks += next(iter(reader.parsed(keys.ISTIO_INCLUDED_NETWORKS, included, values.other_networks)), ())
    if annotations.get(keys.ISTIO_INCLUDED_INBOUND_PORTS, "*").strip() != "*":
        reader.problems.append(
            f"{keys.ISTIO_INCLUDED_INBOUND_PORTS} has no effect: all ports are redirected, except those in "
            f"{keys.SETTINGS['exclude-inbound-ports'][0]}"
        )
    return Exclusions(
        inbound_ports=reader.each("exclude-inbound-ports", values.port),
        outbound_ports=reader.each("exclude-outbound-ports", values.port),
        outbound_networks=networks,
        users=reader.each("exclude-uids", values.user_id),
        virtual_network=virtual_network,
    )


def _resources(reader: _Reader, defaults: SidecarResources) -> tuple[SidecarResources, tuple[str, ...]]:
    """Return the sidecar's resources, and the names of the requests that a user has chosen.

    A default yields to an annotation if the request would exceed the limit.
    """
    requests, limits = dict(defaults.requests), dict(defaults.limits)
    chosen = {name for name, request in requests.items() if request != SIDECAR_REQUESTS.get(name)}
    for name in ("cpu", "memory"):
        if request := reader.one(f"sidecar-{name}-request", values.quantity, absent="", invalid=""):
            requests[name] = request
            chosen.add(name)
        if limit := reader.one(f"sidecar-{name}-limit", values.quantity, absent="", invalid=""):
            limits[name] = limit
        if limit and not values.amount(limit):
            del limits[name]  # zero means no limit, as in consul-k8s
        if not (request or limit) or name not in requests or name not in limits:
            continue
        if values.amount(str(requests[name])) > values.amount(str(limits[name])):
            if request and limit:
                reader.problems.append(f"the sidecar's {name} request {request} exceeds its limit, so it is {limit}")
            requests[name] = limits[name] = limit or request
    return SidecarResources(requests, limits), tuple(sorted(chosen))
