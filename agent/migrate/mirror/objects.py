"""The streams that copy keys, ACLs, config entries, prepared queries and external nodes from Consul to Mesh.

An object is written when it changes in Consul, and deleted when Consul deletes it. A change made in Mesh stays until
then, and an object that Consul never had is left alone.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from agent.api.acl.imports import NOT_UPDATABLE
from agent.migrate.cluster import Cluster
from agent.migrate.mirror.exclusions import read_exclusions
from agent.migrate.mirror.history import Indexes, pause, record_indexes, require_unpaused
from agent.migrate.mirror.key_tree import KeyTree
from agent.migrate.mirror.lock import Term
from agent.migrate.mirror.pairing import Pair
from agent.migrate.mirror.streams import Pass
from agent.migrate.receipts import read_receipts
from agent.migrate.source import ABSENT_KEY, INTENTIONS_PATH, key_names, read_index, read_items, read_node
from agent.migrate.target import delete_items, write_items
from agent.migrate.target.entries import restricts_calls
from agent.migrate.target.keys import LOCKED
from mesh.migrate.consul.bindings import BOUND_KINDS, may_restrict_logins, unsafe_methods
from mesh.migrate.consul.items import ACL_KINDS, MIRROR_KEY_PREFIX, Item, Kind, Result, shown_name
from mesh.migrate.consul.ledger import INDEXED_KINDS, PENDING, UNKNOWN, Ledger, digest, version_of

POLL_S: Final = 0.5
REREAD_S: Final = 60.0  # the objects are read this often even if no index has changed
REST_FACTOR: Final = 3.0  # reading keys takes at most a quarter of the time
REST_S_MAX: Final = 20.0
ATTEMPTS: Final = 3  # an object can arrive a pass ahead of one that it refers to

_LEDGER_PATH: Final = f"/v1/kv/{MIRROR_KEY_PREFIX}copied"
_NO_MATCH: Final = "mesh-migrate"
_NOT_WRITTEN: Final = ("rejected", "skipped")


class _Subject(NamedTuple):
    """The kinds of one stream, and reads whose index changes with any of their objects."""

    kinds: tuple[Kind, ...]
    probes: Mapping[str, Mapping[str, str]]


OBJECT_STREAMS: Final = {
    "kv": _Subject(("key",), {f"/v1/kv/{ABSENT_KEY}": {}}),
    "acl": _Subject(
        ACL_KINDS,
        {
            "/v1/acl/tokens": {"authmethod": _NO_MATCH},
            **{f"/v1/acl/{table}": {} for table in ("policies", "roles", "auth-methods", "binding-rules")},
        },
    ),
    "config": _Subject(
        ("entry", "query"),
        {
            "/v1/config/proxy-defaults": {},
            INTENTIONS_PATH: {},
            "/v1/query": {},
        },
    ),
    "external-nodes": _Subject(
        ("node",), {"/v1/catalog/nodes": {}, "/v1/catalog/services": {}, "/v1/health/state/warning": {}}
    ),
}


class _Shard(msgspec.Struct, rename="pascal"):
    value: bytes | None = None


class _Changes(NamedTuple):
    """The objects to write, the digests of those to delete, and for binding rules all that Consul has."""

    items: list[Item]
    deleted: set[int]
    rules: tuple[Item, ...] = ()


def names_in(cluster: Cluster, kind: Kind) -> list[str]:
    """List the names of a cluster's objects, if possible without reading each of them."""
    if kind == "node":
        return [item.name for item in _external_nodes(cluster)]
    if kind == "key":
        return key_names(cluster)
    names = []

    def note(name: str, index: int) -> bool:
        del index
        names.append(name)
        return False

    for _ in read_items(cluster, kind, note):
        pass
    return names


def _external_nodes(cluster: Cluster) -> list[Item]:
    return [item for item in read_items(cluster, "node") if not item.skip]


