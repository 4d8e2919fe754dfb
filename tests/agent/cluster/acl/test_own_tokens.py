import pytest

from agent.cluster.acl.own_tokens import OwnTokens, WithRecovery
from agent.common.config.acl import AclTokens
from mesh.errors import ConfigError


def test_persisted_tokens_survive_a_restart(tmp_path):
    configured = AclTokens(default="d", agent="a")
    for is_kept, after in ((False, "a"), (True, "new")):
        tokens = OwnTokens(configured, data_dir=str(tmp_path), is_kept=is_kept)
        tokens.set("agent", "new")
        assert tokens.of_agent == "new"
        assert OwnTokens(configured, data_dir=str(tmp_path), is_kept=is_kept).agent == after
    assert (tmp_path / "acl-tokens.json").stat().st_mode & 0o777 == 0o600
    (tmp_path / "acl-tokens.json").write_text("[")
    with pytest.raises(ConfigError, match="cannot read the agent's tokens"):
        OwnTokens(configured, data_dir=str(tmp_path), is_kept=True)


def test_a_reload_applies_changed_tokens_from_the_configuration():
    tokens = OwnTokens(AclTokens(default="d", dns="n"), data_dir="", is_kept=False)
    tokens.set("default", "set")
    tokens.reload(AclTokens(default="d", dns="m"))
    assert (tokens.default, tokens.dns, tokens.for_dns, tokens.of_agent) == ("set", "m", "m", "set")


class Closed:
    mode = "deny"

    def known(self, secret: str) -> None:
        return None


def test_the_recovery_token_works_without_servers_and_only_for_this_agent():
    tokens = OwnTokens(AclTokens(agent_recovery="r"), data_dir="", is_kept=False)
    resolver = WithRecovery(Closed(), tokens, "n1")
    assert resolver.known("r").allows("agent", "write", "n1")
    assert not resolver.known("r").allows("agent", "read", "n2")
    assert resolver.known("") is None
    tokens.set("agent_recovery", "")
    assert resolver.known("") is None
    assert resolver.known("r") is None
