"""The tags that are known to state a role, because database and broker managers use these words.

Any other tag becomes a role only when its sole holder loses it (`mesh.proxy.health.role`). That is too late for
Patroni, which stops a primary before it moves the tag. Until then, the catalog looks as if one of two versions had
crashed.

The same words also name a branch or the live colour of a deployment. A tag that healthy instances share is no role.
"""

import re
from collections.abc import Iterable
from typing import Final

from mesh.health.ranks import rank_of, shows_silence
from mesh.model.check import ServiceHealth

SOLE_ROLES: Final = frozenset(("primary", "master", "leader", "standby-leader", "active", "writer"))
FOLLOWER_ROLES: Final = frozenset(("replica", "standby", "secondary", "follower", "slave", "reader"))
ROLES: Final = SOLE_ROLES | FOLLOWER_ROLES
_OPT_IN: Final = ".enable=true"  # after Traefik's prefix, which is `traefik` by default
_ROLE_WORDS: Final = ROLES | {"write", "writes", "writable", "rw", "read", "reads", "readonly", "ro", "live", "role"}


def _word(tag: str) -> str:
    """Return a tag, or the value of a label such as `role=primary`."""
    name, _, value = tag.lower().rpartition("=")
    return value if not name or name.endswith("role") else ""


def is_sole_role(tag: str) -> bool:
    """Return whether a tag states a role that only one instance has at a time."""
    return _word(tag) in SOLE_ROLES


def is_elected_role(tag: str) -> bool:
    """Return whether a tag is a sole role, and no word for a branch or a colour. Even an only instance can lose it."""
    return is_sole_role(tag) and _word(tag) not in ("master", "active")


def is_opt_in(tag: str) -> bool:
    """Return whether a tag only exposes a service to a reader of the catalog, so that it states no role."""
    tag = tag.lower()
    return tag.endswith(_OPT_IN) and _ROLE_WORDS.isdisjoint(re.findall("[a-z]+", tag))


def is_shared(holders: Iterable[ServiceHealth]) -> bool:
    """Return whether several of a tag's holders are healthy. A former primary can keep its tag, but not its health."""
    return sum(rank_of(row) == "healthy" for row in holders) > 1


def has_outdated_tags(row: ServiceHealth) -> bool:
    """Return whether an instance keeps its last tags because it has stopped or deregistered, or its agent is silent."""
    critical = (check for check in row.checks if check.status == "critical")
    return any(shows_silence(check) or check.cause in ("stopping", "unregistered") for check in critical)


def has_follower_role(tags: Iterable[str]) -> bool:
    return not FOLLOWER_ROLES.isdisjoint(map(_word, tags))


def roles_in(tags: Iterable[str]) -> frozenset[str]:
    return ROLES.intersection(map(_word, tags))
