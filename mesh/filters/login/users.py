"""The fields of a login provider that specify its users, and their stored form.

A provider must list its users, or allow all. `allowAllUsers` is stored beside the providers.
"""

import re
from collections.abc import Iterator
from typing import Final

from mesh.errors import InvalidField
from mesh.filters.oidc.allowed_users import AllowedUsers
from mesh.rules.resources.schema import ByName, Leaf, Many, Schema
from mesh.rules.traffic.fields import Table

ALLOW_ALL: Final = "allowAllUsers"
_EMAILS, _DOMAINS, _GROUPS, _CLAIMS = _LISTS = ("allowedEmails", "allowedDomains", "allowedGroups", "allowedClaims")
HOW_TO_SPECIFY: Final = f"list its users in {', '.join(_LISTS[:-1])} or {_LISTS[-1]}, or set {ALLOW_ALL}: true"
_OPEN_LOGINS: Final = "openLogins"  # in the stored settings: the names of the providers that allow all users
_DOMAIN: Final = r"[a-z0-9][-a-z0-9]*(?:\.[a-z0-9][-a-z0-9]*)*"
_EXACT: Final = r"(?s)(?!\*\Z).+", "an exact value"
_TEXTS: Final = Many(Leaf("text"), whole=True)

USER_FIELDS: Final[dict[str, Schema]] = {
    **dict.fromkeys((_EMAILS, _DOMAINS, _GROUPS), _TEXTS),
    _CLAIMS: ByName(_TEXTS),
    ALLOW_ALL: Leaf("flag"),
}


def allowed_users(own: Table, *, is_open: bool) -> AllowedUsers | None:
    """Return the users in a provider's `oidc`, or None if it specifies none. Raises InvalidField."""
    lists = [field for field in _LISTS if field in own]
    if not lists:
        return AllowedUsers(everybody=True) if is_open or own.flag(ALLOW_ALL) else None
    if own.flag(ALLOW_ALL):
        raise InvalidField(f"{own.where}.{ALLOW_ALL}", f"{lists[0]} would have no effect; remove one of them")
    by_claim = own.table(_CLAIMS)
    if _CLAIMS in own and not by_claim.plain():
        raise InvalidField(by_claim.where, "it is empty; name a claim, or remove the field")
    claims = [(name, _values(by_claim, name, *_EXACT)) for name in by_claim.plain()]
    emails = _values(own, _EMAILS, rf"(?ai)[!-)+-?A-~]+@{_DOMAIN}", "an address such as ann@example.com")
    domains = _values(own, _DOMAINS, rf"(?ai){_DOMAIN}", "a domain such as example.com")
    return AllowedUsers(
        emails=tuple(map(str.lower, emails)),
        domains=tuple(map(str.lower, domains)),
        claims=(("groups", _values(own, _GROUPS, *_EXACT)), *claims) if _GROUPS in own else tuple(claims),
    )


def _values(own: Table, field: str, pattern: str, expected: str) -> tuple[str, ...]:
    values = own.texts(field)
    if field in own and not values:
        raise InvalidField(f"{own.where}.{field}", "it is empty; add a value, or remove the field")
    for value in values:
        if not re.fullmatch(pattern, value):
            raise InvalidField(f"{own.where}.{field}", f"{value[:80]!r} is not {expected}; wildcards are not supported")
    return values


def is_stored_as_open(settings: Table, provider: Table) -> bool:
    """Return whether stored mesh-wide settings allow all users of one of their providers."""
    return provider.text("name") in settings.texts(_OPEN_LOGINS)


def lacks_users(settings: Table, provider: Table) -> bool:
    """Return whether a provider of OpenID Connect neither lists its users nor allows all."""
    own = provider.table("oidc")
    is_open = own.flag(ALLOW_ALL) or is_stored_as_open(settings, provider)
    return "oidc" in provider and not (is_open or any(field in own for field in _LISTS))


def with_open_logins(settings: Table) -> dict[str, object]:
    """Return mesh-wide settings in their stored form."""
    providers = settings.tables("extensionProviders")
    if not any(ALLOW_ALL in one.table("oidc") for one in providers):
        return settings.plain()
    names = [one.text("name") for one in providers if one.table("oidc").flag(ALLOW_ALL)]
    return settings.plain() | {"extensionProviders": list(_without_flag(providers)), _OPEN_LOGINS: names}


def _without_flag(providers: tuple[Table, ...]) -> Iterator[dict[str, object]]:
    for provider in providers:
        own = {field: value for field, value in provider.table("oidc").plain().items() if field != ALLOW_ALL}
        yield provider.plain() | {"oidc": own} if own else provider.plain()
