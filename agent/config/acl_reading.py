"""Parsing and validation of the `acl` section."""

from collections.abc import Mapping

import msgspec

from agent.config.acl import Acl, AclTokens
from agent.config.given import RawSettings
from agent.parsing.notices import notice

_TOKEN_KEYS = {
    "agent_master": "agent_recovery",  # legacy names
    "master": "initial_management",
}
_ENTERPRISE = frozenset({"managed_service_provider"})


def acl_settings(given: RawSettings, acl: Acl) -> Acl:
    """Return a copy of the ACL settings `acl` with the tokens from `acl.tokens` filled in.

    Raise ConfigError if `acl.default_policy` or `acl.down_policy` is invalid.
    """
    for key, allowed in (
        ("acl.default_policy", ("allow", "deny")),
        ("acl.down_policy", ("allow", "deny", "extend-cache", "async-cache")),
    ):
        if given.values.get(key, allowed[0]) not in allowed:
            wanted = "neither allow nor deny" if len(allowed) == 2 else f"not one of {', '.join(allowed)}"
            raise given.error(key, f"{given.values[key]!r} is {wanted}")
    if acl.enabled and "acl.default_policy" not in given.values:
        acl = msgspec.structs.replace(acl, lacks_default_policy=True)
    tokens = given.values.get("acl.tokens")
    return msgspec.structs.replace(acl, tokens=_tokens(given, tokens)) if isinstance(tokens, Mapping) else acl


def _tokens(given: RawSettings, texts: Mapping[str, str]) -> AclTokens:
    found: dict[str, str] = {}
    for key, text in texts.items():
        name = _TOKEN_KEYS.get(key, key)
        if name in AclTokens.__struct_fields__:
            found[name] = text.strip()
        elif key not in _ENTERPRISE:
            known = ", ".join(AclTokens.__struct_fields__)
            notice(str(given.error("acl.tokens", f"unknown token {key} is ignored; valid names are {known}")))
    return AclTokens(**found)
