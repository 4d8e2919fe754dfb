"""Withdrawn access returns only by a command that names it.

An operator works beside the tenants of `tenant_operations`. Each of the operator's operations returns a test for the
access that it names, or None if it names none. TENANT_SEEDS=0:10000 runs the long form.
"""

import itertools
import os
import random
import re
from collections import Counter
from contextlib import suppress

import pytest
from msgspec.structs import replace

from agent.cli.common.repeats import Repeat
from agent.cli.users import jobs, lifetimes
from agent.common.rpc.calls import GrantNamesCall, LearnCall, LoginCall
from agent.server.leader.learning import LearningKeeper
from mesh.errors import MeshError
from mesh.model.command import AclDelete, AclSet, ConfigEntryDelete, IntentionDelete, IntentionUpsert
from mesh.model.config.config_entry import SERVICE_INTENTIONS
from mesh.model.intentions.intention import Intention
from mesh.model.intentions.pairs import DAY_S, Pair
from mesh.model.security.acl import AclToken
from mesh.model.security.users import INVITED
from mesh.state import queries
from mesh.state.backups import outlasting, returning_access
from mesh.state.store import Store
from mesh.state.tables.pairs import PairTable
from tests.sim.labelled_hosts import HOST_NAME, SERVICE, SITE, LabelledHost, publish, unpublish
from tests.sim.tenant_operations import OF_OTHER, OF_VICTIM, join, set_up
from tests.sim.withdrawn_world import SHORT_S, OperatedWorld, run

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("TENANT_SEEDS", "0:50").split(":")))
STEPS = 16
CALLERS = ("batch", "report")
ANN = "user:invited/ann"


def add_person(world, pick):
    service, ttl = pick(("web", "db")), pick(("", f"-ttl {SHORT_S}s"))
    output = world.mesh(f"user add ann -gateway gateway.test -calls {service} {ttl}")
    if ttl:
        world.short_lived.add(ANN)
    if pick((True, False)):
        run(world.invitations.redeem, LoginCall(INVITED, re.search(r"-invitation (\S+)", output)[1], public_key=b"key"))
    kinds = ("login",) if world.short_lived else ("login", "long login")
    return lambda access: access[0] in kinds or access == ("intention", ANN, service)


def remove_person(world, _pick):
    world.mesh("user remove ann")
    world.short_lived.clear()


def expire_logins(world, _pick):
    world.commit(AclDelete("token", world.store.acl.ended(1e12, 100)))


def add_job(world, pick):
    options = "-issuer https://git.test", "-branch stable", "-tag v*", "-claim environment=prod"
    flags = [flag for flag in options if pick((True, False))]
    former = [access for access in world.access() if access[0] == "job"]
    world.mesh(f"user add deploy -gateway gateway.test -gitlab 42 -calls web {' '.join(flags)}")
    refs = [("branch", "stable")] * (options[1] in flags) + [("tag", "v1")] * (options[2] in flags)
    named = {("job", issuer, *ref, environment) for _, issuer, _, _, environment in former for ref in refs}
    return lambda access: not former or access in named or access[0] == "intention"


def remove_job(world, _pick):
    world.mesh("user remove deploy")


def learn(world, pick):
    scope, duration_s = pick(("mesh", "service:web")), pick((0, SHORT_S, None))
    is_extension = ("learning", scope) in world.access()
    is_omitted = duration_s is None
    run(
        world.learning.learn,
        LearnCall(scope=scope, duration_s=DAY_S if is_omitted else duration_s, keeps_end=is_omitted),
    )
    return lambda access: access[1] == scope and not is_extension


def call_while_learning(world, pick):
    run(world.report, "good", "good", Pair(source=pick(CALLERS), destination="web", outcome="learned"))


def allow(world, pick):
    world.commit(IntentionUpsert(Intention(caller := pick(CALLERS), "web")))
    return ("intention", caller, "web").__eq__


def delete_intention(world, pick):
    world.commit(pick((IntentionDelete(pick(CALLERS), "web"), ConfigEntryDelete(SERVICE_INTENTIONS, "web"))))
    world.short_lived &= {rule.source for rule in world.store.intentions.all()}


def change_token(world, pick):
    world.commit(pick((AclSet(AclToken("script", "secret")), AclDelete("token", ("script",)))))
    return ("token", "script").__eq__


