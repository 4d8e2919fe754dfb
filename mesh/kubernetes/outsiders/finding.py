"""A problem that the controller reports as an event, and in the catalog for `mesh check`."""

import hashlib
from typing import Final

import msgspec

from mesh.findings import kinds
from mesh.findings.declaration import FindingKind
from mesh.findings.objects import ObjectRef, kubernetes_ref
from mesh.kubernetes.kinds import Json, Kind
from mesh.kubernetes.objects import Object

FINDINGS_KEY: Final = "kubernetes-findings"  # "true" in the metadata of the node whose checks are the findings


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem of one object. `reason` is that of its event."""

    kind: Kind
    subject: Object
    problem: FindingKind
    reason: str
    text: str
    fix: str

    @property
    def title(self) -> str:
        """The object's kind and name."""
        return f"{self.kind.name} {self.subject.key}"

    @property
    def check_id(self) -> str:
        """The code, the object and a hash of all that is reported. `parse_check_id` reads it."""
        digest = hashlib.sha256(f"{self.title} {self.text} {self.fix}".encode()).hexdigest()[:16]
        return ":".join((self.problem.code, self.kind.name, *self.subject.key, digest))

    def check(self, node: str) -> Json:
        """Return the finding as a health check of a node without services."""
        names = {"Node": node, "CheckID": self.check_id, "Name": self.title}
        return {**names, "Status": "warning", "Output": self.text, "Notes": self.fix}


def parse_check_id(check_id: str) -> tuple[str, list[ObjectRef]]:
    """Return the code and the objects of a stored finding. A restored catalog may have IDs that are only a hash."""
    match check_id.split(":"):
        case [code, kind, namespace, name, _digest, *_later]:
            return code, [kubernetes_ref(kind, namespace, name)]
    return kinds.KUBERNETES_PROBLEM.code, []


def findings_node(cluster: str) -> str:
    """Return the name of the node that has a Kubernetes cluster's findings."""
    return f"kubernetes-{cluster}-findings"
