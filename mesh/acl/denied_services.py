"""The services whose requests to one agent keep being denied.

A deleted token identifies nobody, so the agent notes each token's services while the token is valid. Those are services
that the token may write. Only a holder of a service's own token can therefore cause a report about that service, and a
request with no token or an invented one leaves no state.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.security.denied_requests import REGISTRATION_PERMISSION, SEVERITIES, DeniedRequests
from mesh.names import fold

TOKENS_MAX: Final = 1024
TOKENS_OF_SERVICE_MAX: Final = 8  # so that one tenant's tokens displace no other's
SERVICES_OF_TOKEN_MAX: Final = 8
DENIALS_MIN: Final = 5
LASTING_S: Final = 20.0  # longer than the overlap of two instances while a token is replaced
PAUSE_S_MAX: Final = 200.0  # Consul's watches back off for up to 180 s
QUIET_S_MIN: Final = 30.0  # after the latest denial, a report lasts this long, or twice the longest pause
LOG_INTERVAL_S: Final = 60.0


class TokenOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The services that use an ACL token."""

    accessor: str
    services: tuple[str, ...]


def owner_of(authorizer: AclAuthorizer, registered: Iterable[str]) -> TokenOwner | None:
    """Return the one service that a token names, or else those that it has `registered` on this host.

    The tokens of hosts, users and operators belong to no service.
    """
    if not authorizer.accessor or authorizer.host or authorizer.user or authorizer.allows("acl", "write"):
        return None
    names = {name for name in authorizer.written_services() if "/" not in name and not name.endswith(SIDECAR_SUFFIX)}
    if len(names) != 1:
        names = {fold(name) for name in registered if authorizer.allows("service", "write", name)}
    services = tuple(sorted(names)[:SERVICES_OF_TOKEN_MAX])
    return TokenOwner(accessor=authorizer.accessor, services=services) if services else None


class _Series:
    """Denials that follow each other within PAUSE_S_MAX."""

    def __init__(self, now: float) -> None:
        self.began_at = self.latest_at = now
        self.logged_at = -math.inf
        self.longest_pause_s = 0.0
        self.count = 0
        self.permission = ""

    def is_lasting(self, now: float) -> bool:
        is_current = now - self.latest_at < max(QUIET_S_MIN, 2 * self.longest_pause_s)
        return is_current and self.count >= DENIALS_MIN and self.latest_at - self.began_at >= LASTING_S


class DeniedServices:
    """The owners of tokens by the tokens' digests, oldest first, and the recent denials of those tokens."""

    def __init__(self, node: str, owners: Mapping[bytes, TokenOwner]) -> None:
        self._node = node
        self.owners = dict(owners)
        self._series: dict[bytes, dict[str, _Series]] = {}  # at most three of a token

    def set_owner(self, digest: bytes, owner: TokenOwner) -> None:
        """Note a valid token. A service's new token is the usual fix, so it ends the reports about earlier ones."""
        former = self.owners.pop(digest, None)
        others = [key for key, other in self.owners.items() if other.services == owner.services]
        if former != owner:
            for key in (digest, *others):
                self._series.pop(key, None)
        self.owners[digest] = owner
        if len(others) >= TOKENS_OF_SERVICE_MAX or len(self.owners) > TOKENS_MAX:
            del self.owners[oldest := others[0] if others else next(iter(self.owners))]
            self._series.pop(oldest, None)

    def deny(self, digest: bytes, permission: str, now: float) -> list[DeniedRequests]:
        """Count a denial, and return the reports that are due for the log. `permission` is "" for an unknown token."""
        if digest not in self.owners:
            return []
        of_token = self._series.setdefault(digest, {})
        cause = permission if permission in ("", REGISTRATION_PERMISSION) else "other"
        series = of_token.get(cause)
        if series is None or now - series.latest_at > PAUSE_S_MAX:
            series = of_token[cause] = _Series(now)
        series.longest_pause_s = max(series.longest_pause_s, now - series.latest_at)
        series.latest_at, series.permission = now, permission
        series.count += 1
        if not series.is_lasting(now) or now - series.logged_at < LOG_INTERVAL_S:
            return []
        series.logged_at = now
        return self._describe(digest, series)

    def reports(self, now: float) -> tuple[DeniedRequests, ...]:
        """Return the most severe of each service's lasting series."""
        found = [
            report
            for digest, of_token in self._series.items()
            for series in of_token.values()
            if series.is_lasting(now)
            for report in self._describe(digest, series)
        ]
        found.sort(key=lambda report: SEVERITIES.index(report.severity), reverse=True)
        return tuple({report.service: report for report in found}.values())

    def _describe(self, digest: bytes, series: _Series) -> list[DeniedRequests]:
        owner = self.owners[digest]
        return [
            DeniedRequests(
                service=service,
                node=self._node,
                accessor=owner.accessor,
                permission=series.permission,
                count=series.count,
                seconds=series.latest_at - series.began_at,
            )
            for service in owner.services
        ]
