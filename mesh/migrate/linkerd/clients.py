"""The callers that Linkerd's authentications and access policies admit, as sources of an AuthorizationPolicy."""

import re
from ipaddress import ip_network
from typing import Final

from mesh.migrate.conversion import Field, Json, Unconvertible
from mesh.migrate.linkerd.inputs import POLICY_GROUP, Inputs, Resource, valid_name
from mesh.migrate.linkerd.settings import Settings

Sources = list[Json]  # alternatives; an empty source admits everybody, and an empty list nobody

PLAINTEXT: Final = (
    "Linkerd also admits callers without a proxy, but Mesh requires mTLS; "
    "if there are any, add a PeerAuthentication in PERMISSIVE mode"
)
_EVERY_ADDRESS: Final = {"0.0.0.0/0", "::/0"}
_ACCOUNT: Final = re.compile(r"(\*|[a-z0-9][a-z0-9.-]*)\.([a-z0-9][a-z0-9-]*)")


def default_sources(policy: str, settings: Settings) -> Sources:
    """Return the callers of a default policy, such as `cluster-authenticated`."""
    if policy == "deny":
        return []
    source: Json = {"principals": ["*"]} if policy.endswith("-authenticated") else {}
    return _intersect([source], _within(settings.cluster_networks) if policy.startswith("cluster-") else [{}])


def admits_plaintext(sources: Sources) -> bool:
    """Return whether a source does not require an identity."""
    return any(source.keys().isdisjoint(("principals", "namespaces")) for source in sources)


def client_sources(inputs: Inputs, authorization: Resource) -> Sources:
    """Return the callers of a ServerAuthorization. Without `networks`, Linkerd admits only the cluster's."""
    client = authorization.spec["client"].required()
    tls, listed = client["meshTLS"], client["networks"]
    networks = _networks(listed) if listed.items() else _within(inputs.settings.cluster_networks)
    if client["unauthenticated"].flag():
        tls.take()  # Linkerd ignores it too
        return networks
    if tls["unauthenticatedTLS"].flag():
        tls.take()
        inputs.report.warn(tls["unauthenticatedTLS"], "Mesh requires a client certificate, and admits any valid one")
        return _intersect([{"principals": ["*"]}], networks)
    accounts = [_account(one, authorization.namespace) for one in tls["serviceAccounts"].items()]
    if not accounts and not tls["identities"].items():
        raise Unconvertible(client, "it admits no client; set `unauthenticated`, or list identities in `meshTLS`")
    return _intersect(_identities(inputs, tls["identities"], accounts), networks)


def required_sources(inputs: Inputs, policy: Resource) -> Sources:
    """Return the callers that meet all `requiredAuthenticationRefs` of an AuthorizationPolicy."""
    found: dict[bool, Sources] = {}
    for reference in policy.spec["requiredAuthenticationRefs"].required().items():
        kind = reference["kind"].required().choice("MeshTLSAuthentication", "NetworkAuthentication", "ServiceAccount")
        is_network = kind == "NetworkAuthentication"
        if is_network in found:
            raise Unconvertible(reference, "Linkerd ignores a policy that requires two identities or two networks")
        if kind == "ServiceAccount":
            reference["group"].choice("", "core")
            found[is_network] = _sources_by_namespace([_account(reference, policy.namespace)])
        else:
            reference["group"].required().choice(POLICY_GROUP)
            namespace = valid_name(reference["namespace"], policy.namespace)
            required = inputs.get(POLICY_GROUP, kind, namespace, reference["name"])
            found[is_network] = authentication(inputs, required) if required else []
            if required is None:  # Linkerd ignores such a policy too
                reason = f"the {kind} {namespace}/{reference['name'].text()} is not in the input"
                inputs.report.warn(reference["name"], f"{reason}, so this policy allows nothing; add its file")
    return _intersect(found.get(False, [{}]), found.get(True, [{}]))


def authentication(inputs: Inputs, resource: Resource) -> Sources:
    """Return the callers of a MeshTLSAuthentication or a NetworkAuthentication."""
    if resource.kind == "NetworkAuthentication":
        sources = _networks(resource.spec["networks"].required())
    else:
        accounts = []
        for reference in resource.spec["identityRefs"].items():
            reference["group"].choice("", "core")
            if reference["kind"].required().choice("ServiceAccount", "Namespace") == "Namespace":
                reference["namespace"].take()
                accounts.append((valid_name(reference["name"]), "*"))
            else:
                accounts.append(_account(reference, resource.namespace))
        sources = _identities(inputs, resource.spec["identities"], accounts)
    resource.require_all_read()
    return sources


def _account(reference: Field, namespace: str) -> tuple[str, str]:
    return valid_name(reference["namespace"], namespace), valid_name(reference["name"])


def _identities(inputs: Inputs, identities: Field, accounts: list[tuple[str, str]]) -> Sources:
    """Return the sources for identity strings and for `accounts`, which are pairs of a namespace and a name."""
    suffix = f".serviceaccount.identity.{inputs.settings.identity_domain}"
    sources: Sources = []
    named = list(accounts)
    for identity in identities.items():
        text = identity.text()
        if text == "*":
            sources.append({"principals": ["*"]})
        elif text.startswith("*.") and suffix.endswith(text[1:]):
            sources.append({"principals": ["cluster.local/*"]})
        elif text.endswith(suffix) and (found := _ACCOUNT.fullmatch(text.removesuffix(suffix))):
            named.append((found[2], found[1]))
        else:
            reason = f"{text!r} is not ACCOUNT.NAMESPACE{suffix}, so it is denied; check -identity-domain"
            inputs.report.error(identity, reason)
    return [*sources, *_sources_by_namespace(named)]


def _sources_by_namespace(accounts: list[tuple[str, str]]) -> Sources:
    """Return a source for each namespace. A principal alone would also match a service that declares no namespace."""
    principals: dict[str, list[str]] = {}
    for namespace, name in dict.fromkeys(accounts):
        principals.setdefault(namespace, []).append(f"cluster.local/ns/{namespace}/sa/{name}")
    return [
        {"namespaces": [namespace]} | ({} if (namespace, "*") in accounts else {"principals": listed})
        for namespace, listed in principals.items()
    ]


def _networks(networks: Field) -> Sources:
    """Return the sources for a list of networks. An exception applies only to its own network."""
    whole: list[str] = []
    partial: Sources = []
    for network in networks.items():
        block, exceptions = _cidr(network["cidr"].required()), [_cidr(one) for one in network["except"].items()]
        if exceptions:
            partial.append({"ipBlocks": [block], "notIpBlocks": exceptions})
        else:
            whole.append(block)
    return [*_within(tuple(whole)), *partial]


def _within(blocks: tuple[str, ...]) -> Sources:
    if not blocks:
        return []
    return [{}] if _EVERY_ADDRESS.issubset(blocks) else [{"ipBlocks": list(blocks)}]


def _cidr(given: Field) -> str:
    try:
        return str(ip_network(given.text(), strict=False))
    except ValueError:
        raise Unconvertible(given, f"{given.text()!r} is not an address or a network such as 192.0.2.0/24") from None


def _intersect(identities: Sources, networks: Sources) -> Sources:
    return [identity | network for identity in identities for network in networks]