class ObjectStream:
    """The stream `name` of OBJECT_STREAMS. It ignores keys that start with one of `excluded` or a stored exclusion."""

    def __init__(self, pair: Pair, name: str, excluded: tuple[str, ...], term: Term) -> None:
        self._pair, self._name = pair, name
        self._mesh = pair.mesh.guarded(term.require)
        self._subject = OBJECT_STREAMS[name]
        self._always_excluded = self._excluded = (MIRROR_KEY_PREFIX, *excluded)
        self._ledgers: dict[Kind, Ledger] = {}
        self._keys = KeyTree(pair.consul, self._excluded, self._is_due)
        self._indexes: Indexes = {}
        self._read_at = -math.inf
        self._notes: list[str] = []
        self._rejections: Counter[tuple[Kind, str]] = Counter()

    def step(self) -> Pass:
        known, self._indexes = self._indexes, {}  # until this pass has succeeded, the next one does not wait
        if known:
            time.sleep(POLL_S)
        read_at = time.monotonic()
        indexes = self._probe()
        if indexes == known and read_at < self._read_at + REREAD_S:
            self._indexes = indexes
            return Pass(time.monotonic(), notes=self._notes)
        changes = self._read_verified()
        rest_s = min(REST_FACTOR * (time.monotonic() - read_at), REST_S_MAX) if "key" in changes else 0.0
        self._require_same_history(indexes, changes)
        # Nothing refers to a token, and a new token may have the secret of a deleted one. Other deletions come last.
        first: list[Kind] = [kind for kind in changes if kind == "token"]
        last: list[Kind] = [kind for kind in reversed(changes) if kind != "token"]
        results = [(kind, one) for kind in first for one in self._delete(kind, changes[kind].deleted)]
        results += self._write_all(changes)
        results += [(kind, one) for kind in last for one in self._delete(kind, changes[kind].deleted)]
        errors = _described(results, "rejected")
        self._notes = _described(results, "skipped", "conflict")
        if not errors:
            self._indexes, self._read_at = indexes, read_at
        written = sum(result.outcome in ("created", "updated", "deleted") for _, result in results)
        return Pass(read_at, written, errors, self._notes, rest_s)

    def _probe(self) -> Indexes:
        return {path: read_index(self._pair.consul, path, params) for path, params in self._subject.probes.items()}

    def _read_verified(self) -> dict[Kind, _Changes]:
        since = self._pair.last_verified()
        try:
            changes = {kind: self._read(kind) for kind in self._subject.kinds}
            self._pair.require_complete(self._pair.consul, since)
        except BaseException:
            self._keys.expire()  # a filtered response has the same index as a complete one
            raise
        self._pair.require_complete(self._mesh, since)
        return changes

    def _require_same_history(self, indexes: Indexes, changes: Mapping[Kind, _Changes]) -> None:
        """Raise Refused if Consul has lost data, until an operator accepts that. `indexes` are from before the read.

        The evidence is erased once the pause is stored, so that it does not cause another pause afterwards.
        """
        record_indexes(self._mesh, self._name, indexes, self._probe())
        for kind in changes:
            ledger = self._ledger(kind)
            if older := [item.name for item in changes[kind].items if ledger.is_ahead_of(item)]:
                pause(self._mesh, f"the {kind} {older[0]} is older than its copy")
                for name in older:
                    ledger.record(digest(name), UNKNOWN)
            self._save(kind)
        require_unpaused(self._mesh)

    def _write_all(self, changes: Mapping[Kind, _Changes]) -> list[tuple[Kind, Result]]:
        """Write all kinds. The rejection of an object that restricts access stays an error."""
        results: list[tuple[Kind, Result]] = []
        rejected: list[Item] = []
        unsafe: dict[str, str] = {}
        guards = {(item.kind, item.name) for one in changes.values() for item in one.items if restricts_calls(item)}
        for kind, (items, _, rules) in changes.items():
            due = items
            if rules:
                # No login uses a rejected auth method.
                unusable = {one.name for one in rejected if one.kind == "auth-method"}
                usable = [one for one in rules if one.body.get("AuthMethod") not in unusable]
                guards |= {(kind, one.name) for one in usable if may_restrict_logins(one)}
                unsafe = unsafe_methods(usable, [one for one in rejected if one.kind in BOUND_KINDS])
                due = self._without_first_rules(items, rules, unsafe)
            written = self._write(kind, due)
            names = {one.name for one in written if one.outcome == "rejected"}
            rejected += [item for item in due if item.name in names]
            results += [(kind, one) for one in written]
        self._rejections = Counter({(one.kind, one.name): self._rejections[one.kind, one.name] + 1 for one in rejected})
        results = [(kind, one if (kind, one.name) in guards else self._settled(kind, one)) for kind, one in results]
        return results + [("auth-method", Result(name, "rejected", reason)) for name, reason in unsafe.items()]

    def _without_first_rules(self, due: list[Item], rules: Iterable[Item], unsafe: Iterable[str]) -> list[Item]:
        """Hold back the binding rules of the `unsafe` auth methods that have none in Mesh yet, so that logins fail.

        A method that already has rules gets the changes, since those may restrict it.
        """
        ledger = self._ledger("binding-rule")
        in_use = {one.body.get("AuthMethod") for one in rules if ledger.version(digest(one.name)) is not None}
        held = set(unsafe) - in_use
        return [one for one in due if one.body.get("AuthMethod") not in held]

    def _settled(self, kind: Kind, result: Result) -> Result:
        """Turn a lasting rejection into a note, unless an earlier version of the object stays in effect."""
        version = self._ledger(kind).version(digest(result.name))
        # After an interrupted write, an object that no update can reach may be an earlier copy.
        is_outdated = version is not None and (version != PENDING or result.reason.startswith(NOT_UPDATABLE))
        if self._rejections[kind, result.name] < ATTEMPTS or is_outdated:
            return result
        return result._replace(outcome="skipped")

    def _is_excluded(self, kind: Kind, name: str) -> bool:
        return kind == "key" and name.startswith(self._excluded)

    def _adopt_imported(self, kind: Kind) -> None:
        """Move the objects of an import's receipts into the ledger, so that deletions in Consul reach them."""
        ledger = self._ledger(kind)
        receipts = read_receipts(self._pair.consul, self._mesh, kind)
        for receipt in receipts.values():
            for key in receipt.digests:
                if ledger.version(key) is None:
                    ledger.record(key, UNKNOWN)
        self._save(kind)
        for path in receipts:
            self._mesh.call("DELETE", f"/v1/kv/{path}")

    def _read(self, kind: Kind) -> _Changes:
        self._adopt_imported(kind)  # first, so that the listing is newer than the import's source
        ledger, listed = self._ledger(kind), set[int]()
        if kind == "binding-rule":
            rules = tuple(read_items(self._pair.consul, kind))
            deleted = ledger.missing_from({digest(rule.name) for rule in rules})
            return _Changes(list(filter(self._is_due, rules)), deleted, rules)
        if kind == "key":
            if (excluded := (*self._always_excluded, *read_exclusions(self._mesh))) != self._excluded:
                self._excluded, self._keys = excluded, KeyTree(self._pair.consul, excluded, self._is_due)
            items, listed = self._keys.read()
            return _Changes(items, ledger.missing_from(listed))

        def is_wanted(name: str, index: int) -> bool:
            listed.add(key := digest(name))
            return kind not in INDEXED_KINDS or ledger.version(key) != index

        found: Iterable[Item]
        if kind == "node":
            found = [item for item in _external_nodes(self._pair.consul) if is_wanted(item.name, item.index)]
        else:
            found = read_items(self._pair.consul, kind, is_wanted)
        items = list(filter(self._is_due, found))
        return _Changes(items, ledger.missing_from(listed))

    def _is_due(self, item: Item) -> bool:
        return self._ledger(item.kind).version(digest(item.name)) != version_of(item)

    def _write(self, kind: Kind, items: list[Item]) -> list[Result]:
        ledger = self._ledger(kind)
        versions = {item.name: version_of(item) for item in items if not item.problem and not item.skip}
        added = {name for name in versions if ledger.version(digest(name)) is None}
        new_nodes = {name for name in added if kind == "node" and read_node(self._mesh, name) is None}
        # The record comes first. Otherwise a crash could leave a token in Mesh that no later deletion reaches.
        for name in added:
            ledger.record(digest(name), PENDING)
        self._save(kind)
        results = self._attempt(kind, items)
        # A copy that no update can reach belongs to an object that Consul has deleted and created again.
        stuck = (name for name, one in results.items() if one.reason.startswith(NOT_UPDATABLE))
        outdated = [name for name in stuck if ledger.version(digest(name)) not in (None, PENDING)]
        for result in delete_items(self._mesh, kind, outdated):
            if result.outcome == "deleted":
                ledger.record(digest(result.name), PENDING)
                added.add(result.name)
        # The second attempt also finds a write that took effect although Mesh responded with an error.
        results |= self._attempt(kind, [one for one in items if results[one.name].outcome in _NOT_WRITTEN])
        for item in (one for one in items if one.name in versions):
            if results[item.name].outcome not in _NOT_WRITTEN:
                if kind == "node":
                    _align_node(self._mesh, item)
                ledger.record(digest(item.name), versions[item.name])
            elif item.name in added and not (item.name in new_nodes and read_node(self._mesh, item.name)):
                # Mesh has no part of the object, so an object of this name is Mesh's own and must not be deleted.
                added.remove(item.name)
                ledger.forget(digest(item.name))
        self._save(kind)
        return list(results.values())

    def _attempt(self, kind: Kind, items: list[Item]) -> dict[str, Result]:
        return {one.name: one for one in _sparing_locks(write_items(self._mesh, kind, items, overwrite=True))}

    def _delete(self, kind: Kind, deleted: set[int]) -> list[Result]:
        if not deleted:
            return []
        since = self._pair.last_verified()
        names = [name for name in names_in(self._mesh, kind) if digest(name) in deleted]
        self._pair.require_complete(self._mesh, since)
        names = [name for name in names if not self._is_excluded(kind, name)]
        results = _sparing_locks(delete_items(self._mesh, kind, names))
        for key in deleted - {digest(result.name) for result in results if result.outcome == "rejected"}:
            self._ledger(kind).forget(key)
        self._save(kind)
        return results

    def _ledger(self, kind: Kind) -> Ledger:
        if kind not in self._ledgers:
            response = self._mesh.call("GET", f"{_LEDGER_PATH}/{kind}/", None, {"recurse": ""}, accept=(404,))
            shards = [] if response.status_code == 404 else self._mesh.decoded(response, list[_Shard])
            self._ledgers[kind] = Ledger(shard.value or b"" for shard in shards)
        return self._ledgers[kind]

    def _save(self, kind: Kind) -> None:
        ledger = self._ledger(kind)
        for number, shard in ledger.unsaved().items():
            self._mesh.call("PUT", f"{_LEDGER_PATH}/{kind}/{number}", shard)
            ledger.mark_saved(number)