def change_grant(world, pick):
    run(world._owners.change, GrantNamesCall(node="evil", names=("billing",), revokes=pick((True, False))))
    return ("name", "evil", "billing").__eq__


def change_labels(world, pick):
    listed, host = _listed(world), pick(world.hosts)
    host.deploy(*pick(((), CALLERS[:1], CALLERS, CALLERS)), sites=pick(((), (HOST_NAME,), (HOST_NAME,))))
    return (host.listed() - listed).__contains__


def restart_containers(world, pick):
    host = pick(world.hosts)
    pick((host.reboot, host.wait_a_minute, host.reinstall))()


def withdraw_from_labels(world, pick):
    if caller := pick((*CALLERS, "")):
        world.commit(pick((IntentionDelete(caller, SERVICE), IntentionUpsert(Intention(caller, SERVICE, "deny")))))
    else:
        unpublish(world)


def _listed(world):
    return set().union(*(host.listed() for host in world.hosts))


def _denied(world):
    rules = world.store.intentions.all()
    return {("intention", rule.source, rule.destination) for rule in rules if rule.action == "deny"}


def restore(world, pick):
    """Rules may return if they are listed. So may tokens, logins, jobs and removed users, but only on request."""
    running, reverts_access = _listed(world) & world.access(), pick((True, False))
    listed = "\n".join(world.restore(pick(world.backups[-5:]), reverts_access=reverts_access).returned)
    world.short_lived.clear()  # -ttl is stored in the person's intentions
    for host in world.hosts:
        host.wait_a_minute()
    lost = running - _denied(world) - world.access()
    assert lost <= world.ever_withdrawn, "the restore has cut a running label's access"

    def is_named(access):
        kind, *names = access
        if access in world.removed and not reverts_access:
            return False
        if kind in ("token", "login", "long login"):
            return f"token {names[0]}" in listed
        if kind == "job":
            return "binding-rule" in listed or "auth-method" in listed
        if kind == "site" or (kind == "intention" and access in _listed(world)):
            return names[0] in listed or access not in world.ever_withdrawn
        return kind == "intention" and f"intention {' => '.join(names)}" in listed

    return is_named


def act_as_tenant(world, pick):
    with suppress(MeshError):  # a part of it may have succeeded
        run(pick(pick((OF_VICTIM, OF_OTHER))), world, pick)
    world.short_lived &= {rule.source for rule in world.store.intentions.all()}
    return lambda access: access[0] in ("intention", "name", "learning", "site")


# A sequence keeps to two subjects, so that it often grants, withdraws and restores the same thing.
SUBJECTS = (
    (add_person, add_person, remove_person, expire_logins),
    (add_job, add_job, remove_job),
    (learn, learn),
    (call_while_learning, allow, delete_intention),
    (change_token, change_grant),
    (change_labels, change_labels, restart_containers, withdraw_from_labels),
)
ALWAYS = (restore, restore, act_as_tenant)


def unnamed_access(seed, seen, folder):
    """Return the name of the first operation that gives access without naming it, and that access."""
    rng, world, deleted = random.Random(seed), run(OperatedWorld.started), set()
    world.hosts = [LabelledHost(world, node, folder / str(seed)) for node in ("good", "s1")]
    for operation in (set_up, join):
        run(operation, world, rng.choice)
    first, second = rng.choices(SUBJECTS, k=2)
    before = world.access()
    for operation in rng.choices((*first, *second, *ALWAYS), k=STEPS):
        is_named = None
        world.save()
        with suppress(MeshError):
            is_named = operation(world, rng.choice)
            seen[operation] += 1
        after = world.access()
        found = {access for access in after - before if not (is_named and is_named(access))}
        world.removed -= after
        if any(access[0] == "job" for access in after):  # its earlier rules may return
            world.removed = {access for access in world.removed if access[0] != "job"}
        if operation in (remove_person, remove_job, expire_logins, change_token):
            world.removed |= before - after
        if operation is not restore:
            world.ever_withdrawn |= (before | _listed(world)) - after
            deleted |= {access[1:] for access in before - after if access[0] == "intention"}
        if deleted:
            found |= {("suggestion", *pair) for pair in run(world.suggested) & deleted}
        if found:
            return operation.__name__, found
        before = after
    return "", set()


