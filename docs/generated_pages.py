"""An MkDocs hook that generates the HTTP API reference from a running agent's OpenAPI document."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from agent.common.http.request import READ
from tests.support.agents.processes import AgentProcess

COMMON = (*READ, "dc", "pretty")
HEAD = """# HTTP API endpoints

This page lists every `/v1` endpoint with its parameters, request body, responses and required ACLs. The page and
[openapi.json](openapi.json) (OpenAPI 3.1) are generated from the definitions that the agent validates requests against.
See [HTTP API](http-api.md) for the behavior that all endpoints share. Request bodies have the fields of Consul's API;
[Traffic config entries](traffic.md) lists the config entry fields that have no effect.
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages to the site."""
    document = _document()
    files.append(File.generated(config, "reference/api-reference.md", content=_page(document)))
    files.append(File.generated(config, "reference/openapi.json", content=json.dumps(document)))
    return files


def _document() -> dict:
    with tempfile.TemporaryDirectory() as folder:
        agent = AgentProcess("docs", Path(folder), "-dev")
        agent.start()
        try:
            agent.wait_ready()
            return json.loads(agent.get("/v1/openapi.json"))
        finally:
            agent.kill()


def _page(document: dict) -> str:
    families: dict[str, list[str]] = {}
    refused: dict[str, list[str]] = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            family, name = operation["tags"][0], f"`{method.upper()} {path}`"
            if "200" in operation["responses"]:
                families.setdefault(family, []).extend(("", f"### {name}", "", *_operation(operation)))
            else:
                refused.setdefault(operation["summary"], []).append(name)
    everywhere = document["paths"]["/v1/catalog/nodes"]["get"]["parameters"]
    errors = {status: response["description"] for status, response in document["components"]["responses"].items()}
    lines = [HEAD, "## Common parameters and errors", ""]
    lines += _table(
        "Query parameter",
        "Description",
        {f"`{one['name']}`": one["description"] for one in everywhere if one["name"] in COMMON},
    )
    lines += ["`pretty` applies to all endpoints, `dc` to those outside `/v1/agent`, and the others to reads.", ""]
    lines += _table("Status", "Description", errors)
    for name, about in sorted(families.items()):
        lines += ["", f"## {name}", *about]
    lines += ["", "## Unsupported endpoints", "", *(f"- {why}: {', '.join(names)}" for why, names in refused.items())]
    lines += ["", "## Types", ""]
    for name, schema in sorted(document["components"]["schemas"].items()):
        required = schema.get("required", ())
        fields = {
            f"`{field}`": _field(member, is_required=field in required)
            for field, member in schema["properties"].items()
        }
        lines += [f"### {name}", "", schema.get("description", ""), "", *_table("Field", "Type | Description", fields)]
    return "\n".join(lines)


def _field(schema: dict, *, is_required: bool) -> str:
    """Return the type and description cells of a field's table row."""
    kind = _type({key: value for key, value in schema.items() if key != "description"})
    return f"{kind}{'' if is_required else ', optional'} | {schema['description']}"


def _table(left: str, right: str, rows: dict[str, str]) -> Iterator[str]:
    """Yield the lines of a Markdown table. `right` and the values of `rows` may hold several cells."""
    if rows:
        yield from (f"| {left} | {right} |", "|---" * (right.count("|") + 2) + "|")
        yield from (f"| {name} | {text} |" for name, text in rows.items())
        yield ""


def _operation(operation: dict) -> Iterator[str]:
    yield from (f"{operation['summary']}.", "")
    if "description" in operation:
        yield from (f"{operation['description']}.", "")
    query = {one["name"]: one["description"] for one in operation["parameters"] if one["in"] == "query"}
    is_read = set(READ) <= query.keys()
    shown = {f"`{name}`": text for name, text in query.items() if name not in (COMMON if is_read else COMMON[-2:])}
    if is_read:
        yield from ("Supports [blocking queries and consistency modes](#common-parameters-and-errors).", "")
    in_path = {f"`{one['name']}`": one["description"] for one in operation["parameters"] if one["in"] == "path"}
    yield from _table("Path parameter", "Description", in_path)
    yield from _table("Query parameter", "Description", shown)
    for kind, body in operation.get("requestBody", {}).get("content", {}).items():
        if kind != "application/json":
            yield from ("Request body: raw bytes", "")
        for schema in body["schema"].get("oneOf", (body["schema"],)) if kind == "application/json" else ():
            title = f"Request body for {schema['title']}" if "title" in schema else "Request body"
            fields = dict(_body_fields(schema))
            yield from (f"{title}:" if fields else f"{title}: {schema['description']}.", "")
            yield from _table("Field", "Type | Description", fields)
    answers: dict[str, str] = {}
    for status, response in operation["responses"].items():
        if "$ref" not in response:  # references are the common errors
            forms = [
                _type(content["schema"]) if kind == "application/json" else kind.partition(";")[0]
                for kind, content in response.get("content", {}).items()
            ]
            text, form = response["description"], " or ".join(forms)
            answers[status] = text if form in ("", "text/plain") else form if text == "OK" else f"{form}. {text}"
    yield from _table("Status", "Response", answers)


def _type(schema: dict) -> str:
    """Return the name of a schema's type, with links to named types."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "const" in schema:
        return f"`{schema['const']}`"
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    if "anyOf" in schema:
        return " or ".join(_type(one) for one in schema["anyOf"])
    about = schema.get("description")
    if "type" not in schema:
        return about or "any JSON"
    kind = schema["type"]
    if isinstance(kind, list):  # any request field may be null
        kind = " or ".join(one for one in kind if one != "null")
    if kind == "array":
        text = f"list of {_type(schema['items'])}" if schema.get("items") else "list"
    elif kind == "object" and isinstance(schema.get("additionalProperties"), dict):
        text = f"map of {_type(schema['additionalProperties'])}"
    else:
        text = kind
    return f"{text} ({about})" if about else text


def _body_fields(schema: dict, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield a table row for each field of a request body. Nested fields are named by their path."""
    for key, step in (("items", "[]"), ("additionalProperties", ".*")):
        if isinstance(schema.get(key), dict):
            yield from _body_fields(schema[key], prefix + step)
    for name, member in schema.get("properties", {}).items():
        path = f"{prefix}.{name}" if prefix else name
        yield f"`{path}`", _field(member, is_required=True)
        yield from _body_fields(member, path)
