"""The saved ACL mode fails closed."""

from agent.cluster.acl.saved_mode import SavedMode


def test_enforcement_survives_a_restart_although_the_file_cannot_be_replaced(tmp_path):
    SavedMode(tmp_path).save("off")
    (tmp_path / "acl-mode.json.tmp").mkdir()
    SavedMode(tmp_path).save("deny")
    assert SavedMode(tmp_path).mode == "deny"
