"""The pods whose sidecar or guard comes from a release before PREVIOUS."""

from collections.abc import Collection, Iterable, Iterator

from agent.cluster.gossip.servers import is_too_old
from agent.kubernetes.upgrade.releases import release_order
from agent.upgrade.change import Change, format_names
from agent.upgrade.members import Members
from mesh.agent_levels import PREVIOUS
from mesh.kubernetes.enrollment.names import node_name
from mesh.kubernetes.objects import Container, InitContainer, Pod, PodSpec
from mesh.kubernetes.settings import GUARD_CONTAINER, SIDECAR_CONTAINER


class _Container(Container, frozen=True, kw_only=True):
    image: str = ""


class _InitContainer(InitContainer, frozen=True, kw_only=True):
    image: str = ""


class _Spec(PodSpec, frozen=True, kw_only=True):
    containers: tuple[_Container, ...] = ()
    init_containers: tuple[_InitContainer, ...] = ()


class PodWithImages(Pod, frozen=True, kw_only=True):
    """A pod, with the images of its containers."""

    spec: _Spec = _Spec()

    @property
    def all_containers(self) -> tuple[_Container | _InitContainer, ...]:
        return (*self.spec.containers, *self.spec.init_containers)


def old_pods(
    pods: Iterable[PodWithImages], members: Members, current_images: Collection[str], cluster_name: str
) -> Iterator[Change]:
    """Yield the pods with such a container, by namespace. `current_images` are known to be no older."""
    found: dict[tuple[str, str, str, bool | None], list[str]] = {}
    for pod in pods:
        for container in () if pod.is_finished else pod.all_containers:
            if container.name not in (SIDECAR_CONTAINER, GUARD_CONTAINER):
                continue
            tags = members.lan.get(node_name(pod, cluster_name))
            is_old: bool | None
            if container.name == SIDECAR_CONTAINER and tags is not None:
                is_old = is_too_old(tags)
            else:
                is_old = False if container.image in current_images else _has_old_tag(container.image)
            if is_old is not False:
                group = pod.key.namespace, container.name, container.image, is_old
                found.setdefault(group, []).append(str(pod.key))
    for (_namespace, name, image, is_old), names in found.items():
        origin = "comes from a release" if is_old else "has an unknown release, which may be"
        yield Change(
            kind="member" if is_old else "unknown",
            subject=f"Pod {format_names(names)}",
            text=f"its container {name} ({image}) {origin} before {PREVIOUS.name}",
            fix=f"recreate the pod under {PREVIOUS.name}; first repeat `mesh k8s inject` if that added the container",
        )


def _has_old_tag(image: str) -> bool | None:
    """Return whether an image's tag is a release before PREVIOUS, or None if it is no release."""
    order = release_order(image.partition("@")[0].rpartition("/")[2].partition(":")[2])
    return None if order is None else order == "older"
