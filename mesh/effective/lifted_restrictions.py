"""The mesh-wide restrictions that a write removes.

A write replaces a whole object, and some objects hold restrictions beside unrelated settings. A file that only turns on
tracing would otherwise open all external hosts unnoticed.
"""

import json
from collections.abc import Iterator
from contextlib import suppress

from mesh.effective.compiler import ConfigCompiler
from mesh.effective.workload import MESH_ENTRY
from mesh.errors import ConfigError
from mesh.filters.ext_authz import CONSUL_EXTENSION
from mesh.filters.login.istio import LOGIN_FIELDS
from mesh.model.config_entry import PROXY_DEFAULTS, RESOURCE, ConfigEntry
from mesh.names import fold
from mesh.proxy_settings import SETTINGS
from mesh.resources.document import MESH_CONFIG, Document, document_of
from mesh.resources.istio.caller_scope import caller_of
from mesh.resources.istio.topology import topology_of
from mesh.resources.names import ROOT_NAMESPACE
from mesh.traffic.effective import Entries
from mesh.traffic.entries.defaults import MeshEntry, ProxyDefaults
from mesh.traffic.fields import Table

# What identifies a restriction across versions of an object, and the way in which a message shows it.
_Restrictions = Iterator[tuple[object, str]]

_REGISTRY_ONLY = "outboundTrafficPolicy.mode: REGISTRY_ONLY"
_ROOT_KINDS = ("sidecar", "peerauthentication", "authorizationpolicy", "destinationrule")
_CHECKING_PROVIDERS = ("envoyExtAuthzHttp", "envoyExtAuthzGrpc", *LOGIN_FIELDS)


def is_mesh_wide(entry: ConfigEntry) -> bool:
    """Return whether an entry or a resource is in a place where it can restrict the whole mesh."""
    if entry.kind != RESOURCE:
        return entry.key in (MESH_ENTRY, PROXY_DEFAULTS)
    kind, _, rest = fold(entry.name).partition("/")
    return kind == fold(MESH_CONFIG) or (kind in _ROOT_KINDS and rest.startswith(f"{ROOT_NAMESPACE}/"))


def lifted_by(before: ConfigEntry, after: ConfigEntry | None) -> list[str]:
    """Return a warning for each restriction of an object that its replacement lacks. None stands for a deletion."""
    kept = {key for key, _shown in _restrictions(after)} if after else set()
    name = str(document_of(before).origin) if before.kind == RESOURCE else f"{before.kind} {before.name}"
    advice = "; a write replaces the whole object, so add the setting again to keep it" if after else ""
    return [
        f"the change removes a mesh-wide restriction of {name}: `{shown}`{advice}"
        for key, shown in dict(_restrictions(before)).items()
        if key not in kept
    ]


def lifted_restrictions(before: Entries, after: Entries) -> list[str]:
    """Return a warning for each mesh-wide restriction that a change of the stored entries removes or overrides."""
    old, new = ({key: entry for key, entry in state.items() if is_mesh_wide(entry)} for state in (before, after))
    found = [text for key, entry in old.items() if new.get(key) != entry for text in lifted_by(entry, new.get(key))]
    was, now = (ConfigCompiler().compile(state).workload("", {"namespace": ""}).mesh_only for state in (old, new))
    if was.value and not now.value and now.source not in (None, was.source):
        found.append(f"the change opens all external hosts: `ALLOW_ANY` in {now.source} overrides {was.source}")
    return found


def local_restrictions(entry: ConfigEntry) -> list[str]:
    """Return the restrictions of a resource that applies to only a part of the mesh."""
    if any(_restrictions(entry)):
        return []
    with suppress(ConfigError):
        if entry.kind == RESOURCE and fold((document := document_of(entry)).kind) in _ROOT_KINDS:
            return [*dict(_of_root_resource(document)).values()]
    return []


def _restrictions(entry: ConfigEntry) -> _Restrictions:
    if not is_mesh_wide(entry):
        return
    with suppress(ConfigError):  # an invalid stored object has no restriction that a valid one could repeat
        if entry.key == MESH_ENTRY:
            yield from _of_mesh_entry(MeshEntry.of(entry))
        elif entry.key == PROXY_DEFAULTS:
            yield from _of_proxy_defaults(entry)
        elif (document := document_of(entry)).kind == MESH_CONFIG:
            yield from _of_settings(document.table)
        elif not (caller_of(document) or {"selector", "workloadSelector", "targetRefs"} & _given(document)):
            yield from _of_root_resource(document)


