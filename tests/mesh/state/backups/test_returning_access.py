"""A restore lists the access that it brings back, and locks out no user who still has access."""

from mesh.model.command import AclSet, CaRootsSet, ConfigEntrySet, IntentionDelete, IntentionUpsert
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, ConfigEntry
from mesh.model.formats import Level
from mesh.model.intentions.intention import Intention
from mesh.model.security.acl import AclToken
from mesh.model.security.ca import CaConfig, CaRoot
from mesh.model.security.users import User
from mesh.state.backups.returning_access import LINES_MAX, limited, returning_access
from mesh.state.snapshot import restore_store
from mesh.state.store import Store
from tests.mesh.state.restores import restore, state

ANN = "user:invited/ann"
CA = CaRootsSet("one", (CaRoot("a", "a", 1, "a", "one", 0, 1e9, "a", active=True),), cas_index=0, config=CaConfig())
LEARNING = ConfigEntrySet(ConfigEntry(*CLUSTER_DEFAULTS, {"Config": {}}, {"mesh-learn/mesh": "60"}))


def login(accessor, **fields):
    return AclSet(AclToken(accessor, f"secret {accessor}", user=User(name=ANN), **fields))


def test_a_new_cluster_lists_learning_logins_and_rules():
    assert returning_access(Store(), state(LEARNING, login("1"), IntentionUpsert(Intention(ANN, "db"))).store) == (
        "learning for mesh, which lifts the default deny until 1970-01-01 00:01 UTC",
        f"ACL token 1 (login of {ANN})",
        f"intention {ANN} => db (allow)",
        "cluster-defaults/global",
    )


def test_a_lost_deny_is_listed_but_not_a_lost_or_unchanged_allow():
    kept, lost, deny = (IntentionUpsert(Intention(*rule)) for rule in (("a", "db"), ("b", "db"), ("c", "db", "deny")))
    found = returning_access(state(lost, deny, kept, login("1")).store, state(kept, login("1")).store)
    assert found == ("intention c => db (deny) no longer applies",)


def test_a_long_list_counts_the_rest():
    assert limited(["line"] * (LINES_MAX + 2))[-1] == "and 2 more of that kind"


def test_another_cluster_takes_the_backups_users():
    assert list(restore(state(cluster_id="two"), state(CA, login("old"))).acl.user_logins) == ["old"]


def test_deleted_intentions_are_stored_once_all_servers_can():
    commands = IntentionUpsert(Intention("Web", "db")), IntentionDelete("web", "db")
    assert restore_store(state(*commands).snapshot()()).pairs.withdrawn() == [("db", "web")]
    assert state(*commands, level=Level.WITHDRAWN_PAIRS - 1).store.pairs.withdrawn() == []
