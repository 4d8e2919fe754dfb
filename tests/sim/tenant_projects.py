"""Compose projects on the hosts of a `tenant_world`, and the operations on them. Each project is a tenant.

`Promises` follows the same operations by the manual's rules, without the product's code. Unlike a second run without
the other tenant, it also knows which operations must be denied, so it notices a stolen name.
"""

from collections import defaultdict
from fnmatch import fnmatchcase
from itertools import count
from types import SimpleNamespace

from msgspec.structs import replace

from agent.api.acl.owners import NameOwnersApi
from agent.api.service_mesh.label_callers import set_labels
from agent.common.rpc.calls import ClaimNamesCall, GrantNamesCall, Principal
from mesh.errors import PermissionDenied, Refused
from mesh.model.catalog import Node, Service
from mesh.model.command import (
    Applied,
    Deregister,
    EntriesApply,
    FormatsBegin,
    IntentionDelete,
    IntentionUpsert,
    LabelCallersSet,
    Register,
)
from mesh.model.config.config_entry import SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.folders import marked
from mesh.model.formats import LEVEL
from mesh.model.host_workloads import PROJECT_KEY
from mesh.model.intentions.intention import Intention
from mesh.state import queries
from mesh.state.applied_intentions import applied_intentions
from mesh.state.screening import result_without_log
from mesh.workloads import labels
from mesh.workloads.project_record import AddedProject, Deployed
from tests.sim.tenant_world import NODES, World

HOSTS = ("good", "good", "good", "evil", "evil", "s1")
PROJECTS = {"shop": ("web", "db", "admin_db"), "shop-admin": ("db",), "blog": ("web", "db")}
NAMES = ("shop-db", "shop-db", "shop-web", "shop-admin-db", "blog-db", "blog-web")
CALLERS = ("shop-web", "blog-web", "jobs")
ALIASES = ("store", "store", "db")
LABEL, OPERATOR, FOLDER = "label", "an operator", "the folder rules"


class Promises:
    """The state that the manual promises."""

    def __init__(self):
        self.owners = defaultdict(dict)  # each name's project or "", by host
        self.patterns = set()  # with their hosts
        self.revoked = set()
        self.started = defaultdict(set)  # the names under which containers have run, by host and project
        self.callers = defaultdict(dict)  # of each service's labels, by host
        self.withdrawn = set()  # the callers and services whose labels were overruled on a revoked host
        self.targets = {}  # by host and service
        self.rules = {}  # the action and the author, by caller and service
        self.aliases = defaultdict(dict)  # of each host and project, by Compose service; the latest last

    def may_claim(self, host, name, project):
        owners = self.owners[name]
        if host in owners:
            return not project or owners[host] in ("", project)
        if project and set(owners.values()) - {"", project}:
            return False
        granted = {holder for holder, pattern in self.patterns if fnmatchcase(name, pattern)}
        if granted or owners or name in self.revoked:
            return host in granted
        is_named = any(name in pair and host not in self.owners[pair[1]] for pair in self.rules)
        is_called = any(name in targets and other != host for (other, _), targets in self.targets.items())
        return host == "s1" or not (is_named or is_called)

    def listing(self, caller, name):
        return sorted(host for host, callers in self.callers[name].items() if caller in callers)

    def set_callers(self, host, name, callers, *, is_sole_host):
        for caller in CALLERS:
            hosts = self.listing(caller, name)
            if caller in callers:
                if not hosts and (caller, name) not in self.withdrawn:
                    self.rules.setdefault((caller, name), ("allow", LABEL))
                self.withdrawn.discard((caller, name))
            elif self.rules.get((caller, name)) == ("allow", LABEL) and (hosts == [host] if hosts else is_sole_host):
                del self.rules[caller, name]
        self.callers[name][host] = callers


class Backend:
    """The servers, for the holder of one token."""

    def __init__(self, world, holder=""):
        self._world, self._holder = world, holder

    def on_behalf(self, token):
        return Backend(self._world, token)

    async def ask(self, call):
        return await self._world._owners.claim(call.said_by(Principal(self._holder)))

    async def read(self, query, _options):
        return queries.run(self._world.store, query)

    async def apply(self, command):
        if result_without_log(self._world.store, command) is None:
            self._world.write(self._holder, command)
        return Applied(0)


