"""External authorization: another service, the provider, decides about a request. It speaks Envoy's `ext_authz` API.

A CUSTOM AuthorizationPolicy reaches a proxy as a DENY policy that names a provider. Only a listener that runs this
filter for the policy lifts the denial. Wherever the provider cannot be asked, the matching calls are therefore denied:
on a TCP listener, without a definition of the provider, and by workers of earlier releases, which ignore its name.

`schema` reads Istio's form, `render` adds the providers to a proxy's configuration, `filter` asks them over HTTP or
`grpc`, and `envoy` makes Envoy do the same.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from mesh.authz.policy_rules import PolicyRules
from mesh.authz.rules import SourceRule


class ExtAuthzProvider(msgspec.Struct, frozen=True):
    """An authorization service at the host `service`. It has failed if it does not decide within `timeout_s`.

    The fields after `status_on_error` are only for HTTP. Header names are in lower case, and may begin or end with `*`.
    """

    name: str
    service: str
    port: int
    is_grpc: bool
    timeout_s: float
    fail_open: bool = False
    status_on_error: int = 403
    path_prefix: str = ""
    request_headers: tuple[str, ...] = ()  # of the request, for the check
    added_headers: tuple[tuple[str, str], ...] = ()  # for the check, with operators
    upstream_headers: tuple[str, ...] = ()  # of an approval, for the application
    allowed_headers: tuple[str, ...] = ()  # of an approval, for the caller
    denied_headers: tuple[str, ...] = ()  # of a denial, for the caller; empty: all

    @property
    def target(self) -> str:
        """The name of the provider's target, which no route can have."""
        return f"{self.name}:ext_authz"


class Delegation(msgspec.Struct, frozen=True):
    """A provider, and the policies of one listener that select the requests for it."""

    provider: ExtAuthzProvider
    policies: tuple[PolicyRules, ...]


def delegations(rules: Sequence[SourceRule], providers: Iterable[ExtAuthzProvider]) -> tuple[Delegation, ...]:
    """Return the providers that the rules name, with their policies. A dry run asks no provider."""
    found = (
        Delegation(provider, tuple(one for rule in rules for one in rule.policies if one.asks == provider.name))
        for provider in providers
    )
    return tuple(one for one in found if one.policies)


def own_rules(rules: tuple[SourceRule, ...], delegated: Sequence[Delegation]) -> tuple[SourceRule, ...]:
    """Return the rules without the policies that these providers decide."""
    if not delegated:
        return rules
    lifted = {policy for one in delegated for policy in one.policies}
    kept = ((rule, tuple(one for one in rule.policies if one not in lifted)) for rule in rules)
    return tuple(replace(rule, policies=policies) for rule, policies in kept if policies or not rule.policies)
