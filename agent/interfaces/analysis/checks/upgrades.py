"""Findings about what an earlier release stored, and this release reads or validates differently."""

from collections.abc import Iterator

from agent.common.config.documents import read_yaml
from agent.common.definitions.resources import read_resources
from agent.common.parsing.notices import collect_warnings
from agent.common.parsing.yaml_limits import MisplacedYaml
from mesh.causes import Cause, as_caused
from mesh.errors import ConfigError
from mesh.findings import kinds
from mesh.findings.declaration import FindingKind
from mesh.resources.document import Document, document_of, once_per_version
from mesh.resources.gateway_api.parents import gateway_parents
from mesh.resources.istio.service_entry_caveats import mtls_note
from mesh.resources.review import review
from mesh.resources.validity import dropped_fields
from mesh.traffic.fields import Table

_CORRECT = "correct it and apply it again"


def check_upgrade(document: Document) -> Iterator[tuple[FindingKind, str, str]]:
    """Yield the kind, text and advice of each finding about a stored resource that can be translated."""
    text = mtls_note(document) if document.kind == "ServiceEntry" else ""
    is_noted = any(note.startswith("spec.location:") for note in document.notes)  # since 0.4.0
    if text and as_caused(text).cause != Cause.NO_EFFECT and not is_noted:
        advice = "check that this is intended, then apply the resource again; MESH_EXTERNAL keeps plaintext"
        yield kinds.CHANGED_MEANING, f"spec.location: {text} (earlier releases used no mTLS)", advice
    if document.reviewed:
        return
    for caveat in review(document):
        if caveat.level == "change":
            yield kinds.CHANGED_MEANING, str(caveat), "check that this is intended, then apply the resource again"
        elif caveat.level == "error":
            yield kinds.OUTDATED_RESOURCE, f"it is in effect, but `mesh apply` now rejects it ({caveat})", _CORRECT
    if "spec.gateways" in dropped_fields(document):
        text = "-warn-only dropped spec.gateways, so rules for a gateway apply to all sidecars and to no gateway"
        yield kinds.OUTDATED_RESOURCE, text, "apply it again"
    if document.kind in ("HTTPRoute", "GRPCRoute"):
        yield from _manifest_findings(document)


@once_per_version
def _manifest_findings(document: Document) -> tuple[tuple[FindingKind, str, str], ...]:
    return tuple(_check_manifest(document))


def _check_manifest(document: Document) -> Iterator[tuple[FindingKind, str, str]]:
    """Check the parts of a route that earlier releases stored only in its text: parents' kinds, and annotations."""
    with collect_warnings(lenient=True):
        reading = read_resources({"": document.source.encode()})
    if not gateway_parents(document.table):
        dropped = {field.rpartition(".")[0] for field in dropped_fields(document)}
        for parent in _written_parents(document):
            if "kind" not in parent and parent.where not in dropped:
                text = (
                    f"{parent.where} has no kind: it still routes the service, but in the Gateway API it is a Gateway"
                )
                yield kinds.OUTDATED_RESOURCE, text, "add `kind: Service` and apply it again, or delete it"
    for accepted in reading.accepted:
        for name in sorted(document_of(accepted.entry).annotations.keys() - document.annotations.keys()):
            yield (
                kinds.OUTDATED_RESOURCE,
                f"an earlier release ignored its annotation {name}",
                "apply it again to put it into effect",
            )


def _written_parents(document: Document) -> tuple[Table, ...]:
    """Return the parents in a route's text, or none if the text cannot be read."""
    try:
        manifest = Table(read_yaml(document.source.replace("\t", " ")), "")  # JSON may have tabs
        return Table(manifest.given("spec"), "spec").tables("parentRefs")
    except (ConfigError, MisplacedYaml):
        return ()
