"""States for tests of what a restore keeps."""

import zlib

from mesh.model.command import (
    COMMAND_CODEC,
    AclModeSet,
    AclSet,
    Applied,
    CaRootsSet,
    EntriesApply,
    FormatsBegin,
    IntentionUpsert,
    RestoreChunk,
    RestoreEnd,
)
from mesh.model.formats import LEVEL, Level
from mesh.model.intentions.intention import Intention
from mesh.model.security.acl import ANONYMOUS_ACCESSOR, AclMode, AclToken, Grants
from mesh.model.security.ca import CaConfig, CaRoot
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.gateways import gateway_api

CA = CaRootsSet("one", (CaRoot("a", "a", 1, "a", "one", 0, 1e9, "a", active=True),), cas_index=0, config=CaConfig())


def state(*commands, level=LEVEL, cluster_id="one"):
    fsm = Fsm(Store())
    for index, command in enumerate((FormatsBegin(level), *commands), 2):
        assert isinstance(fsm.apply(index, COMMAND_CODEC.encode(command)), Applied)
    fsm.store.roots.cluster_id = cluster_id
    return fsm


def restore_report(current, backup, **options):
    data = zlib.compress(b"".join(backup.snapshot()()))
    current.apply(100, COMMAND_CODEC.encode(RestoreChunk("r", 0, data)))
    result = current.apply(101, COMMAND_CODEC.encode(RestoreEnd("r", len(data), with_report=True, **options))).work()()
    assert result == Applied(101, restore=getattr(result, "restore", None))
    Fsm(Store()).restore(101, current.snapshot()())  # the result is consistent
    return result.restore


def restore(current, backup):
    restore_report(current, backup)
    return current.store


def cluster(*commands, began_at_s=1.0, **options):
    anonymous = AclToken(ANONYMOUS_ACCESSOR, "anonymous", created_at_s=began_at_s)
    return state(CA, AclModeSet(AclMode("deny", "deny")), AclSet(anonymous), *commands, **options)


def old_cluster(*commands, level=Level.EXACT_RESTORES - 1, **options):
    """Return a cluster whose log has the restores that merged rules."""
    return cluster(*commands, level=level, **options)


def token(name, *policies, **fields):
    return AclSet(AclToken(name, f"secret of {name}", grants=Grants(policies), **fields))


def rules(*texts):
    return [IntentionUpsert(Intention(*text.split())) for text in texts]


def enforced(store):
    return {f"{one.source} {one.destination} {one.action}" for one in store.intentions.all() if not one.audit}


def policy(action, *methods):
    listed = ", ".join(f"{{to: [{{operation: {{methods: [{method}]}}}}]}}" for method in methods)
    head = "apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: guard}"
    (accepted,) = gateway_api.read(f"{{{head}, spec: {{action: {action}, rules: [{listed}]}}}}").accepted
    return EntriesApply(written=(accepted.entry,))
