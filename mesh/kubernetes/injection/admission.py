"""The messages of Kubernetes' admission webhooks, version `admission.k8s.io/v1`."""

import base64
from collections.abc import Sequence
from typing import Final

import msgspec

from mesh.kubernetes.events import one_line
from mesh.kubernetes.injection.pod import Injection
from mesh.kubernetes.injection.sidecar import evictable_metadata
from mesh.kubernetes.kinds import Json
from mesh.kubernetes.objects import Part

# Beyond 4,096 characters for a request, the API server cuts each warning to 256. Two webhooks share that room.
WARNINGS_BYTES_MAX: Final = 2000
WARNING_BYTES_MAX: Final = 900
_PREFIX: Final = "Mesh: "
_REST_BYTES: Final = 50


class Request(Part, frozen=True, kw_only=True):
    """A request to admit `object`."""

    uid: str
    namespace: str
    object: Json
    dry_run: bool = False


class Review(Part, frozen=True):
    """The body that the API server sends."""

    request: Request


def admit_response(request: Request, injection: Injection) -> Json:
    """Return the response that admits an object, with a JSON patch for the fields that injection changed."""
    response: Json = {"allowed": True, "warnings": _fitted(injection.warnings)}
    patch = [
        {"op": "add", "path": f"/spec/{field}", "value": value}
        for field, value in (injection.spec or {}).items()
        if value != request.object["spec"].get(field)
    ]
    if injection.spec and (metadata := evictable_metadata(request.object, injection.spec)):
        patch.append({"op": "add", "path": "/metadata/annotations", "value": metadata["annotations"]})
    if patch:
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(msgspec.json.encode(patch)).decode()}
    return _review(request, response)


def reject_response(request: Request, reason: str) -> Json:
    """Return the response that rejects an object."""
    return _review(request, {"allowed": False, "status": {"code": 403, "message": reason}})


def _fitted(warnings: Sequence[str]) -> list[str]:
    """Return the warnings that fit, and a count of the others. The API server drops one with a control character."""
    distinct, lines, size = dict.fromkeys(warnings), list[str](), _REST_BYTES
    for warning in distinct:
        line = one_line(_PREFIX + warning, WARNING_BYTES_MAX)
        if (size := size + len(line.encode())) > WARNINGS_BYTES_MAX:
            return [*lines, f"{_PREFIX}{len(distinct) - len(lines)} more; see the object's events"]
        lines.append(line)
    return lines


def _review(request: Request, response: Json) -> Json:
    return {
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": {"uid": request.uid, **response},
    }
