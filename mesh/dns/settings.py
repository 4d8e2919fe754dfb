"""The settings of the DNS interface, with Consul's defaults except for `use_cache`."""

from functools import cached_property
from typing import Literal

import msgspec

RecursorStrategy = Literal["sequential", "random"]
# The label after the name, as in `web.service`.
NAME_KINDS = frozenset(("service", "connect", "virtual", "ingress", "api-gateway", "node", "query", "addr"))


class DnsSettings(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The DNS settings. Times are in seconds. Keys of `service_ttl_s` are service names, or prefixes ending in `*`."""

    domain: str = "consul"
    alt_domain: str = ""
    recursors: tuple[str, ...] = ()  # addresses with ports
    recursor_strategy: RecursorStrategy = "sequential"
    recursor_timeout_s: float = 2.0
    allow_stale: bool = True
    max_stale_s: float = 87_600 * 3600.0
    use_cache: bool = True  # answer lookups, also in the HTTP API, from their last results while no server does
    sets_use_cache: bool = False  # only then does it take precedence over `allow_stale` and `max_stale_s`
    node_ttl_s: float = 0.0
    service_ttl_s: dict[str, float] = {}
    only_passing: bool = False
    udp_answer_limit: int = 3  # without EDNS; 8 at most
    a_record_limit: int = 0  # 0 means no limit
    enable_truncate: bool = False
    disable_compression: bool = False
    enable_additional_node_meta_txt: bool = True
    wan_addresses: bool = False  # translate_wan_addrs: use WAN addresses for remote datacenters
    soa_refresh_s: int = 3600
    soa_retry_s: int = 600
    soa_expire_s: int = 86_400
    soa_min_ttl_s: int = 0
    tag_cache_max_age_s: float = 60.0  # a tag may name a database's primary
    stable_tags: tuple[str, ...] = ()  # these never do

    @cached_property
    def main_zone(self) -> str:
        """The primary domain, which reverse lookups use in their answers."""
        return self.domain.strip(".").lower()

    @cached_property
    def zones(self) -> tuple[tuple[str, ...], ...]:
        """The domains that Mesh serves, each split into labels. The domain with the most labels comes first."""
        names = {self.main_zone, self.alt_domain.strip(".").lower()} - {""}
        return tuple(sorted((tuple(name.split(".")) for name in names), key=len, reverse=True))

    @cached_property
    def _ttl_prefixes(self) -> tuple[tuple[str, int], ...]:
        prefixes = [(name[:-1], int(ttl_s)) for name, ttl_s in self.service_ttl_s.items() if name.endswith("*")]
        return tuple(sorted(prefixes, key=lambda item: len(item[0]), reverse=True))

    def service_ttl(self, service: str) -> int:
        """Return a service's TTL: the one for its exact name, else for its longest matching prefix, else 0."""
        exact = self.service_ttl_s.get(service)
        if exact is not None:
            return int(exact)
        return next((ttl for prefix, ttl in self._ttl_prefixes if service.startswith(prefix)), 0)
