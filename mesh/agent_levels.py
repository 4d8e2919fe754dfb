"""The releases that can share a running cluster: this one and `PREVIOUS`.

Each agent advertises one number, its level, which is also the version of the protocol between an agent and its workers.
Servers reject a member below `PREVIOUS.level`. They are upgraded first, and keep serving the previous release's calls,
so a message may only gain fields with defaults.

Code that exists only for the previous release names `PREVIOUS`, in a condition or in a comment. The next release
searches for that name, and deletes what it finds. Stored data of any age is the job of the migrations instead.
"""

from typing import Final

import msgspec


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """A release, with the level of its agents and the level of its log (`mesh.model.formats`)."""

    name: str
    level: int
    formats: int


PREVIOUS: Final = Release(name="0.10.0", level=14, formats=138)
AGENT_LEVEL: Final = PREVIOUS.level + 1


class OlderAgents(msgspec.Struct, frozen=True, kw_only=True):
    """Agents of `PREVIOUS`: `count` of this datacenter, among them `name`, or some of another datacenter."""

    name: str = ""
    count: int = 1
    datacenter: str = ""
