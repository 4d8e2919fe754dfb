"""The challenges that gateways serve, and their confirmation.

A failed validation counts against the CA's rate limits, and the CA may reach any gateway instance. Each instance
therefore confirms its challenges in the output of its health check, and the leader waits for that.
"""

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from mesh.gateways.acme.orders import ORDER, order_in
from mesh.gateways.reports import CHALLENGES
from mesh.names import fold
from mesh.proxy.sidecar_config import SidecarConfig
from mesh.resources.document import Document

Responses = tuple[tuple[str, str], ...]  # the token and the response of each challenge

_NO_HTTP: Final = ", but has no plain HTTP listener"


class Confirmations(NamedTuple):
    """The numbers of gateway instances that serve the current challenges, and that are about to.

    `since_s` is the Unix time at which the leader saw the first one serve them.
    """

    serving: int = 0
    behind: int = 0
    since_s: float = 0.0


def challenges_of(documents: Iterable[Document]) -> Responses:
    """Return the pending challenges of all stored orders."""
    orders = (order_in(one) for one in documents if one.kind == ORDER)
    return tuple(sorted({(one.token, one.response) for order in orders for one in order.challenges}))


def confirmation(config: SidecarConfig) -> str:
    """Return the line that confirms the challenges in a configuration that workers have accepted, or "" without any."""
    if not config.acme_challenges:
        return ""
    chains = (chain for listener in config.gateway for chain in listener.chains)
    has_http = any(one.protocol == "http" and one.tls is None and not one.mesh_tls for one in chains)
    return _line(config.acme_challenges) + ("" if has_http else _NO_HTTP)


def confirmations(
    challenges: Responses, outputs: Iterable[tuple[str, str]], former: Confirmations, now_s: float
) -> Confirmations:
    """Count the instances by their services and check outputs. One that discards its output counts as both.

    An instance without an HTTP listener is behind if another instance of its service has one.
    """
    line, found = _line(challenges), [(fold(service), output.splitlines()) for service, output in outputs]
    with_http = {service for service, lines in found if line in lines}
    others = [lines for service, lines in found if service in with_http or line + _NO_HTTP not in lines]
    serving = sum(line in lines or not lines for lines in others)
    behind = sum(line not in lines for lines in others)
    return Confirmations(serving, behind, (former.since_s or now_s) if serving else 0.0)


def _line(challenges: Responses) -> str:
    return f"{CHALLENGES} {hashlib.sha256(repr(challenges).encode()).hexdigest()[:12]}"
