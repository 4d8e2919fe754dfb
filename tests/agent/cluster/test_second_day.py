"""A cluster keeps its data and its hosts through random events, each followed by the hosts' usual command.

`Operator` knows what docs/how-to/admission.md promises. After each event, the admission list must show just that. A
host then returns by itself, or names the one step that the manual predicts, and returns after it.

SECOND_DAY_SEEDS=FIRST:END runs other seeds, such as `0:40`.
"""

import logging
import os
import random
import re
import shutil
import uuid
from contextlib import suppress
from enum import Enum
from io import BytesIO

import pytest
import trio

from agent.cli.setup.restore import RestoreSource
from agent.common.config.acl import Acl, AclTokens
from agent.common.rpc.calls import (
    AddAdmission,
    ApproveHost,
    ArchiveCall,
    CreateJoinToken,
    FirstTokenCall,
    KeyringCall,
    OperatorCall,
    RemoveServer,
    RenewServicesRoot,
    RequireTls,
    RevokeAgent,
    RotateAuthority,
    TransferLeadership,
)
from agent.server.backups.snapshot_archive import pieces, read_archive
from mesh.errors import MeshError
from mesh.model.command import AclModeSet, KvSet, RestoreChunk, RestoreEnd
from mesh.model.query import ListKv, ReadOptions
from mesh.model.security.acl import AclMode
from tests.support.agents.separate_hosts import Machine, Site, site, unsettled, wait_for
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import needs_namespaces

pytestmark = [pytest.mark.slow, pytest.mark.extended, needs_namespaces]

SEEDS = range(*map(int, os.environ.get("SECOND_DAY_SEEDS", "0:4").split(":")))
KINDS = ("plain", "keyed", "secured", "init")
EVENTS = 5
DAY_S = 86_400.0
RETRIES_S = 1.2  # a denied host makes another attempt within this time
MANAGEMENT_TOKEN = "5e2f7c1a-3b4d-4e6f-8a9b-0c1d2e3f4a5b"
_LOG = logging.getLogger("mesh.operator")


class Need(Enum):
    """The step without which a host cannot join, and the words with which its log must name it."""

    APPROVAL = r"mesh join-token approve -node=(\S+) -key=([\w-]{22})( -role=server)?"
    TOKEN = r"join[ -]token(?! approve)"
    KEY = r"gossip key|encrypt"


DENIAL = "|".join(("revoked", *(need.value for need in Need)))


def logged(machine: Machine, pattern: str) -> re.Match | None:
    return re.search(pattern, "\n".join(machine.log))


