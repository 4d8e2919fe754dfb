"""The record of a Compose project: its services, aliases and callers, whether or not a container runs.

A service is *declared* by the project's files, which anybody may have edited, so a declaration grants nothing. It is
*defined* by its newest container, or by a later `mesh compose add`. One-off containers define nothing.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from mesh.workloads.labels import ALLOW, COMPOSE_PROJECT, COMPOSE_SERVICE, UPSTREAMS, Labels


class Deployed(msgspec.Struct, frozen=True, kw_only=True):
    """A container of the project that has the runtime, running or not."""

    compose_service: str
    labels: Labels
    created_at: float  # Unix time


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """The labels that are in effect for one Compose service."""

    labels: Labels
    seen: tuple[float, ...] = ()  # the creation times of its containers; any other one is a deployment
    alias_versions: dict[str, int] = {}  # the `version` at which each alias got its target


class Effects(msgspec.Struct, frozen=True, kw_only=True):
    """The callers that one service admits, and the names that its aliases reserve."""

    callers: tuple[str, ...] = ()
    targets: tuple[str, ...] = ()


class AddedProject(msgspec.Struct, frozen=True, kw_only=True):
    """One project on one host. Services are keyed by their names in Compose. Fields are only added, with defaults."""

    name: str
    override: str
    outside: tuple[str, ...] = ()  # the services that cannot join
    written_at: float = 0.0  # the Unix time of the override; an older container only awaits `docker compose up`
    services: tuple[str, ...] = ()  # the names in the mesh of all that `mesh compose remove` takes out
    folder: str = ""  # in which Compose runs, or "" if that is unknown
    files: tuple[str, ...] = ()  # of `-f`
    env_files: tuple[str, ...] = ()
    name_flag: str = ""  # of `-p`
    variables: dict[str, str] = {}  # Compose's own, such as COMPOSE_FILE
    commanded_at: float = 0.0  # the Unix time of the latest `mesh compose add`
    needs_shell: bool = False  # variables that only the command sees select its services
    own_runtime: tuple[str, ...] = ()  # the services that have the runtime without Mesh's lines in the override
    claimed: tuple[str, ...] = ()  # the names in the mesh that the agent has accepted for it
    declared: dict[str, Labels] = {}
    definitions: dict[str, Definition] = {}
    version: int = 0  # counts the changes of aliases
    applied: dict[str, Effects | None] = {}  # what the servers have, by the name in the mesh; None if only a part
    retired: tuple[str, ...] = ()  # the former names in the mesh for which rules may remain
    edits_files: bool = False  # the commands add and remove the runtime in the project's own files
    subfolder: str = ""  # of the first Compose file, relative to `folder`

    def includes(self, labels: Mapping[str, str]) -> bool:
        """Return whether a container with these labels should be in the mesh. An image has no `working_dir`."""
        is_own = f"{COMPOSE_PROJECT}.working_dir" in labels and labels.get(COMPOSE_PROJECT) == self.name
        return is_own and labels.get(COMPOSE_SERVICE) not in self.outside

    def folder_of(self, labels: Mapping[str, str]) -> str:
        """Return the folder from which a container was deployed. Its label has that of the first Compose file."""
        return labels.get(f"{COMPOSE_PROJECT}.working_dir", self.folder).removesuffix(f"/{self.subfolder}") or "/"

    def repair_advice(self, labels: Mapping[str, str], created_at: float) -> str:
        """Return how a container that was created without the runtime gets into the mesh."""
        if (folder := self.folder_of(labels)) == self.folder and created_at < self.written_at:
            return "it joins at the next `docker compose up -d`"
        return (
            f"run `cd {shlex.quote(folder)} && mesh compose add` with any flags that you give Compose, and then the "
            "`docker compose up -d` that it prints; for later deployments, commit `runtime: mesh` in the service's file"
        )

    def names(self) -> set[str]:
        """Return the names in the mesh of the defined services."""
        return {definition.labels.service for definition in self.definitions.values()}

    def derives(self, service: str) -> bool:
        """Return whether the project has this name in the mesh, and no label `mesh.service` sets it."""
        return {own.labels.is_automatic for own in self.definitions.values() if own.labels.service == service} == {True}

    def effects(self, service: str) -> Effects:
        """Return the effects of the labels of all Compose services with this name in the mesh."""
        own = [definition.labels for definition in self.definitions.values() if definition.labels.service == service]
        return Effects(
            callers=tuple(sorted({caller for labels in own for caller in labels.callers})),
            targets=tuple(sorted({target for labels in own for target in labels.upstreams.values()})),
        )

    def callers(self) -> dict[str, tuple[str, ...]]:
        """Return the callers from `mesh.allow`, by the name in the mesh of each service that has some."""
        return {name: callers for name in self.names() if (callers := self.effects(name).callers)}

    def pending(self) -> list[str]:
        """Return the names whose effects are not applied. A container that was denied its name has none."""
        own = sorted(self.names().intersection(self.claimed))
        return [name for name in own if self.effects(name) != self.applied.get(name, Effects())]

    def guest_labels(self, compose_service: str, own: Labels, *, is_hook: bool) -> Labels:
        """Return the labels that decide about a container without the runtime. A hook lacks those of its service."""
        known = {name: definition.labels for name, definition in self.definitions.items()}
        labels = (self.declared | known).get(compose_service, own) if is_hook else own
        namesakes = (other for other in (*known.values(), *self.declared.values()) if other.service == labels.service)
        return replace(labels, egress=next((other.egress for other in (own, *namesakes) if other.egress), ()))

    def aliases(self, compose_service: str = "") -> dict[str, str]:
        """Return the target of each alias. A service's own label comes first, and then the latest change."""
        ranked = sorted(
            (name == compose_service, definition.alias_versions.get(alias, 0), alias, target)
            for name, definition in self.definitions.items()
            for alias, target in definition.labels.upstreams.items()
        )
        return {alias: target for _, _, alias, target in ranked}

    def upstream_targets(self) -> set[str]:
        """Return the services to which any alias leads."""
        return {target for definition in self.definitions.values() for target in definition.labels.upstreams.values()}

    def with_containers(self, containers: Iterable[Deployed]) -> AddedProject:
        """Return the record after a look at all its containers. A restart of an old one changes nothing."""
        replicas = sorted(
            (container for container in containers if not container.labels.is_one_off),
            key=lambda container: container.created_at,
        )
        result, has_deployment, times = self, False, dict[str, tuple[float, ...]]()
        for container in replicas:
            name, former = container.compose_service, self.definitions.get(container.compose_service)
            times[name] = (*times.get(name, ()), container.created_at)
            if former is None or (container.created_at not in former.seen and container.created_at > self.commanded_at):
                result, has_deployment = result._defining({name: container.labels}), True
        return result._keeping(
            {
                name: replace(definition, seen=times.get(name, ()))
                for name, definition in result.definitions.items()
                if name in times or name in self.declared or not (has_deployment or definition.seen)
            }
        )

    def with_command(self, declared: Mapping[str, Labels], optional: Collection[str] = ()) -> AddedProject:
        """Return the record after `mesh compose add`. The `optional` services, of profiles, wait for a deployment.

        A container keeps its name until it is replaced, so the callers of that name stay until then.
        """
        new = {}
        for name, labels in declared.items():
            former = self.definitions.get(name)
            if former and former.seen and former.labels.service != labels.service:
                new[name] = replace(former.labels, upstreams=labels.upstreams)
            elif former or name not in optional:
                new[name] = labels
        result = replace(self, declared=dict(declared))._defining(new)
        return result._keeping(
            {name: definition for name, definition in result.definitions.items() if name in declared or definition.seen}
        )

    def changes_since(self, former: AddedProject) -> Iterator[str]:
        """Yield a line for each list of callers and each alias that differs."""
        for name in sorted(self.names() | former.names()):
            if (callers := self.effects(name).callers) != former.effects(name).callers:
                yield f"Callers of {name}: {', '.join(callers) or 'none'}"
        for alias in sorted({alias for alias, _ in self.aliases().items() ^ former.aliases().items()}):
            yield f"Alias {alias}: {self.aliases().get(alias, 'removed')}"

    def departed(self) -> set[str]:
        """Return the names in the mesh that the project has had, and that its files no longer have."""
        current = {
            self.definitions[name].labels.service if name in self.definitions else labels.service
            for name, labels in self.declared.items()
        }
        return {*self.names(), *self.retired} - current

    def disagreements(self, running: Iterable[Deployed] = ()) -> Iterator[str]:
        """Yield the aliases with several targets, and the containers whose labels are overruled against the files."""
        for alias, target in sorted(self.aliases().items()):
            targets = {name: own.labels.upstreams.get(alias) for name, own in sorted(self.definitions.items())}
            if set(targets.values()) - {target, None}:
                listed = ", ".join(f"{name} has {alias}={own}" for name, own in targets.items() if own)
                yield f"its labels {UPSTREAMS} disagree ({listed}), and its other services reach {target}; keep one"
        for container in running:
            name = container.compose_service
            if name in self.definitions and name in self.declared and not container.labels.is_one_off:
                own, declared = _shared(container.labels), _shared(self.declared[name])
                for key, value in _shared(self.definitions[name].labels).items():
                    if value not in (own[key], declared[key]):
                        yield (
                            f"{key}={value} is in effect for {name}, unlike in its files and in a running container; "
                            "apply the files with `mesh compose add`"
                        )

    def _defining(self, new: Mapping[str, Labels]) -> AddedProject:
        definitions, version = dict(self.definitions), self.version
        for name, labels in new.items():
            former = definitions.get(name) or Definition(labels=replace(labels, upstreams={}))
            kept = {alias for alias, _ in labels.upstreams.items() & former.labels.upstreams.items()}
            versions = {
                alias: former.alias_versions.get(alias, 0) if alias in kept else self.version + 1
                for alias in labels.upstreams
            }
            definitions[name] = replace(former, labels=labels, alias_versions=versions)
            version = max((version, *versions.values()))
        return replace(self._keeping(definitions), version=version)

    def _keeping(self, definitions: dict[str, Definition]) -> AddedProject:
        result = replace(self, definitions=definitions)
        return replace(result, retired=tuple(sorted({*self.retired, *self.names()} - result.names())))


def labelled_paths(labels: Mapping[str, str], key: str) -> tuple[str, ...]:
    """Return the paths in a label that Compose gives its containers: `config_files` or `environment_file`."""
    return tuple(filter(None, labels.get(f"{COMPOSE_PROJECT}.{key}", "").split(",")))


def _shared(labels: Labels) -> dict[str, str]:
    return {
        ALLOW: ",".join(sorted(labels.callers)),
        UPSTREAMS: ",".join(sorted(map("=".join, labels.upstreams.items()))),
    }
