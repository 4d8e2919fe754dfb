"""A seeded search over a host's last known results, against a real catalog that the host loses and regains."""

import os
import random

import pytest
from msgspec.structs import replace

from mesh.acl import results as acl_results
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.discovery import results as limits
from mesh.discovery.lookups import HostView, may_select_role
from mesh.discovery.results import Result, Results
from mesh.model.catalog import Node, Service
from mesh.model.check import SERF_HEALTH_ID, SERF_HEALTH_NAME, Check, NodeHealth
from mesh.model.command import COMMAND_CODEC, Deregister, Register
from mesh.model.query import ListServiceChecks, ListServiceHealth, ListServiceNodes, ListServices
from mesh.model.security.acl import Rule
from mesh.state import queries
from mesh.state.fsm import Fsm
from mesh.state.store import Store

RUNS = 1500 if os.environ.get("TEST_SIZE") == "full" else 100
ONE_ROW_BYTES = limits.RESULT_BYTES + limits.ROW_BYTES
ROOM = 256  # results with one row
OWN = Node("own", "10.0.0.1")
NODES = (OWN, Node("b", "10.0.0.2", meta={"zone": "1"}), Node("c", "10.0.0.3"))
NAMES = ("db", "web", "api", "cache", "never", "nor")  # the last two have no instances
RIGHTS = (
    ALLOW_ALL,
    AclAuthorizer(()),
    AclAuthorizer((Rule("service", "db", False, "read"), Rule("node", "", True, "read"))),
    AclAuthorizer((Rule("service", "", True, "read"), Rule("node", "b", False, "read"))),
)


def outline(value):
    """Return what an application can act on."""
    if isinstance(value, dict):
        return value
    return [
        (row.node, row.check_id, row.status)
        if isinstance(row, Check)
        else (row.node.node, row.service.service_id, row.service.tags, getattr(row, "status", ""))
        for row in value
    ]