def _sparing_locks(results: Iterable[Result]) -> list[Result]:
    """Give up on keys that are locked in Mesh. Their users have moved, and a retry would hit the next release."""
    return [one._replace(outcome="conflict") if one.reason == LOCKED else one for one in results]


def _align_node(mesh: Cluster, item: Item) -> None:
    """Copy the health of an external node, and remove the rows that Consul has removed. An import does neither."""
    stored = read_node(mesh, item.name)
    if stored is None:
        return
    services = {service["ID"] for service in item.body.get("Services", ())}
    checks = {check["CheckID"]: check for check in item.body.get("Checks", ())}
    for service in stored.body.get("Services", ()):
        if service["ID"] not in services:
            mesh.call("PUT", "/v1/catalog/deregister", {"Node": item.name, "ServiceID": service["ID"]})
    for old in stored.body.get("Checks", ()):
        if (check := checks.get(old["CheckID"])) is None:
            mesh.call("PUT", "/v1/catalog/deregister", {"Node": item.name, "CheckID": old["CheckID"]})
        elif check.get("Status") != old.get("Status"):
            mesh.call("PUT", "/v1/catalog/register", {"Node": item.name, "SkipNodeUpdate": True, "Check": check})


def _described(results: Iterable[tuple[Kind, Result]], *outcomes: str) -> list[str]:
    return [f"{kind} {shown_name(kind, one.name)}: {one.reason}" for kind, one in results if one.outcome in outcomes]