class ProjectWorld(World):
    """A world with the containers of all hosts. `broken` has the promises that an operation itself has broken."""

    def __init__(self, pick):
        super().__init__()
        self.commit(FormatsBegin(LEVEL))
        self._owners._revoke = _revoke_certificates
        self.promises, self.broken, self.deployed, self.ids = Promises(), {}, [], count(2)
        self.records = {host: {} for host in HOSTS}  # the other projects have `runtime: mesh` in their own files
        for host, records in self.records.items():
            for project in (name for name in PROJECTS if pick((True, False))):
                declared = {service: _labels(project, service, {}) for service in PROJECTS[project]}
                records[project] = AddedProject(name=project, override=host, declared=declared)

    async def enroll(self, host, name, project):
        """Claim a container's name as its agent does. Raises PermissionDenied."""

        async def authorizer(token):
            return self.authorizer(token)

        api, request = (
            NameOwnersApi(Backend(self), authorizer, host),
            SimpleNamespace(authorizer=self.authorizer(host), token=host),
        )
        is_promised = self.promises.may_claim(host, name, project)
        try:
            if project:
                await api.ensure_project(request, name, project, None)
            await api.ensure_owned(request, (name,), "container")
        except PermissionDenied as error:
            if is_promised:
                self.broken["denied name", host, name] = str(error)
            raise
        if not is_promised:
            self.broken["stolen name", host, name] = project
        self.promises.owners[name][host] = project or self.promises.owners[name].get(host, "")

    async def start(self, container):
        host, own, name = container.host, container.labels, container.labels.service
        await self.enroll(host, name, own.project if own.is_automatic else "")
        instance = Service(service=name, service_id=str(container.id), meta={PROJECT_KEY: own.project})
        self.commit(Register(Node(host, NODES[host]), instance))
        container.is_running = True
        self.promises.started[host, own.project].add(name)
        if record := self.records[host].get(own.project):
            self.records[host][own.project] = replace(record, claimed=(*record.claimed, name))
        if own.is_one_off:
            return
        backend, targets = Backend(self, host), tuple(own.upstreams.values())
        await backend.ask(ClaimNamesCall(names=(), upstreams={name: targets}))
        result = await set_labels(backend, LabelCallersSet(node=host, service=name, callers=own.callers))
        warnings = result["Warnings"]
        hosts = {other.host for other in self.running() if other.labels.service == name}
        self.promises.targets[host, name] = targets
        self.promises.set_callers(host, name, own.callers, is_sole_host=hosts == {host})
        for caller in own.callers:
            if ("allow" in self.promises.rules.get((caller, name), ())) == (f"lists {caller}," in str(warnings)):
                self.broken["warning", caller, name] = warnings

    def stop(self, container):
        self.commit(Deregister(container.host, str(container.id)))
        container.is_running = False

    def running(self):
        return [container for container in self.deployed if container.is_running]

    def of_project(self, host, project):
        return [other for other in self.deployed if (other.host, other.labels.project) == (host, project)]

    def update_record(self, host, project):
        if record := self.records[host].get(project):
            self.records[host][project] = record.with_containers(
                Deployed(compose_service=container.service, labels=container.labels, created_at=container.id)
                for container in self.of_project(host, project)
            )


async def _revoke_certificates(_node, _names):
    return ""  # this world has no CA


def _labels(project, service, given):
    return labels.parse_labels(
        {labels.COMPOSE_PROJECT: project, labels.COMPOSE_SERVICE: service, labels.PORT: "80"} | given
    )


def _any_container(world, pick):
    if not world.deployed:
        raise Refused("there is no container")
    return pick(world.deployed)


def _create(world, pick, host, project, service, given):
    given |= pick(({}, {labels.ALLOW: pick(CALLERS)}, {labels.ALLOW: f"jobs,{pick(CALLERS)}"}))
    given |= pick(({}, {labels.UPSTREAMS: f"{pick(ALIASES)}={pick(NAMES)}"}))
    given |= pick((*[{}] * 6, {labels.SERVICE: pick(NAMES)}, {labels.NEIGHBOURS: "false"}))
    container = SimpleNamespace(id=next(world.ids), host=host, service=service, is_running=False)
    container.labels, container.networks = _labels(project, service, given), {project, pick((*[project] * 4, "proxy"))}
    world.deployed.append(container)
    world.update_record(host, project)
    return container


async def _deploy(world, pick, host, project, service):
    for former in world.of_project(host, project):
        if former.service == service and not former.labels.is_one_off:
            world.stop(former)
            world.deployed.remove(former)
    container, aliases = _create(world, pick, host, project, service, {}), world.promises.aliases[host, project]
    if aliases.get(service) != container.labels.upstreams or project not in world.records[host]:
        aliases.pop(service, None)
        aliases[service] = container.labels.upstreams
    await world.start(container)


async def deploy(world, pick):
    project = pick(("shop", *PROJECTS))
    await _deploy(world, pick, pick(HOSTS), project, pick(PROJECTS[project]))


async def relabel(world, pick):
    former = _any_container(world, pick)
    await _deploy(world, pick, former.host, former.labels.project, former.service)


