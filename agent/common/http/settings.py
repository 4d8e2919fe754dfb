"""Settings of the HTTP API that apply to all connections."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Network, IPv6Network, ip_address

from agent.common.http.messages import ApiResponse
from agent.common.http.params import WAIT_S_DEFAULT, WAIT_S_MAX
from agent.common.http.rendering import encode_headers
from agent.common.http.response_heads import ResponseHeadEncoder
from mesh.http.fields import Headers
from mesh.http.head import RequestHead

type Audit = Callable[[RequestHead, str, str, ApiResponse], None]
"""A callback for each response. Its arguments are the request head, the token, the client address and the response."""


@dataclass(frozen=True)
class HttpLimits:
    """Connection limits and timeouts of the HTTP server. Times are in seconds."""

    connections_per_client: int = 200  # limits.http_max_conns_per_client; 0: no per-client limit
    connections_max: int = 0  # 0: derived from the process's file descriptor limit
    handshake_s: float = 5.0  # limits.https_handshake_timeout
    header_s: float = 10.0  # to receive a request head, from its first byte (for the first request, from accept)
    body_s: float = 120.0  # to receive a whole body: 512 KiB at 35 kbit/s
    idle_s: float = 300.0  # between two requests
    write_s: float = 60.0  # for a client to read WRITE_BYTES of a response
    handler_s: float = 720.0  # the longest blocking query (10 min plus 1/16 jitter), plus a margin


@dataclass(frozen=True)
class HttpSettings:
    """Limits, common response headers and access restrictions of the HTTP server."""

    limits: HttpLimits = HttpLimits()
    wait_s_default: float = WAIT_S_DEFAULT  # default_query_time
    wait_s_max: float = WAIT_S_MAX  # max_query_time
    pretty: bool = False  # always indent JSON, as -dev does
    default_policy: str = "allow"  # X-Consul-Default-Acl-Policy; empty omits the header
    translate_addresses: bool = False
    response_headers: tuple[tuple[str, str], ...] = ()  # http_config.response_headers
    blocked: tuple[str, ...] = ()  # http_config.block_endpoints
    write_networks: tuple[IPv4Network | IPv6Network, ...] = ()  # http_config.allow_write_http_from
    audit: Audit | None = None
    allowed_hosts: frozenset[str] = frozenset()  # in addition to those that `policy.host_allowed` accepts
    current_default_policy: Callable[[], str] | None = None  # overrides `default_policy` with `allow` or `deny`
    is_emergency: bool = False  # a connection serves one request, which must not be a blocking query
    # Only for the users' gateway: called with the token and the client's address for every request, and may raise.
    limit_request: Callable[[str, str], None] | None = None

    @property
    def common_headers(self) -> Headers:
        """The headers that are added to every response.

        The same object is returned until the value of the X-Consul-Default-ACL-Policy header changes.
        """
        return self.answer_heads.common

    @property
    def answer_heads(self) -> ResponseHeadEncoder:
        """The encoder of status lines and headers.

        It adds X-Consul-Default-ACL-Policy with the policy now in effect.
        """
        current = self.current_default_policy
        return self._heads_by_policy[self.default_policy if current is None else current()]

    @cached_property
    def _heads_by_policy(self) -> dict[str, ResponseHeadEncoder]:
        return {policy: ResponseHeadEncoder(self._headers(policy)) for policy in (self.default_policy, "allow", "deny")}

    def _headers(self, default_policy: str) -> Headers:
        headers = [("X-Consul-Default-Acl-Policy", default_policy)] if default_policy else []
        headers += self.response_headers
        if self.translate_addresses:
            headers.append(("X-Consul-Translate-Addresses", "true"))
        return encode_headers(tuple(headers))

    def may_write(self, client_address: str) -> bool:
        """Return whether the setting `allow_write_http_from` permits write requests from this client IP address.

        A Unix socket client has an empty address and is always permitted. File permissions control that access instead.
        """
        if not self.write_networks or not client_address:
            return True
        address = ip_address(client_address)
        return any(address in network for network in self.write_networks)

    @cached_property
    def cross_origin(self) -> bool:
        """True if the header Access-Control-Allow-Origin is configured. The agent then skips its own Origin check."""
        return any(name.lower() == "access-control-allow-origin" for name, _ in self.response_headers)
