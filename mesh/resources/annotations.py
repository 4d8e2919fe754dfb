"""The annotations of a manifest. One that configures a service mesh takes effect or is reported."""

from collections.abc import Mapping

from mesh.errors import ConfigError
from mesh.resources.cert_manager import ISSUER_ANNOTATIONS
from mesh.resources.gateway_api import linkerd
from mesh.resources.istio.authorization_manifest import DRY_RUN
from mesh.resources.schema import Keys, Remark, ValidationResult
from mesh.traffic.route import DirectResponse, Rule

# Annotations in other domains are for tools such as kubectl, Helm and Argo CD, and never affect traffic.
_MESH_DOMAINS = (
    ".istio.io",
    ".linkerd.io",
    ".consul.hashicorp.com",
    ".kuma.io",
    ".appmesh.k8s.aws",
    ".cilium.io",
    ".cert-manager.io",
)
_INFORMATIONAL = (
    "galley.istio.io/analyze-suppress", "istio.io/autoRegistrationGroup", "istio.io/connectedAt",
    "istio.io/disconnectedAt", "istio.io/workloadController", "linkerd.io/created-by",
)  # fmt: skip
_AT: Keys = ("metadata", "annotations")


def read_annotations(kind: str, annotations: object) -> ValidationResult:
    """Return the annotations to store with a resource, errors for invalid ones, and notes for ignored ones."""
    if not isinstance(annotations, Mapping):
        return ValidationResult({}, () if annotations is None else (Remark(_AT, "the value is not an object"),))
    stored: dict[str, object] = {}
    faults, notes = [], []
    for name, value in annotations.items():
        if name in linkerd.SUPPORTED.get(kind, ()):
            if problem := _problem(name, value):
                faults.append(Remark((*_AT, name), problem))
            else:
                stored[name] = value
        elif kind == "Gateway" and name in ISSUER_ANNOTATIONS:
            if not isinstance(value, str) or not value or ISSUER_ANNOTATIONS.keys() & stored.keys():
                faults.append(Remark((*_AT, name), "name exactly one Issuer or ClusterIssuer"))
            else:
                stored[name] = value
        elif configures_mesh(str(name)) and (kind, name) != ("AuthorizationPolicy", DRY_RUN):
            notes.append(
                Remark((*_AT, name), "Mesh does not support this annotation on this kind, so it has no effect")
            )
    return ValidationResult(stored, tuple(faults), tuple(notes))


def _problem(name: str, value: object) -> str:
    if not isinstance(value, str):
        return "the value is not a string; put it in quotes"
    try:
        linkerd.apply_annotations(Rule(DirectResponse(500)), {name: value})
    except ConfigError as error:
        return str(error)
    return ""


def configures_mesh(name: str) -> bool:
    """Return whether an annotation is meant for a service mesh."""
    return f".{name.rpartition('/')[0]}".endswith(_MESH_DOMAINS) and name not in _INFORMATIONAL