class Operator:
    """The events of one cluster, and the state that they must lead to."""

    def __init__(self, hosts: Site, kind: str, rng: random.Random) -> None:
        self.site, self.kind, self.rng = hosts, kind, rng
        self.members: list[Machine] = []
        self.seeds: tuple[str, ...] = ()  # every host's `retry_join`
        self.data: dict[str, bytes] = {}
        self.backups: list[tuple[bytes, dict[str, bytes]]] = []
        self.history: list[str] = []
        self.cluster_id = ""
        self.own_key = rng.randbytes(32) if kind in ("keyed", "init") else b""
        self.needs_tokens = kind == "init"
        self.is_first_hour = self.admits_key = True
        self.fleet_token = ""  # while it is valid; the clients of a `mesh init` cluster share it
        self.compromised: Machine | None = None
        self.stolen_key = b""

    def note(self, text: str) -> None:
        self.history.append(text)
        _LOG.info("== %s", text)

    @property
    def servers(self) -> list[Machine]:
        return [one for one in self.members if one.is_server]

    @property
    def leader(self) -> Machine:
        running = [one for one in self.servers if one.cluster]
        return max(running, key=lambda one: (one.cluster.leadership.is_leader, one.cluster.leadership.term))

    def may_lose_address(self, machine: Machine) -> bool:
        """Return whether `retry_join` would still have two servers, so that each wiped host finds a member."""
        return sum(one.address in self.seeds for one in self.servers if one is not machine) >= 2

    def has_old_key(self, machine: Machine) -> bool:
        return machine.settings.get("gossip_key", self.own_key) != self.own_key

    def has_fleet_token(self, machine: Machine) -> bool:
        return bool(self.fleet_token) and machine.settings.get("join_token") == self.fleet_token

    # -- what the manual promises

    def need(self, machine: Machine, *, has_entry: bool, holds_name: bool = True) -> Need | None:
        """Return what a host with an empty disk lacks. With `has_entry`, it has a member's name and address."""
        if self.has_old_key(machine):
            return Need.KEY
        if self.needs_tokens:
            return None if self.has_fleet_token(machine) and not holds_name else Need.TOKEN
        if self.own_key:
            without_key = Need.TOKEN if machine.is_server else Need.APPROVAL
            return None if self.admits_key else without_key
        if machine.is_server:
            return None if has_entry and machine.address in self.seeds else Need.APPROVAL
        return None if has_entry or self.is_first_hour else Need.APPROVAL

    def promised_entries(self) -> set[tuple[str, str]]:
        if self.needs_tokens:
            return set()
        if self.own_key:
            return {("key:client", ""), ("key:server", "")} if self.admits_key else set()
        entries = {(f"host:{one.name}", one.address) for one in self.members}
        entries |= {("key:client", "")} if self.admits_key else set()
        return entries | ({("network:private", "private")} if self.is_first_hour else set())

    def listed_entries(self) -> set[tuple[str, str]]:
        entries = self.leader.cluster.admissions.in_effect()
        lasting = (one for one in entries if one.kind != "token" and not one.pin and one.address != "machine")
        return {(one.entry_id, one.address) for one in lasting}

    async def verify(self) -> None:
        """Assert that the cluster is whole, has all its data, and lists the promised entries. Then add more data."""
        await wait_for(lambda: unsettled(self.members))
        await wait_for(lambda: self.listed_entries() ^ self.promised_entries())
        self.cluster_id = self.cluster_id or self.leader.cluster.store.cluster_id
        options = ReadOptions(consistency="consistent")
        for one in self.members:
            rows = (await one.call(lambda backend: backend.read(ListKv(""), options))).value
            assert {row.key: row.value for row in rows} == self.data, one
            assert one.cluster.port.trust.cluster_id == self.cluster_id, one
        key, value = f"key{self.rng.randrange(8)}", self.rng.randbytes(4)
        await self.rng.choice(self.members).write(KvSet(key, value))
        self.data[key] = value

    # -- admission

    async def create_token(self, machine: Machine) -> str:
        role = "server" if machine.is_server else "client"
        return (await self.leader.operate(CreateJoinToken(role, 3600.0, 1, machine.name, replaces=True))).token

    async def expect_denial(self, machine: Machine, need: Need) -> re.Match:
        await wait_for(lambda: not (machine.is_certified or logged(machine, need.value)) and f"no {need} in the log")
        await trio.sleep(RETRIES_S)
        assert not machine.is_certified, f"{machine} has joined without its {need}"
        return logged(machine, need.value)

    async def admit(self, machine: Machine, need: Need | None) -> None:
        """Start a host that has an empty disk with its usual command, and then take the step that it needs."""
        self.note(f"  {machine} at {machine.address} needs {need.name.lower() if need else 'nothing'}")
        await machine.start()
        if need is Need.KEY:
            await self.expect_denial(machine, need)
            await machine.kill()
            machine.wipe()
            machine.settings["gossip_key"] = self.own_key
            await self.admit(machine, self.need(machine, has_entry=False))
            return
        if need is Need.APPROVAL:
            node, pin, as_server = (await self.expect_denial(machine, need)).groups()
            await self.leader.operate(ApproveHost(node=node, role="server" if as_server else "client", pin=pin))
        elif need is Need.TOKEN:
            await self.expect_denial(machine, need)
            await machine.kill()
            await machine.start(join_token=await self.create_token(machine))
        await wait_for(lambda: not machine.is_certified and f"{machine} has not joined")
        if need and self.need(machine, has_entry=True):
            assert logged(machine, "if this host loses its data directory, it needs")

    async def admit_revoked(self, machine: Machine) -> None:
        """Admit a host with an empty disk under a revoked name, for which only a join token is enough."""
        if self.has_old_key(machine):
            machine.settings["gossip_key"] = self.own_key
        await self.admit(machine, None if self.has_fleet_token(machine) else Need.TOKEN)

    async def found(self) -> None:
        """Start three servers and two clients."""
        self.members = [self.site.add(f"s{number}", server=True) for number in (1, 2, 3)]
        self.seeds = tuple(one.address for one in self.members)
        self.members += [self.site.add(f"c{number}") for number in (1, 2)]
        for one in self.members:
            one.settings["retry_join"] = self.seeds
            if self.kind != "init":
                one.settings |= {"gossip_key": self.own_key, "bootstrap_expect": 3 if one.is_server else 0}
                await one.start()
        if self.kind == "init":
            await self.init()

    async def init(self) -> None:
        first, *others = self.members
        for server in self.servers:
            server.settings["acl"] = Acl(enabled=True, default_policy="deny")
        first.settings["gossip_key"], self.site.acl_token = self.own_key, MANAGEMENT_TOKEN
        acl = Acl(enabled=True, default_policy="deny", tokens=AclTokens(initial_management=MANAGEMENT_TOKEN))
        await first.start(bootstrap_expect=1, bootstrap_secure=True, acl=acl, retry_join=())
        await wait_for(lambda: unsettled([first]) or not first.cluster.store.acl.token_of(MANAGEMENT_TOKEN))
        self.fleet_token = (await first.operate(CreateJoinToken("client", 30 * DAY_S, 100))).token
        for one in others:
            one.settings |= {} if one.is_server else {"join_token": self.fleet_token}
            await one.start(join_token=await self.create_token(one) if one.is_server else self.fleet_token)

    async def stop(self, machine: Machine) -> bool:
        """Stop a member in a random way. Return whether it has left, and so has given up its name."""
        way = self.rng.choice(("shutdown", "power cut", "long power cut"))
        self.note(f"  {way} of {machine}")
        await (machine.shut_down() if way == "shutdown" else machine.kill())
        has_left = way == "shutdown" and not machine.is_server
        if has_left or way == "long power cut":
            await self.wait_until_gone(machine)
        return has_left

    async def wait_until_gone(self, machine: Machine) -> None:
        await wait_for(lambda: [one for one in self.members if machine.name in one.living()])

    # -- events

    async def reboot(self) -> None:
        machines = self.rng.sample(self.members, self.rng.choice((1, 1, 2, 5)))
        await self.stop(machines[0])
        for one in machines[1:]:
            self.note(f"  power cut of {one}")
            await one.kill()
        for one in machines:
            await one.start()

    async def move(self) -> None:
        machine = self.rng.choice([one for one in self.members if self.may_lose_address(one)])
        await self.stop(machine)
        machine.move()
        await machine.start()

    async def wipe(self, machine: Machine | None = None) -> None:
        machine = machine or self.rng.choice(self.members)
        has_left = await self.stop(machine)
        machine.wipe()
        if moves := self.rng.random() < 0.2 and self.may_lose_address(machine):
            machine.move()
        await self.admit(machine, self.need(machine, has_entry=not moves, holds_name=not has_left))

    async def wipe_all_servers(self) -> None:
        for server in self.rng.sample(self.servers, 3):
            await self.wipe(server)
            await self.verify()

    async def pause(self) -> None:
        for one in self.members:
            await one.kill()
        self.site.clock_shift_s += DAY_S
        self.is_first_hour = False
        for one in self.rng.sample(self.members, len(self.members)):
            await one.start()

    async def rotate_cas(self, *, forgets: bool = False) -> None:
        forgets |= self.rng.random() < 0.5
        self.note(f"  forget={forgets}")
        await self.leader.operate(RenewServicesRoot())
        await self.leader.operate(RotateAuthority(forget=forgets))
        if forgets:
            self.fleet_token = ""  # it names the former root

    async def rotate_gossip_key(self) -> None:
        old, new = self.leader.cluster.gossip_keys()[0], self.rng.randbytes(32)
        clients = [one for one in self.members if not one.is_server]
        if absent := not self.own_key and self.rng.random() < 0.5 and self.rng.choice(clients):
            await self.stop(absent)  # a client obtains a generated key by itself
            await self.wait_until_gone(absent)
        for action, key in (("install-key", new), ("use-key", new), ("remove-key", old)):
            with trio.fail_after(DEADLINE_S):  # a gossip query can miss a member, and the operator then repeats it
                while any(report.problem for report in await self.leader.ask(KeyringCall(action, key))):
                    self.note(f"  {action} again")
        self.own_key = self.own_key and new
        if absent:
            await absent.start()
        if not (self.admits_key or self.needs_tokens):
            for role in ("client", "server") if self.own_key else ("client",):
                await self.leader.operate(AddAdmission(role=role))
            self.admits_key = True

    async def secure(self) -> None:
        """Send the requests of `mesh secure -enforce`."""
        await self.leader.write(AclModeSet(AclMode("warn", "deny")))
        await self.leader.ask(FirstTokenCall(MANAGEMENT_TOKEN))
        self.site.acl_token, self.needs_tokens = MANAGEMENT_TOKEN, True
        await self.leader.operate(RequireTls(required=True, servers_by_token=True))
        await self.leader.write(AclModeSet(AclMode("deny", "deny")))

    async def back_up(self) -> None:
        part = await self.leader.ask(ArchiveCall())
        assert len(part.data) == part.size
        self.backups.append((part.data, dict(self.data)))

    async def restore(self) -> None:
        number = self.rng.choice((0, self.rng.randrange(len(self.backups))))
        self.note(f"  backup {number + 1} of {len(self.backups)}")
        (archive, data), restore_id, size = self.backups[number], str(uuid.uuid4()), 0
        with read_archive(BytesIO(archive), None)[1] as state:
            for piece in pieces(state):
                await self.leader.write(RestoreChunk(restore_id, size, piece, is_exact=True))
                size += len(piece)
        await self.leader.write(RestoreEnd(restore_id, size))
        self.data = dict(data)

    async def restore_on_new_servers(self) -> None:
        """Lose all servers just after a backup, and restore it on one that `retry_join` yields."""
        await self.back_up()
        (path := self.site.folder / "backup.snap").write_bytes(self.backups[-1][0])
        clients = [one for one in self.members if not one.is_server]
        first, *others = sorted(self.rng.sample(self.servers, 3), key=lambda one: one.address not in self.seeds)
        for server in self.servers:
            await server.kill()
            server.wipe()
        self.note(f"  on {first}")
        keyring = clients[0].data_dir / "serf/local.keyring"  # absent while the key is still that in `encrypt`
        await first.restore(RestoreSource(path=path, keyring=keyring if keyring.exists() else None))
        await first.start()
        await wait_for(lambda: unsettled([first, *clients]))
        for server in others:
            await self.admit_revoked(server)

    async def revoke_host(self, machine: Machine, *, is_compromised: bool) -> None:
        self.note(f"  {machine}")
        if machine is self.leader:  # which cannot revoke itself
            await machine.ask(OperatorCall(TransferLeadership()))
            await wait_for(lambda: machine is self.leader or unsettled(self.members))
        await self.leader.operate(RevokeAgent(node=machine.name, compromised=is_compromised))

    async def revoke(self) -> None:
        """Revoke a host that is still trusted, and admit it again with a new disk."""
        machine = self.rng.choice(self.members)
        await self.revoke_host(machine, is_compromised=False)
        await machine.kill()
        await self.expect_no_return(machine)
        machine.wipe()
        await self.admit_revoked(machine)

    async def compromise(self) -> None:
        """Revoke a host as compromised, and replace it with a new one."""
        machine = self.compromised = self.rng.choice([one for one in self.members if self.may_lose_address(one)])
        self.stolen_key, former_id = machine.cluster.gossip_keys()[0], machine.cluster.node_id
        await self.revoke_host(machine, is_compromised=True)
        self.is_first_hour = self.admits_key = False
        if not machine.is_server:
            self.fleet_token = ""
        await machine.kill()
        shutil.copytree(machine.data_dir, self.site.folder / "stolen")
        self.members.remove(machine)
        successor = self.site.add("new", **machine.settings)
        await self.expect_no_return(machine)
        machine.wipe()
        await self.expect_no_return(machine)  # in its own place, which is still vacant
        if machine.is_server:
            await self.leader.ask(OperatorCall(RemoveServer(node_id=former_id)))
        await self.admit(successor, self.need(successor, has_entry=False))
        self.members.append(successor)
        if successor.is_server:
            await self.verify()
            await self.rotate_cas(forgets=True)

    async def restart_compromised(self) -> None:
        """Start the compromised host with its former disk, or else with an empty one, perhaps under another name."""
        machine, way = self.compromised, self.rng.choice(("former disk", "empty disk", "new client", "new server"))
        machine.wipe()
        machine.name, changes = machine.data_dir.name, {}
        if way == "former disk":
            shutil.copytree(self.site.folder / "stolen", machine.data_dir)
        elif way != "empty disk":
            machine.name = f"renamed{len(self.history)}"
            changes = {"server": True, "join_token": ""} if way == "new server" else {"server": False}
            changes |= {"gossip_key": self.stolen_key} if self.rng.random() < 0.6 else {}
        if self.rng.random() < 0.2:
            machine.move()
        self.note(f"  the compromised host starts at {machine.address}: {way}, with {[*changes]}")
        await self.expect_no_return(machine, **changes)

    async def expect_no_return(self, machine: Machine, **changes: object) -> None:
        """Start a revoked host, and assert that it has no access."""
        was_empty = not machine.data_dir.exists()
        await machine.start(**changes)
        if was_empty:
            await wait_for(lambda: not (machine.is_certified or logged(machine, DENIAL)) and f"{machine} is not denied")
        with trio.move_on_after(RETRIES_S if was_empty else 2 * RETRIES_S):
            async with machine.entered():
                while True:
                    with suppress(MeshError):
                        if machine.cluster:
                            await machine.cluster.backend.on_behalf(self.site.acl_token).apply(KvSet("revoked"))
                            pytest.fail(f"the revoked host {machine} has written a key")
                    await trio.sleep(0.2)
        assert not (was_empty and machine.is_certified), f"the revoked host {machine} has a new certificate"
        await machine.kill()
        await self.wait_until_gone(machine)

    async def run(self) -> None:
        await self.found()
        await self.verify()
        secures_at = self.rng.randrange(2) if self.kind == "secured" else None
        for number in range(EVENTS):
            await self.back_up()
            events = {self.reboot: 2, self.wipe: 4, self.wipe_all_servers: 1, self.move: 2, self.pause: 2}
            events |= {self.rotate_cas: 1, self.rotate_gossip_key: 2, self.revoke: 2}
            events |= {self.restore: 3, self.restore_on_new_servers: 2}
            events |= {} if self.compromised else {self.compromise: 3}
            (event,) = [self.secure] if number == secures_at else self.rng.choices([*events], [*events.values()])
            self.note(event.__name__)
            await event()
            if self.compromised:
                await self.restart_compromised()
            await self.verify()


@pytest.mark.parametrize("seed", SEEDS)
async def test_data_stays_and_each_host_returns_unless_it_is_compromised(tmp_path, seed):
    kind = KINDS[seed % len(KINDS)]
    async with site(tmp_path, 6) as hosts:
        operator = Operator(hosts, kind, random.Random(seed))
        try:
            await operator.run()
        except BaseException as error:
            _LOG.error("== %r", error)
            error.add_note("\n".join((f"SECOND_DAY_SEEDS={seed}:{seed + 1}, of the kind {kind}", *operator.history)))
            raise
