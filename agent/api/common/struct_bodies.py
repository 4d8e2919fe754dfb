"""Request bodies that are declared as a Struct, because only Mesh's own processes send them."""

from typing import Any

import msgspec

from agent.common.http.messages import ApiRequest
from mesh.errors import InvalidRequest
from mesh.parsing.strict_json import Fields


def struct_schema(kind: type) -> dict[str, Any]:
    """Return the JSON schema of a body in the form of the other routes, whose descriptions are added later."""
    schema = dict(msgspec.json.schema_components((kind,))[1][kind.__name__])
    for field in schema["properties"].values():
        field.pop("description", None)
        value, *nulls = field.pop("anyOf", [{}])  # an optional field
        field |= value
        field["type"] = [field.get("type", "string"), *(one["type"] for one in nulls)]
        if nulls and "enum" in field:
            field["enum"] = [*field["enum"], None]
        for members in ("items", "additionalProperties"):
            if "$ref" in field.get(members, ()):
                field[members] = {"type": "object"}
    return schema


def struct_body[BodyT: msgspec.Struct](request: ApiRequest, kind: type[BodyT], subject: str = "workload") -> BodyT:
    """Decode a request's body. Raises InvalidRequest or MalformedJson."""
    body = request.json()
    Fields(body, kind.__struct_encode_fields__)  # rejects unknown fields as the other routes do
    try:
        return msgspec.convert(body, kind)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"invalid {subject}: {error}") from None