class World:
    def __init__(self, rng):
        self.rng, self.now, self.is_up = rng, 0.0, True
        self.log, self.raft_index, self.fsm = [], 9, Fsm(Store())
        self.own, self.members, self.seen = {}, {}, {}
        self.restored_bytes = 0  # can exceed the capacity by the host's own instances
        self.capacity_bytes = rng.choice((3, 4, 100)) * ONE_ROW_BYTES
        self.results = Results(lambda result: None, self.capacity_bytes)
        self.refresh_host()

    def refresh_host(self):
        services, checks = zip(*(row for _, row in sorted(self.own.items())), strict=True) if self.own else ((), ())
        self.host = HostView(
            own=NodeHealth(OWN, services, checks), failed=self.hosts("failed"), left=self.hosts("left")
        )

    def hosts(self, status):
        return frozenset(name for name, current in self.members.items() if current == status)

    def write(self, command):
        self.raft_index += self.rng.choice((1, 1, 20))
        self.log.append((self.raft_index, command))
        self.fsm.apply(self.raft_index, COMMAND_CODEC.encode(command))

    def register(self, node, service, check):
        agent = Check(node.node, SERF_HEALTH_ID, SERF_HEALTH_NAME, "passing")
        self.write(Register(node, service, (agent, check)))

    def change_instance(self):
        rng = self.rng
        node, name = rng.choice(NODES if self.is_up else (OWN,)), rng.choice(NAMES[:-2])
        service = Service(name, f"{name}{rng.randrange(2)}", tags=rng.choice(((), ("primary",))))
        status, key = rng.choice(("passing", "passing", "critical")), service.service_id
        check = Check(node.node, key, key, status, "", "", key, name, service.tags)
        is_added = rng.random() < 0.75
        if node is OWN:
            self.own.update({key: (service, check)}) if is_added else self.own.pop(key, None)
            self.refresh_host()
        if self.is_up:
            self.register(node, service, check) if is_added else self.write(Deregister(node.node, key))

    def change_member(self):
        self.members[self.rng.choice("bc")] = self.rng.choice(("alive", "alive", "failed", "left"))
        self.refresh_host()

    def deliver(self):
        for result in self.results if self.is_up else ():
            if result.is_kept:
                reading = queries.run(self.fsm.store, result.query)
                self.results.receive(result, reading.value, reading.index, self.now)

    def lose_or_regain_servers(self):
        self.deliver()
        self.is_up = not self.is_up
        if not self.is_up:
            return
        if self.log and self.rng.random() < 0.2:  # from a backup, with lower indexes
            self.log, self.fsm = self.log[: len(self.log) // 2 + 1], Fsm(Store())
            for index, command in self.log:
                self.fsm.apply(index, COMMAND_CODEC.encode(command))
            self.raft_index = self.log[-1][0]
            # As in Consul, a restore takes back the index of a result that the host does not store.
            self.seen = {key: seen for key, seen in self.seen.items() if self.is_stored(seen[0])}
            self.deliver()
        for name in NAMES:
            for key in {f"{name}0", f"{name}1"} - self.own.keys() & {*self.fsm.store.catalog.service_keys_on("own")}:
                self.write(Deregister("own", key))
        for service, check in self.own.values():
            self.register(OWN, service, check)

    def is_stored(self, query):
        return (result := self.results.find(query)) is not None and result.has_value

    def restart(self):
        self.deliver()
        known = {result.key: result for query, *_ in self.seen.values() if (result := self.results.find(query))}
        records = {key: result.record(1e9) for key, result in known.items()}
        self.results = Results(lambda result: None, self.capacity_bytes)
        for key, record in records.items():
            if record is not None:
                self.results.restore(Result.restored(key, record, self.now, self.now + 1e9))
        self.restored_bytes = self.results._size_bytes

    def pass_time(self):
        self.now += self.rng.choice((1, limits.UNUSED_S))

    def look_up(self):
        rng = self.rng
        name, tags, meta = rng.choice(NAMES), rng.choice(((), (), ("primary",))), rng.choice(({}, {}, {"zone": "1"}))
        query = rng.choice(
            (
                ListServiceHealth(name),
                ListServiceHealth(name, tags, meta, passing_only=True),
                ListServiceNodes(name, tags),
                ListServiceChecks(name, meta),
                ListServices(),
            )
        )
        self.check(query, rng.choice(RIGHTS))

    def watch(self):
        if self.seen:
            self.check(*self.rng.choice(list(self.seen.values()))[:2])

    def check(self, query, authorizer):
        key, store = (repr(query), id(authorizer)), self.fsm.store
        former = self.seen.get(key)
        if self.is_up:
            reading = queries.run(store, query)
            value = acl_results.filter_result(store, authorizer, query, reading.value)
            self.results.use(query, value, self.now, RIGHTS.index(authorizer))
            result = self.results.find(query)
            if former and result and reading.index <= result.min_index_for_servers(former[2]):
                assert outline(value) == former[3], "a blocking query would miss a change"
            index = result.index_for(reading.index) if result else reading.index
        elif self.is_stored(query):
            answer = self.results.find(query).answer(query, authorizer, self.host)
            value, index = answer.value, answer.meta.index
            assert acl_results.filter_result(store, authorizer, query, value) is value, "a row is not readable"
            assert self.results.find(query).answer(query, authorizer, self.host) == answer, (
                "a blocking query would spin"
            )
            if not isinstance(query, ListServices):
                assert outline(value) == outline(self.expected(query, authorizer))
        else:
            return
        if former:
            assert index >= former[2], "the index went back"
            assert index > former[2] or outline(value) == former[3], "the result changed under the same index"
        self.seen[key] = query, authorizer, index, outline(value)

    def expected(self, query, authorizer):
        """Return what a server would respond that had this host's services, and lacked the instances that are gone."""
        fsm = Fsm(Store())
        agent = Check("own", SERF_HEALTH_ID, SERF_HEALTH_NAME, "passing")
        commands = [command for _, command in self.log] + [Deregister(node) for node in ("own", *self.hosts("left"))]
        commands += [Register(OWN, service, (agent, check)) for service, check in self.own.values()]
        for index, command in enumerate(commands, 10):
            fsm.apply(index, COMMAND_CODEC.encode(command))

        def read(query, authorizer):
            return acl_results.filter_result(fsm.store, authorizer, query, queries.run(fsm.store, query).value)

        failed = self.hosts("failed")
        selection = ListServiceHealth(
            query.service,
            getattr(query, "tags", ()),
            query.node_meta,
            passing_only=getattr(query, "passing_only", False),
        )
        has_other = any(row.node.node not in failed and row.status != "critical" for row in read(selection, authorizer))
        for index, row in enumerate(read(ListServiceHealth(query.service), ALLOW_ALL), 10 + len(commands)):
            if row.node.node in failed and (has_other or row.status == "critical"):
                fsm.apply(index, COMMAND_CODEC.encode(Deregister(row.node.node, row.service.service_id)))
        return read(query, authorizer)

    def check_limits(self):
        assert sum(result.size_bytes for result in self.results) == self.results._size_bytes
        assert self.results._size_bytes <= max(self.capacity_bytes, self.restored_bytes)


@pytest.mark.slow
def test_no_index_goes_back_nothing_unreadable_is_returned_and_the_limits_hold(monkeypatch):
    seed = os.environ.get("TEST_SEED", "1")
    steps = {
        World.look_up: 6,
        World.watch: 10,
        World.change_instance: 5,
        World.deliver: 3,
        World.change_member: 1,
        World.lose_or_regain_servers: 1,
        World.restart: 1,
        World.pass_time: 1,
    }
    for run in range(RUNS):
        world = World(rng := random.Random(f"{seed} {run}"))
        monkeypatch.setattr(limits, "EMPTY_MAX", rng.choice((1, 100)))
        for step in rng.choices(list(steps), list(steps.values()), k=200):
            step(world)
            world.check_limits()


def test_invented_names_displace_no_result_and_a_full_cache_is_stable():
    changes = []
    results, row = Results(changes.append, ROOM * ONE_ROW_BYTES), (object(),)
    for number in range(1000):
        results.use(ListServiceHealth(f"invented{number}"), (), 0.0)
    assert len(changes) == limits.EMPTY_MAX
    kept = [results.use(ListServiceHealth(f"s{number}"), row, 1.0) for number in range(ROOM + 1)]
    assert (list(results), kept[-1]) == (kept[:-1], None)
    assert results.use(ListServiceHealth("invented"), (), 2.0) is None
    assert results.use(ListServiceHealth("new"), row, 1.0 + limits.UNUSED_S) is not None


def test_callers_that_want_too_much_get_equal_shares_and_then_evict_nothing():
    changes, row = [], (object(),)
    results = Results(changes.append, ROOM * ONE_ROW_BYTES)
    shared = results.use(ListServiceHealth("db"), row, 0.0, "scraper")
    results.use(ListServiceHealth("db"), row, 0.0, "application")
    for turn in range(2):
        changes.clear()
        for caller in ("scraper", "gateway"):
            for number in range(ROOM):
                results.use(ListServiceHealth(f"{caller}{number}"), row, 1.0 + turn, caller)
    assert (changes, shared.is_kept) == ([], True)
    assert sum(result.callers == ("scraper",) for result in results) == ROOM // 2


@pytest.mark.parametrize(("memory_mib", "services"), [(256, 1_000), (1024, 5_000), (65_536, 10_000)])
def test_the_number_of_services_follows_the_memory(memory_mib, services):
    results, rows = Results(lambda result: None, limits.capacity_bytes(memory_mib << 20)), ("x" * 400,) * 3
    for number in range(services):
        results.receive(results.use(ListServiceHealth(f"s{number}"), rows, 0.0), rows, 1, 0.0)
    usage = results.usage(0.0)
    assert (len(results), usage.has_overflowed) == (services, False)
    assert usage.capacity_bytes / 2 < usage.used_bytes < usage.capacity_bytes <= min(memory_mib // 8, 256) << 20


def test_a_growing_result_displaces_only_unused_ones_and_its_loss_is_reported_for_an_hour():
    results, now = Results(lambda result: None, 3 * ONE_ROW_BYTES), limits.UNUSED_S
    unused, used, growing = (
        results.use(ListServiceHealth(name), ("",), at) for name, at in zip("abc", (0, now, now), strict=True)
    )
    assert results.usage(now).used_bytes == 2 * ONE_ROW_BYTES
    results.receive(growing, ("x" * 1000,), 1, now)
    assert (unused.is_kept, growing.is_kept, results.usage(now).has_overflowed) == (False, True, False)
    results.receive(growing, ("x" * 10_000,), 2, now)
    assert (list(results), results.usage(now).has_overflowed) == ([used], True)
    assert results.use(growing.query, ("",), now + 1) is None  # its size is still known
    assert not results.usage(now + 1 + limits.UNUSED_S).has_overflowed


def test_lookups_that_find_no_room_do_not_each_read_all_results(monkeypatch):
    results, searches = Results(lambda result: None, ROOM * ONE_ROW_BYTES), []
    monkeypatch.setattr(limits, "_excess_share", lambda *_: searches.append(1) or [])
    for now in (0.0, limits.SEARCH_PAUSE_S):
        for number in range(2 * ROOM):
            results.use(ListServiceHealth(f"s{number}"), ("",), now)
    assert len(searches) == 2


@pytest.mark.parametrize(
    ("tags", "may_be_role"),
    [
        ((), False),
        (("traefik.enable=true",), False),
        (("Internal.Enable=true", "V1"), False),
        (("traefik.enable=true", "primary"), True),
        (("primary.enable=true",), True),
        (("db-writes.enable=true",), True),
        (("blue",), True),
        (("enable=true",), True),
    ],
)
def test_any_tag_may_name_a_role_except_an_opt_in_or_a_stable_one(tags, may_be_role):
    assert may_select_role(ListServiceHealth("db", tags), ["v1"]) is may_be_role


@pytest.mark.parametrize(("min_index", "expected"), [(90, 90), (2**60, 50)])
def test_a_watch_keeps_an_index_that_a_crash_has_left_unwritten(min_index, expected):
    query, host = ListServiceHealth("db"), HostView(own=NodeHealth(OWN, (), ()))
    result = Result(query, 0, 0.0)
    result.receive((), 50)
    restored = Result.restored(result.key, replace(result.record(1e9), lost_at_s=0.0), 0.0, 1e9)
    assert restored.answer(query, ALLOW_ALL, host, min_index).meta.index in (expected, expected + 1)
