"""Findings about what an earlier release stored, and this release reads or validates differently."""

from collections.abc import Iterable, Iterator

from agent.cluster.gossip.servers import predates_0_4
from agent.common.config.documents import read_yaml
from agent.common.definitions.resources import read_resources
from agent.common.parsing.yaml_limits import MisplacedYaml
from agent.interfaces.analysis.checks.finding import Finding, config_finding, list_names
from agent.interfaces.analysis.workloads import MemberTags, Workloads
from mesh.causes import Cause, as_caused
from mesh.effective.workload import MESH_ENTRY
from mesh.errors import ConfigError
from mesh.http.receiver import HEAD_BYTES_MAX
from mesh.model.catalog import TERMINATING_KIND
from mesh.model.config_entry import ConfigEntry
from mesh.names import fold
from mesh.resources.document import Document, document_of
from mesh.resources.gateway_api.parents import gateway_parents
from mesh.resources.istio.service_entry_caveats import mtls_note
from mesh.resources.review import review
from mesh.resources.validity import dropped_fields
from mesh.traffic.edge import TlsOptions
from mesh.traffic.effective import Entries
from mesh.traffic.entries.defaults import MeshEntry, ServiceDefaults
from mesh.traffic.entries.gateways import TerminatingEntry
from mesh.traffic.fields import Table
from mesh.traffic.mesh_tls import mesh_tls_of

_OUTDATED = "outdated-resource"
_CORRECT = "correct it and apply it again"


def pending_limits(stored: Entries, workloads: Workloads, members: MemberTags) -> Iterator[Finding]:
    """Yield the TLS and header limits that agents still ignore, and that can cut clients once those are upgraded."""
    nodes: dict[str, set[str]] = {}
    for one in workloads.all:
        if is_before_0_4(one.node, members):
            nodes.setdefault(fold(one.service), set()).add(one.node)
    tls = mesh_tls_of(MeshEntry.of(stored.get(MESH_ENTRY)))
    if nodes and (tls.incoming, tls.outgoing) != (TlsOptions(), TlsOptions()):
        native = f", such as the Connect-native {list_names(workloads.native)}," if workloads.native else ""
        text = (
            f"TLS takes effect when you upgrade {list_names(set[str]().union(*nodes.values()))}. Clients and servers "
            f"that are not proxies of this cluster{native} then need one of its versions and cipher suites"
        )
        yield config_finding("changed-meaning", "mesh mesh", text, "check those clients, or remove the setting")
    for service, older in sorted(nodes.items()):
        limit_kb = ServiceDefaults.of(stored.get(("service-defaults", service))).max_request_headers_kb
        if 0 < limit_kb * 1024 < HEAD_BYTES_MAX:
            text = (
                f"MaxRequestHeadersKB takes effect when you upgrade {list_names(older)}. Requests with more than "
                f"{limit_kb} KiB of headers then get 431"
            )
            yield config_finding(
                "changed-meaning", f"service-defaults {service}", text, "check its callers, or raise the limit"
            )


def is_before_0_4(node: str, members: MemberTags) -> bool:
    """Return whether a node's agent is of a release that ignores these limits, and has no external authorization."""
    return node in members and predates_0_4(members[node])


def limits_addresses(entry: ConfigEntry) -> bool:
    """Return whether a config entry is a terminating gateway's, and has `AllowedAddresses`."""
    return entry.kind == TERMINATING_KIND and any(one.allowed_addresses for one in TerminatingEntry.of(entry).services)


def ignored_addresses(entries: Iterable[ConfigEntry], workloads: Workloads, members: MemberTags) -> Iterator[Finding]:
    """Yield the terminating gateways with `AllowedAddresses` that run on agents which ignore them."""
    for entry in filter(limits_addresses, entries):
        nodes = (node for node, name in workloads.terminating if name == fold(entry.name))
        if older := {node for node in nodes if is_before_0_4(node, members)}:
            text = f"the older agent on {list_names(older)} ignores AllowedAddresses, and connects to any address"
            advice = "upgrade the agent, or stop the gateway there"
            yield config_finding("older-agent", f"{entry.kind} {entry.name}", text, advice)


def upgrade_problems(document: Document) -> Iterator[tuple[str, str, str]]:
    """Yield the code, text and advice of each finding about a stored resource that can be translated."""
    text = mtls_note(document) if document.kind == "ServiceEntry" else ""
    is_noted = any(note.startswith("spec.location:") for note in document.notes)  # since 0.4.0
    if text and as_caused(text).cause != Cause.NO_EFFECT and not is_noted:
        advice = "check that this is intended, then apply the resource again; MESH_EXTERNAL keeps plaintext"
        yield "changed-meaning", f"spec.location: {text} (earlier releases used no mTLS)", advice
    if document.reviewed:
        return
    for caveat in review(document):
        if caveat.level == "change":
            yield "changed-meaning", str(caveat), "check that this is intended, then apply the resource again"
        elif caveat.level == "error":
            yield _OUTDATED, f"it is in effect, but `mesh apply` now rejects it ({caveat})", _CORRECT
    if "spec.gateways" in dropped_fields(document):
        text = "-warn-only dropped spec.gateways, so rules for a gateway apply to all sidecars and to no gateway"
        yield _OUTDATED, text, "apply it again"
    if document.kind in ("HTTPRoute", "GRPCRoute"):
        yield from _check_manifest(document)


def _check_manifest(document: Document) -> Iterator[tuple[str, str, str]]:
    """Check the parts of a route that earlier releases stored only in its text: parents' kinds, and annotations."""
    reading = read_resources({"": document.source.encode()})
    if not gateway_parents(document.table):
        dropped = {field.rpartition(".")[0] for field in dropped_fields(document)}
        for parent in _written_parents(document):
            if "kind" not in parent and parent.where not in dropped:
                text = (
                    f"{parent.where} has no kind: it still routes the service, but in the Gateway API it is a Gateway"
                )
                yield _OUTDATED, text, "add `kind: Service` and apply it again, or delete it"
    for accepted in reading.accepted:
        for name in sorted(document_of(accepted.entry).annotations.keys() - document.annotations.keys()):
            yield _OUTDATED, f"an earlier release ignored its annotation {name}", "apply it again to put it into effect"


def _written_parents(document: Document) -> tuple[Table, ...]:
    """Return the parents in a route's text, or none if the text cannot be read."""
    try:
        manifest = Table(read_yaml(document.source.replace("\t", " ")), "")  # JSON may have tabs
        return Table(manifest.given("spec"), "spec").tables("parentRefs")
    except (ConfigError, MisplacedYaml):
        return ()