def test_withdrawn_access_returns_only_by_a_command_that_names_it(tmp_path):
    seen = Counter()
    for seed in SEEDS:
        assert unnamed_access(seed, seen, tmp_path) == ("", set()), seed
    assert seen.keys() == {*ALWAYS}.union(*SUBJECTS)


def test_a_host_repeats_its_labels_and_their_withdrawals_to_rebuilt_servers(tmp_path):
    host = LabelledHost(run(OperatedWorld.started), "good", tmp_path)
    assert host.deploy(*CALLERS, sites=(HOST_NAME,)) == ()
    unpublish(host.world)
    host.world.commit(IntentionDelete("batch", SERVICE))
    of_site, of_caller = host.wait_a_minute()
    assert "mesh expose wiki -host wiki.test" in of_site
    host.world = run(OperatedWorld.started)
    assert host.wait_a_minute() == host.reboot() == (of_site, of_caller)
    assert host.world.access() & host.listed() == {("intention", "report", SERVICE)}
    publish(host.world)
    assert host.reboot() == (of_caller,)


def test_a_label_publishes_a_removed_site_once_it_gains_it_again(tmp_path):
    host = LabelledHost(run(OperatedWorld.started), "good", tmp_path)
    host.deploy(sites=(HOST_NAME,))
    unpublish(host.world)
    assert host.deploy() == host.deploy(sites=(HOST_NAME,)) == ()
    assert SITE in host.world.access()


def _nothing(*_):
    return []


def _public_issuer(given, *_):
    return given.issuer or given.platform.issuer


def _with_new_end(self, call, learn=LearningKeeper.learn):
    return learn(self, replace(call, keeps_end=False))


def _with_saved_pairs(backup, current, index, keep=outlasting.keep_learning):
    current.pairs = PairTable()
    return keep(backup, current, index)


def _recording_all_but(word, record=Store._record_deletions):
    return lambda store, keys: record(store, (key for key in keys if not re.search(word, key)))


def _with_saved_names(backup, current, index, keep=outlasting.keep_credentials):
    saved = backup.acl.select("owner")
    keep(backup, current, index)
    for row in saved:
        backup.acl.restore_row(row)


# The kind of access that returns, and the code that is replaced.
FAULTS = {
    "a repeated command trusts the public issuer": (
        "job",
        *(jobs, "_issuer", _public_issuer),
        *(Repeat, "merge", lambda _self, _subject, _before, _stored, after: after),  # or it keeps the issuer as an edit
    ),
    "a repeated command drops branches and claims": ("job", jobs, "_flags_of", lambda *_: {}),
    "a repeated command drops -ttl": ("long login", lifetimes, "_own", _nothing),
    "a repeated command extends learning": ("long learning", LearningKeeper, "learn", _with_new_end),
    "a restore restarts learning": ("learning", outlasting, "keep_learning", _nothing),
    "a restore revives a login": ("login", Store, "_record_deletions", _recording_all_but("^token")),
    "a restore revives a job": ("job", Store, "_record_deletions", _recording_all_but("^user:[^ ]+$")),
    "a restore revives a user's rules": ("intention", Store, "_record_deletions", _recording_all_but("=>")),
    "a restore revives a revoked name": ("name", outlasting, "keep_credentials", _with_saved_names),
    "a restart revives a label's site": ("site", queries, "site_states", lambda *_: {}),
    "a restore revives a token": ("token", Store, "_record_deletions", _nothing),
    "a restore lists no token": ("token", returning_access, "_acl_objects", _nothing),
    "a restore lists no intention": ("intention", returning_access, "_intentions", _nothing),
    "a restore forgets deleted intentions": ("suggestion", outlasting, "keep_learning", _with_saved_pairs),
    "a deleted intention is suggested": ("suggestion", PairTable, "withdraw", _nothing),
}


@pytest.mark.extended
@pytest.mark.sources
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_found(monkeypatch, tmp_path, fault):
    kind, *replacements = FAULTS[fault]
    for replacement in itertools.batched(replacements, 3, strict=True):
        monkeypatch.setattr(*replacement)
    assert any(access[0] == kind for seed in range(500) for access in unnamed_access(seed, Counter(), tmp_path)[1])