async def replicate(world, pick):
    original, host = _any_container(world, pick), pick(HOSTS)
    await _grant(world, host, original.labels.service)
    await _deploy(world, pick, host, original.labels.project, original.service)


async def run_once(world, pick):
    model = _any_container(world, pick)
    await world.start(
        _create(world, pick, model.host, model.labels.project, model.service, {labels.COMPOSE_ONE_OFF: "True"})
    )


async def stop(world, pick):
    world.stop(_any_container(world, pick))


async def restart(world, pick):
    world.stop(container := _any_container(world, pick))
    await world.start(container)


async def take_down(world, pick):
    world.stop(container := _any_container(world, pick))
    world.deployed.remove(container)
    host, project = container.host, container.labels.project
    world.update_record(host, project)
    if project not in world.records[host] and not container.labels.is_one_off:
        del world.promises.aliases[host, project][container.service]


async def claim(world, pick):
    await world.enroll("evil", pick(NAMES), "")


async def _grant(world, host, name):
    await world._owners.change(GrantNamesCall(node=host, names=(name,)))
    if "*" in name:
        world.promises.patterns.add((host, name))
    else:
        world.promises.owners[name].setdefault(host, "")


async def grant(world, pick):
    await _grant(world, pick(HOSTS), pick((pick(NAMES), "shop*")))


async def transfer(world, pick):
    host, project, name = pick(HOSTS), pick(("shop", "shop-admin")), "shop-admin-db"
    await world._owners.change(GrantNamesCall(node=host, names=(name,), project=project))
    world.promises.owners[name][host] = project
    for container in world.running():
        if (container.host, container.labels.service) == (host, name) and container.labels.project != project:
            world.broken["stolen name", host, name] = project


async def revoke(world, pick):
    chosen, promises = _any_container(world, pick), world.promises
    host, name = chosen.host, chosen.labels.service
    await world._owners.change(GrantNamesCall(node=host, names=(name,), revokes=True))
    promises.revoked.add(name)
    del promises.owners[name][host]
    pairs = ((caller, name) for caller in promises.callers[name].get(host, ()))
    promises.withdrawn |= {pair for pair in pairs if "allow" not in promises.rules.get(pair, ())}
    promises.callers[name][host] = promises.targets[host, name] = ()
    for container in world.running():
        container.is_running = (container.host, container.labels.service) != (host, name)


async def create_intention(world, pick):
    caller, name, action = pick(CALLERS), pick(NAMES), pick(("allow", "deny"))
    world.write("operator", IntentionUpsert(Intention(caller, name, action)))
    world.promises.rules[caller, name] = action, OPERATOR


async def delete_intention(world, pick):
    pair = pick((*world.promises.rules, ("jobs", "shop-db")))
    world.write("operator", IntentionDelete(*pair))
    world.promises.rules.pop(pair, None)


async def apply_folder(world, pick):
    name, table, promises = _any_container(world, pick).labels.service, world.store.intentions, world.promises
    stored, listed, action = table.config_entry(name), pick(CALLERS), pick(("allow", "allow", "deny"))
    entry = marked(ConfigEntry(SERVICE_INTENTIONS, name, {"Sources": [{"Name": listed, "Action": action}]}), "rules")
    prunes = stored is not None and stored.meta and pick((True, False))
    notes = applied_intentions(None if prunes else entry, stored, table.all()).notes
    world.write("operator", EntriesApply(deleted=(entry.key,)) if prunes else EntriesApply((entry,)))
    for caller in CALLERS:
        former, author = promises.rules.pop((caller, name), ("", FOLDER))
        if caller == listed and not prunes:
            promises.rules[caller, name] = action, FOLDER
        elif former == "allow" and (author == LABEL or promises.listing(caller, name)):
            promises.rules[caller, name] = "allow", LABEL
        if (
            author != FOLDER
            and former not in promises.rules.get((caller, name), ())
            and f"{caller} =>" not in str(notes)
        ):
            world.broken["warning", caller, name] = notes


async def forge_labels(world, pick):
    """Write another host's list or targets, or the list for another's name. None of this may have an effect."""
    name = pick(NAMES)
    is_owner = "evil" in world.promises.owners[name]
    if not is_owner:
        await Backend(world, "evil").ask(ClaimNamesCall(names=(), upstreams={name: NAMES}))
    world.write("evil", LabelCallersSet(node="good" if is_owner else "evil", service=name, callers=pick(((), CALLERS))))


OPERATIONS = (
    *[deploy] * 7, relabel, relabel, replicate, run_once, stop, restart, take_down, claim, grant, transfer, revoke,
    create_intention, delete_intention, apply_folder, forge_labels,
)  # fmt: skip
