"""The API of Docker or Podman, and what each engine stores about a container that is about to start.

An engine locks a container while the runtime starts it, so the labels cannot come from `inspect`. After a reboot,
Docker even starts containers before it serves its API.
"""

import json
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import httpx
import msgspec
import trio

from agent.common.http.api_client import AgentClient, Params
from agent.system.files import replace_file
from mesh.errors import LimitExceeded, MeshError, NotFound, ProtocolError, Refused, Unreachable
from mesh.workloads.labels import RUNTIME, Labels, is_labelled, mesh_labels, operator_labels, parse_labels
from mesh.workloads.neighbours import Member, Neighbours

T = TypeVar("T")

_ENGINES_HOSTS_FILE: Final = re.compile(r".*/[0-9a-f]{64}/(userdata/)?hosts")
_DOCKER_FILE: Final = "config.v2.json"
_PODMAN_FILES: Final = "*containers.json"  # newer releases have a second one for `--rm`
_IMAGE_LABELS_FILE: Final = "mesh-image-labels.json"  # beside the hosts file, so that the engine removes it
FILE_BYTES_MAX: Final = 4 << 20  # an image chooses the size of its labels and its environment
RESPONSE_BYTES_MAX: Final = 32 << 20
_IMAGE_WAIT_S: Final = 10.0
_WITHOUT_DNS: Final = ("bridge", "podman", "host", "none")
_EVENTS: Final = {
    "type": ["container"],
    "event": ["create", "start", "health_status", "pause", "unpause", "rename", "die", "destroy", "remove"],
}
_JOURNAL_ATTEMPTS: Final = 20  # Podman's event passes through the journal
_JOURNAL_RETRY_S: Final = 0.1