def _given(document: Document) -> set[str]:
    return {field for field, value in document.spec.items() if value}


def _flagged(*conditions: tuple[object, str]) -> _Restrictions:
    return ((shown, shown) for is_set, shown in conditions if is_set)


def _of_settings(settings: Table) -> _Restrictions:
    hops = topology_of(settings.table("defaultConfig")).trusted_hops
    if hops:  # without it, a DENY with `remoteIpBlocks` sees only the load balancer
        yield "hops", f"defaultConfig.gatewayTopology.numTrustedProxies: {hops}"
    yield from _flagged(
        (settings.table("outboundTrafficPolicy").text("mode") == "REGISTRY_ONLY", _REGISTRY_ONLY),
        (settings.table("meshMTLS").text("minProtocolVersion") == "TLSV1_3", "meshMTLS.minProtocolVersion: TLSV1_3"),
    )
    for provider in settings.tables("extensionProviders"):
        if any(kind in provider for kind in _CHECKING_PROVIDERS):
            yield ("provider", provider.text("name")), f"extensionProviders: [{{name: {provider.text('name')}}}]"


def _of_root_resource(document: Document) -> _Restrictions:
    spec = document.table
    if document.kind == "Sidecar":
        hosts = [host for listener in spec.tables("egress") for host in listener.texts("hosts")]
        yield from _flagged((spec.table("outboundTrafficPolicy").text("mode") == "REGISTRY_ONLY", _REGISTRY_ONLY))
        if hosts and "*/*" not in hosts:
            yield "egress", f"egress: [{{hosts: {json.dumps(hosts)}}}]"
    elif document.kind == "PeerAuthentication":
        yield from _flagged((spec.table("mtls").text("mode") == "STRICT", "mtls.mode: STRICT"))
    elif document.kind == "DestinationRule":
        policy = spec.table("trafficPolicy")
        for level in (policy, *policy.tables("portLevelSettings")):
            port, tls = level.table("port").integer("number"), level.table("tls")
            where = f" at port {port}" if port else ""
            if tls.text("mode") in ("SIMPLE", "MUTUAL"):
                yield (spec.text("host"), port), f"tls.mode: {tls.text('mode')}{where}"
                if not tls.flag("insecureSkipVerify"):
                    yield (spec.text("host"), port, "verified"), f"tls.insecureSkipVerify: false{where}"
    elif not document.dry_run:
        yield from _of_authorization(document)


def _of_authorization(document: Document) -> _Restrictions:
    action, rules = document.table.text("action") or "ALLOW", document.spec.get("rules")
    written = [json.dumps(rule, sort_keys=True) for rule in rules] if isinstance(rules, list | tuple) else []
    if action == "ALLOW" and "{}" not in written:
        yield action, "action: ALLOW"
    elif action in ("DENY", "CUSTOM"):
        yield from (((action, rule), f"action: {action}, rules: [{rule}]") for rule in written)


def _of_mesh_entry(body: MeshEntry) -> _Restrictions:
    paths = body.http.incoming.request_normalization
    yield from _flagged(
        (body.transparent_proxy.mesh_destinations_only, "TransparentProxy.MeshDestinationsOnly: true"),
        (body.http.sanitize_x_forwarded_client_cert, "HTTP.SanitizeXForwardedClientCert: true"),
        (paths.merge_slashes, "HTTP.Incoming.RequestNormalization.MergeSlashes: true"),
    )
    if (action := paths.path_with_escaped_slashes_action) not in (
        "",
        "IMPLEMENTATION_SPECIFIC_DEFAULT",
        "KEEP_UNCHANGED",
    ):
        yield "escaped slashes", f"HTTP.Incoming.RequestNormalization.PathWithEscapedSlashesAction: {action}"
    for direction, tls in (("Incoming", body.tls.incoming), ("Outgoing", body.tls.outgoing)):
        yield from _flagged((tls.min_version == "TLSv1_3", f"TLS.{direction}.TLSMinVersion: TLSv1_3"))
        if tls.cipher_suites:
            yield direction, f"TLS.{direction}.CipherSuites: {json.dumps(tls.cipher_suites)}"


def _of_proxy_defaults(entry: ConfigEntry) -> _Restrictions:
    body = ProxyDefaults.of(entry)
    for key, value in body.config.items():
        if key in SETTINGS and SETTINGS[key].restricts and value:
            yield key, f"Config.{key}: {json.dumps(value)}"
    for extension in body.envoy_extensions:
        if extension.name == CONSUL_EXTENSION:
            yield extension.name, f"EnvoyExtensions: [{{Name: {extension.name}}}]"