class _Healthcheck(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    test: list[str] | None = None


class Config(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The settings of a container."""

    labels: dict[str, str] | None = None
    healthcheck: _Healthcheck | None = None
    stop_signal: str | int = ""

    @property
    def has_healthcheck(self) -> bool:
        """True unless the image has no HEALTHCHECK, or it is disabled."""
        return self.healthcheck is not None and (self.healthcheck.test or ["NONE"])[0] != "NONE"


class _Health(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    status: str = ""


class _State(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    running: bool = False
    paused: bool = False
    pid: int = 0
    error: str = ""
    health: _Health | None = None


class _RestartPolicy(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    name: str = ""


class _HostConfig(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    runtime: str = ""
    port_bindings: dict[str, object] | None = None
    restart_policy: _RestartPolicy | None = None


class _Endpoint(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    aliases: list[str] | None = None


class _NetworkSettings(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    networks: dict[str, _Endpoint | None] | None = None


class _Image(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    config: Config | None = None


class _StoredContainer(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    image: str = ""


class Details(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The result of `inspect`. Docker's own file has the same name and settings."""

    name: str
    config: Config
    image: str = ""  # its ID
    state: _State = msgspec.field(default_factory=_State)
    host_config: _HostConfig = msgspec.field(default_factory=_HostConfig)
    network_settings: _NetworkSettings | None = None

    def published_ports(self, protocol: str) -> set[int]:
        """Return the container's `tcp` or `udp` ports that the engine publishes on the host."""
        found = (re.fullmatch(f"([0-9]+)/{protocol}", port) for port in self.host_config.port_bindings or ())
        return {int(one[1]) for one in found if one}

    @property
    def dns_names(self) -> dict[str, frozenset[str]]:
        """Its names in each network that has DNS."""
        return {
            network: frozenset(name.lower() for name in (self.name.lstrip("/"), *((one and one.aliases) or ())))
            for network, one in ((self.network_settings or _NetworkSettings()).networks or {}).items()
            if network not in _WITHOUT_DNS
        }

    @property
    def should_run(self) -> bool:
        """True if the container always restarts, and the engine has given up because a start failed."""
        policy = self.host_config.restart_policy or _RestartPolicy()
        has_failed = self.host_config.runtime == RUNTIME and bool(self.state.error) and not self.state.running
        return has_failed and policy.name in ("always", "unless-stopped")


class Summary(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A row of the list of containers."""

    id: str
    state: str
    image: str = msgspec.field(name="ImageID", default="")
    labels: dict[str, str] | None = None
    names: list[str] | None = None
    network_settings: _NetworkSettings | None = None


class _Actor(msgspec.Struct, frozen=True, kw_only=True):
    id: str = msgspec.field(name="ID")
    attributes: dict[str, str] = msgspec.field(name="Attributes", default_factory=dict)


class _Event(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    actor: _Actor


class RuntimeState(msgspec.Struct, frozen=True, kw_only=True):
    """The output of the runtime's `state`."""

    id: str
    pid: int
    bundle: str
    annotations: dict[str, str] | None = None

    def read_bundle(self) -> "Bundle":
        """Return the container's configuration. Raises MeshError or OSError."""
        return _read(Path(self.bundle, "config.json"), Bundle)


class _Mount(msgspec.Struct, frozen=True, kw_only=True):
    destination: str
    source: str = ""


class _Namespace(msgspec.Struct, frozen=True, kw_only=True):
    type: str
    path: str = ""


class _Linux(msgspec.Struct, frozen=True, kw_only=True):
    namespaces: list[_Namespace] = []


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """The runtime's configuration of a container."""

    linux: _Linux
    hostname: str = ""
    mounts: list[_Mount] = []

    @property
    def network_path(self) -> str:
        """The path of the existing network namespace that the container joins, or ""."""
        return next((one.path for one in self.linux.namespaces if one.type == "network"), "")

    def hosts_file(self) -> Path:
        """Return the engine's file behind /etc/hosts. Raises Refused for any other, which is not Mesh's to edit."""
        sources = [one.source for one in self.mounts if one.destination == "/etc/hosts"]
        if not sources or not _ENGINES_HOSTS_FILE.fullmatch(sources[-1]):
            raise Refused("its /etc/hosts is not the engine's; remove that mount or --no-hosts, and use extra_hosts")
        return Path(sources[-1])


def decode(data: bytes | str, as_type: type[T]) -> T:
    """Decode JSON from an engine or a runtime. Raises ProtocolError."""
    try:
        return msgspec.json.decode(data, type=as_type)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"invalid data from the container engine: {error}") from error


def _read(path: Path, as_type: type[T]) -> T:
    if path.stat().st_size > FILE_BYTES_MAX:
        raise LimitExceeded(f"{path} has over {FILE_BYTES_MAX} bytes; shorten the labels or the environment")
    return decode(path.read_bytes(), as_type)


class _LimitedStream(httpx.AsyncByteStream):
    """The body of a response, with a limit on each line. An engine sends each JSON value as one line."""

    def __init__(self, stream: httpx.AsyncByteStream) -> None:
        self._stream = stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        size = 0
        async for chunk in self._stream:
            size = len(chunk) + (0 if b"\n" in chunk else size)
            if size > RESPONSE_BYTES_MAX:
                raise LimitExceeded(f"a response of the container engine has over {RESPONSE_BYTES_MAX} bytes")
            yield chunk

    async def aclose(self) -> None:
        await self._stream.aclose()


async def _limit_response(response: httpx.Response) -> None:
    assert isinstance(response.stream, httpx.AsyncByteStream)
    response.stream = _LimitedStream(response.stream)


class Engine:
    """A client of Docker's API. Its methods raise MeshError.

    It connects only while the file `proof` exists, because a connection would make systemd start a stopped Docker.
    """

    def __init__(self, name: str, socket: str, proof: str) -> None:
        self.name = name
        self._proof = Path(proof)
        transport = httpx.AsyncHTTPTransport(uds=socket, verify=False)
        self._http = httpx.AsyncClient(base_url="http://localhost", transport=transport, timeout=None, trust_env=False)
        self._http.event_hooks["response"].append(_limit_response)
        self._client = AgentClient(self._http, name=name)
        self._listed: list[Summary] | None = None
        self._images: dict[str, dict[str, str]] = {}  # their labels for Mesh, by ID
        self._neighbours = Neighbours({})
        self._changes = 0  # counts starts and lists, which outdate the neighbours
        self._loaded_at = -1
        self._loading = trio.Lock()

    async def containers(self) -> list[Summary]:
        """Return all containers, running or not."""
        self._changes += 1  # Docker's files are readable even if the list fails
        listed = self._listed = decode(await self._call("GET", "/containers/json", {"all": 1}), list[Summary])
        self._changes += 1
        self._images = {one.image: self._images[one.image] for one in listed if one.image in self._images}
        return listed

    @property
    def knows_neighbours(self) -> bool:
        """False while `neighbours` would return none of the existing containers."""
        return True

    async def neighbours(self, hosts_file: Path, enrolled: Callable[[str], Labels | None]) -> Neighbours:
        """Return the containers, also while a start is held. `hosts_file` is that of any one.

        `enrolled` returns the labels with which a container runs in the mesh, by its ID.
        """
        async with self._loading:
            if (changes := self._changes) != self._loaded_at:
                members = {}
                for container_id, details, folder in self._all_details(hosts_file):
                    labels = enrolled(container_id)
                    if labels is None and is_labelled(details.config.labels or {}):
                        with suppress(MeshError, OSError):  # its start reports that
                            labels = await self.labels(details, folder)
                    members[container_id] = Member(names=details.dns_names, labels=labels)
                    await trio.lowlevel.checkpoint()
                self._neighbours, self._loaded_at = Neighbours(members), changes
            return self._neighbours

    def _all_details(self, hosts_file: Path) -> Iterator[tuple[str, Details, Path | None]]:
        """Yield the ID, the details and the folder of each container. Docker's list has no aliases."""
        for folder in hosts_file.parents[1].iterdir():
            with suppress(OSError, MeshError):  # it is being created or removed
                yield folder.name, _read(folder / _DOCKER_FILE, Details), folder

    async def labels(self, details: Details, folder: Path | None) -> Labels:
        """Return the settings that the operator has given a container. Raises MeshError or OSError.

        The container's `folder` stores its image's labels, for a start before Docker's API, or without the image.
        """
        of_image = None
        with suppress(OSError, ProtocolError):
            of_image = _read(folder / _IMAGE_LABELS_FILE, dict[str, str]) if folder else None
        if of_image is None:
            of_image = await self._image_labels(details.image) if details.image else {}
            if folder:
                replace_file(folder / _IMAGE_LABELS_FILE, msgspec.json.encode(of_image), durable=False)
        return parse_labels(operator_labels(details.config.labels or {}, of_image))

    async def _image_labels(self, image: str) -> dict[str, str]:
        with trio.move_on_after(_IMAGE_WAIT_S):
            if image not in self._images:
                config = decode(await self._call("GET", f"/images/{image}/json"), _Image).config
                self._images[image] = mesh_labels((config or Config()).labels or {})
            return self._images[image]
        raise Unreachable(f"{self.name} did not report the labels of its image in time; start it again")

    async def inspect(self, container_id: str) -> Details:
        """Return a container's details. This waits while the container starts or gets a signal."""
        return decode(await self._call("GET", f"/containers/{container_id}/json"), Details)

    async def start(self, container_id: str) -> None:
        """Start a container."""
        await self._call("POST", f"/containers/{container_id}/start")

    async def follow(self, changed: Callable[[str], None]) -> None:
        """Call `changed` with "" once connected, and then with the container of each event, until the stream ends."""
        self._require_running()
        try:
            async with self._http.stream("GET", "/events", params={"filters": json.dumps(_EVENTS)}) as response:
                response.raise_for_status()
                changed("")
                async for line in response.aiter_lines():
                    changed(decode(line, _Event).actor.id)
        except httpx.HTTPError as error:
            raise Unreachable(f"cannot follow the events of {self.name}: {error}") from error

    async def describe(self, state: RuntimeState, hosts_file: Path) -> Details:
        """Return the name and the settings of a container whose start is held. Raises MeshError or OSError."""
        self._changes += 1
        return _read(hosts_file.parents[1] / state.id / _DOCKER_FILE, Details)

    def _require_running(self) -> None:
        if not self._proof.exists():
            raise Unreachable(f"{self.name} has no {self._proof}; run `mesh workloads enable`")

    async def _call(self, method: str, path: str, params: Params | None = None) -> bytes:
        self._require_running()
        return await self._client.call(method, path, None, params)


class Podman(Engine):
    """Podman, through the API that it shares with Docker."""

    @property
    def knows_neighbours(self) -> bool:
        return self._listed is not None

    def _all_details(self, hosts_file: Path) -> Iterator[tuple[str, Details, Path | None]]:
        """Yield the containers of the latest list, because a new list would wait for a held start."""
        for one in self._listed or ():
            name, config = next(iter(one.names or ()), ""), Config(labels=one.labels)
            yield (
                one.id,
                Details(name=name, config=config, image=one.image, network_settings=one.network_settings),
                None,
            )

    async def describe(self, state: RuntimeState, hosts_file: Path) -> Details:
        """Return the name and labels from the event `init`. Health counts as pending until the first `inspect`."""
        filters = json.dumps({"container": [state.id], "event": ["init"]})
        for _ in range(_JOURNAL_ATTEMPTS):
            if events := (await self._call("GET", "/events", {"stream": "false", "filters": filters})).splitlines():
                labels = decode(events[-1], _Event).actor.attributes
                config = Config(labels=labels, healthcheck=_Healthcheck(test=["CMD"]))
                return Details(name=labels.get("name", ""), config=config, image=_podman_image(state))
            await trio.sleep(_JOURNAL_RETRY_S)
        raise NotFound("Podman logged no event with its labels; set events_logger to journald or file")


def _podman_image(state: RuntimeState) -> str:
    """Return the ID of a container's image, or "" for `--rootfs`. An event has only its name, which can move."""
    for path in Path(state.bundle).parents[1].glob(_PODMAN_FILES):
        for one in _read(path, list[_StoredContainer]):
            if one.id == state.id:
                return one.image
    raise NotFound("Podman's storage does not list its image; do not use --transient-store")
