"""`mesh apply|get|diff|delete|analyze|explain`: Istio and Gateway API resources, and Consul config entries."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

import click
import msgspec

from agent.cli.common.client import Api, CallFailed, ErrorResponse, Json, connect, print_warnings, setting
from agent.cli.common.flags import FreeCommand, format_flag, namespaced_api_flags
from agent.cli.common.folder_id import ID_FILE, folder_id, new_folder_id
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.local_writes import note_local_write
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.propagation import wait_for_proxies, waits_for_proxies
from agent.cli.local.services import id_of
from agent.cli.service_mesh.applied_files import read_applied
from agent.cli.service_mesh.applied_services import (
    NOT_COMPARED,
    Definition,
    apply_services,
    delete_services,
    plan_services,
)
from agent.cli.service_mesh.dry_run_view import DEFAULT_SINCE, changed_edges, print_report
from agent.cli.service_mesh.expectations import require_expectations
from agent.cli.service_mesh.explanation_view import (
    print_call_explanation,
    print_failing_instances,
    print_outdated,
    print_url_explanation,
)
from agent.cli.service_mesh.synced_services import delete_synced
from agent.common.definitions.resources import Reading, name_of, read_resources
from agent.common.http.api_basics import segment
from agent.common.http.api_client import is_filtered
from mesh.authz.expectations import Expectation
from mesh.diagnosis.checks.outdated import Outdated
from mesh.errors import ConfigError, format_count, format_list
from mesh.model.config.config_entry import RESOURCE
from mesh.model.config.ownership import OWNER_KEY
from mesh.model.remote.destinations import is_local, split_label
from mesh.rules.definitions.access_faults import NOT_DROPPED
from mesh.rules.resources.document import document_of
from mesh.rules.resources.kinds import ALL_KINDS, KINDS, MESH_SETTINGS, kinds_named
from mesh.rules.resources.translate import is_only_for_sidecars, translate_or_skip
from mesh.rules.traffic.external_hosts import is_external
from mesh.state.validation import ENTRY_KINDS

VALIDATION_S_MAX = 600.0  # an agent needs minutes to validate ten thousand resources
_COLUMNS = ("Kind", "Namespace", "Name", "State")
_DELETED_TOGETHER = 1000
_NAMED_MAX = 10  # routes in the last line of `apply`
_DIFFERENT = 2  # exit status when `diff` finds changes or `analyze` finds problems

# The status conditions of gateways and routes, as `mesh get` and `mesh apply` print them.
_KIND_ENDINGS = (
    "gateway",
    "gateway.networking.istio.io",
    "route",
    "virtualservice",
    "listenerset",
    "certificate",
    "ingress",
    "ingressclass",
)
_ROUTE_ENDINGS = ("route", "virtualservice", "ingress")
_KEY = ("Kind", "Namespace", "Name")


def _files[F: Callable[..., object]](*, required: bool) -> Callable[[F], F]:
    return click.option(
        "-f",
        "-filename",
        "files",
        multiple=True,
        required=required,
        metavar="FILE",
        help="A YAML, JSON, HCL or TOML file, a directory, or `-` for standard input. May be repeated.",
    )


_prune_flag = click.option(
    "-prune", is_flag=True, help="Also delete what this directory has created and no longer contains."
)
_adopt_flag = click.option(
    "-adopt", is_flag=True, help="Treat the directory's existing resources as created by it, for -prune."
)
_flags_for_files = namespaced_api_flags(
    "The namespace of resources that specify none. A resource in another namespace is an error. [default: default]"
)


@click.command(cls=FreeCommand)
@_files(required=True)
@click.option(
    "-warn-only",
    is_flag=True,
    help="Skip rejected parts and apply the rest. Fails if a skipped part controls access.",
)
@_prune_flag
@_adopt_flag
@click.option("-dry-run", is_flag=True, help="Show the result without changing anything.")
@click.option("-strict", is_flag=True, help="Exit with status 1 if a route cannot be served, after applying it.")
@_flags_for_files
@waits_for_proxies
def apply(
    *,
    files: tuple[str, ...],
    of_namespace: str,
    warn_only: bool,
    dry_run: bool,
    prune: bool = False,
    adopt: bool = False,
    strict: bool = False,
    **_: object,
) -> None:
    """Apply Istio and Gateway API resources, Consul config entries, and service definitions.

    Resources and entries change atomically: if one is rejected, none is applied. Services are then registered with
    the agent. Kubernetes' own kinds, such as Deployment and Service, are skipped with a note. So are Secrets and
    ConfigMaps without TLS material. Nothing is applied if that would break an expectation in the files.

    -prune and -adopt take one directory. The first use stores an ID in its file .mesh-folder, for you to commit.

    To add a service without writing its definition, prefer `mesh service add` or `mesh compose add`.
    """
    if prune and warn_only:
        raise click.UsageError("-prune cannot be combined with -warn-only, because it would delete what is skipped")
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    folder = _folder(api, files, of_namespace, is_needed=prune or adopt, dry_run=dry_run)
    # With -prune, the dry run would list the rejected resources as deleted.
    previews = dry_run and not prune
    reading, services, expected = _read_all(
        api, files, of_namespace, lenient=warn_only, is_complete=prune, previews=previews
    )
    if expected and warn_only:
        api.fail("-warn-only cannot be combined with expectations, because a skipped part could break one")
    require_expectations(api, expected, _body(reading), services, folder if prune else "")
    result: Json = {"Resources": []}
    if reading.accepted or prune:
        switches = {"warn-only": warn_only, "dry-run": dry_run, "prune": prune, "adopt": adopt, "check-routes": True}
        flags = {name: "" for name, given in switches.items() if given} | ({"folder": folder} if folder else {})
        result = _apply_resources(api, reading, flags)
    apply_services(api, plan_services(api, services, folder=folder, prune=prune, adopt=adopt), dry_run=dry_run)
    try:
        _print_unserved(api, reading, result, strict=strict)
    except SystemExit:  # -strict fails after the write
        if not dry_run:
            wait_for_proxies(api)
        raise


def _print_unserved(api: Api, reading: Reading, result: Json, *, strict: bool = False) -> None:
    """Print the number of routes that are rejected or cannot be served. With `strict`, exit if there are any."""
    assert isinstance(result, dict)
    names = [_name(row) for row in _objects(result["Resources"]) if row.get("Unserved")]
    names += (one.subject for one in reading.faults if one.subject.partition(" ")[0].lower().endswith(_ROUTE_ENDINGS))
    names = list(dict.fromkeys(names))
    listed = f": {format_list(names, _NAMED_MAX)}" if names else ""
    summary = printable(f"{format_count(len(names), 'route')} cannot be served in full{listed}")
    if strict and names:
        api.fail(summary)
    if strict or names:
        click.echo(summary, err=True)


def _folder(api: Api, files: Sequence[str], namespace: str, *, is_needed: bool, dry_run: bool) -> str:
    """Return the ID of the folder that `files` names, or "". Each value of -n makes it a different folder."""
    path = Path(files[0])
    if len(files) > 1 or not path.is_dir():
        if is_needed:
            raise click.UsageError("-prune and -adopt need exactly one -f, which names a folder")
        return ""
    try:
        found = folder_id(path)
        if is_needed and not found:
            found = new_folder_id(path, dry_run=dry_run)
            if not dry_run:  # a pipeline would lose the file after each run, and never prune
                api.fail(
                    f"nothing was applied, because the folder had no ID. Commit the new {path / ID_FILE}, and repeat"
                )
    except ConfigError as error:
        api.fail(str(error))
    return f"{found}.{namespace}" if found and namespace else found


def _apply_resources(api: Api, reading: Reading, flags: dict[str, str]) -> Json:
    result, dry_run = _put(api, reading, flags), "dry-run" in flags
    if isinstance(result, dict) and not dry_run:
        without_status = {one.name for one in reading.accepted if is_only_for_sidecars(one.entry)}
        add_statuses(api, (row for row in _objects(result["Resources"]) if _name(row) not in without_status))
    print_results(result, " (dry run)" if dry_run else "")
    note_local_write(api)
    resources = (one.entry for one in reading.accepted if one.entry.kind == RESOURCE)
    named = {service for one in resources for service in translate_or_skip(document_of(one)).services}
    warn_unknown(api, sorted(one for one in named if not is_external(one.name)))  # the agent reports undefined hosts
    return result


@click.command(cls=FreeCommand)
@click.argument("words", nargs=-1, metavar="[KIND [NAME]... | KIND/NAME...]")
@_files(required=False)
@click.option("-A", "-all-namespaces", "everywhere", is_flag=True, help="List all namespaces, even if -n is given.")
@click.option(
    "-format",
    "-o",
    "-output",
    "output",
    type=click.Choice(["pretty", "yaml", "json"]),
    default="pretty",
    help="pretty: a table; yaml: the manifests as they were applied; json: all stored fields.",
)
@namespaced_api_flags("The namespace to list. With -f, the namespace of resources that specify none. [default: all]")
def get(
    *, words: tuple[str, ...], files: tuple[str, ...], of_namespace: str, everywhere: bool, output: str, **_: object
) -> None:
    """List the applied resources: all, those of a KIND, some by NAME, or those named in files.

    As in kubectl, KIND can be singular, plural, short or qualified (virtualservice, virtualservices, vs,
    virtualservices.networking.istio.io), or several kinds separated by commas.
    """
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    namespace, selected = "" if everywhere else of_namespace, _parse_selection(api, words)
    found = [] if selected else _resources(api, "", "" if files else namespace)
    for kinds, name in selected:
        kind, is_entry = kinds[0], kinds[0] in ENTRY_KINDS
        rows = [*map(_entry_row, _entries(api, kind))] if is_entry else _rows_of_kinds(api, kinds, namespace)
        named = [row for row in rows if name in ("", row["Name"])]
        if name and not named:
            api.fail(_not_found(f"{' or '.join(kinds)} {name}", "" if is_entry else namespace))
        found += named
    if files:
        wanted = [one.entry for one in _read(api, files, of_namespace, names_only=True).accepted]
        entry_kinds = dict.fromkeys(entry.kind for entry in wanted if entry.kind != RESOURCE and not selected)
        found += [_entry_row(entry) for one in entry_kinds for entry in _entries(api, one)]
        names = {name_of(entry.kind, entry.name).lower() for entry in wanted}
        found = [row for row in found if _name(row).lower() in names]
    if selected and not found:
        api.fail(_not_found(" or ".join(kind for kinds, _name in selected for kind in kinds), namespace))
    add_statuses(api, found if output != "yaml" else ())
    if output == "json":
        print_json(found)
    elif output == "yaml":
        click.echo(_stream(_json_as_yaml(str(row["Source"])) for row in found), nl=False)
    else:
        table = [(str(row["Kind"]), str(row.get("Namespace", "")), str(row["Name"]), _state(row)) for row in found]
        owners = [str(row.get("Owner", "primary" if row.get("Replicated") else "")) for row in found]
        if any(owners):
            print_table((*_COLUMNS, "Owner"), [(*row, owner) for row, owner in zip(table, owners, strict=True)])
        else:
            print_table(_COLUMNS, table)
        _print_notes(found)


@click.command(cls=FreeCommand)
@_files(required=True)
@_prune_flag
@_adopt_flag
@_flags_for_files
@format_flag
def diff(
    *,
    files: tuple[str, ...],
    of_namespace: str,
    output_format: str,
    prune: bool = False,
    adopt: bool = False,
    **_: object,
) -> None:
    """Show what `mesh apply` would do with the same flags: a diff of each resource, and the effect on traffic.

    It also lists the recent calls that would be denied or allowed. The exit status is 2 if there are changes.
    """
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    folder = _folder(api, files, of_namespace, is_needed=prune or adopt, dry_run=True)
    reading, services, expected = _read_all(api, files, of_namespace, is_complete=prune)
    flags = ({"folder": folder} if folder else {}) | {
        name: "" for name, given in (("prune", prune), ("adopt", adopt)) if given
    }
    checked = _put(api, reading, flags | {"dry-run": ""}, accept=(403,)) if reading.accepted or prune else {}
    if checked is None:
        click.echo(
            "Note: the token lacks permission to apply these files, so `mesh apply` may find further errors, "
            "and changes to what this token cannot read",
            err=True,
        )
    notes = _objects(checked.get("Resources")) if isinstance(checked, dict) else None
    has_changes = print_changes(api, reading, services, output_format, flags, notes)
    require_expectations(api, expected, _body(reading), services, folder if prune else "")
    if has_changes:
        raise SystemExit(_DIFFERENT)


def _planned(
    api: Api, reading: Reading, services: Sequence[Definition], flags: dict[str, str]
) -> Iterator[dict[str, Any]]:
    """Yield the rows of the plan. Without `prune` in the flags, print a note for each deletion that it would add."""
    folder = flags.get("folder", "")
    params = flags | ({"prune": ""} if folder else {})
    rows = api.call("POST", "/v1/resources/plan", params, body=_body(reading)).json()
    planned = plan_services(api, services, folder=folder, prune=bool(folder), adopt="adopt" in flags)
    for row in (*rows, *({"Kind": "service", "Name": name, "Change": change} for name, change, _ in planned)):
        if row["Change"] == NOT_COMPARED:
            click.echo(printable(f"Note: {_name(row)} is registered, and was not compared"), err=True)
        elif row["Change"] == "deleted" and "prune" not in flags:
            click.echo(printable(f"Note: {_name(row)} has left the folder, and -prune would delete it"), err=True)
        else:
            yield row


def print_changes(
    api: Api,
    reading: Reading,
    services: Sequence[Definition],
    output_format: str,
    flags: dict[str, str] | None = None,
    validated: list[dict[str, Json]] | None = None,
) -> bool:
    """Print what an apply would change, and return whether anything would. `validated` are the rows of its dry run."""
    flags = flags or {}
    rows = [*_planned(api, reading, services, flags)]
    _print_notes(rows if validated is None else validated)
    changed = [row for row in rows if row["Change"] not in ("unchanged", "skipped")]
    traffic, report = list[dict[str, Json]](), None
    if any(row["Kind"] != "service" for row in changed):
        pruning = {"folder": flags["folder"], "prune": ""} if "prune" in flags else {}
        traffic = _objects(api.call("POST", "/v1/resources/changes", pruning, body=_body(reading)).json())
        try:
            scope = {} if output_format == "json" else {"only-affected": ""}
            report = _dry_run(api, reading, pruning | scope | {"since": DEFAULT_SINCE})
        except CallFailed as error:
            click.echo(printable(f"Note: the change was not tested against recent calls: {error}"), err=True)
    if output_format == "json":
        documents: list[Json] = [
            {"Name": _name(row), "Change": row["Change"], "Diff": row.get("Diff", [])} for row in changed
        ]
        print_json({"Documents": documents, "Traffic": traffic, "DryRun": report})
    else:
        for row in changed:
            click.echo("\n".join((f"{_name(row)} {row['Change']} (dry run)", *row.get("Diff", ()))))
        for one in traffic:
            click.echo(f"\n{one['Subject']}:")
            for sign, description in (("before:", one["Before"]), ("after: ", one["After"])):
                for text in description if isinstance(description, list) else ():
                    click.echo(f"  {sign} {text}")
        if isinstance(report, dict) and changed_edges(report):
            click.echo()
            print_report(report, DEFAULT_SINCE)
        if isinstance(report, dict):
            _print_warnings(report)
    return bool(changed)


def dry_run_manifests(api: Api, files: Sequence[str], params: Mapping[str, str]) -> Json:
    """Return the effect of applying or deleting manifests on observed calls. Exit on an error."""
    try:
        return _dry_run(api, _read(api, files, "", names_only="delete" in params), params)
    except CallFailed as error:
        api.fail(str(error))


def _dry_run(api: Api, reading: Reading, params: Mapping[str, str]) -> Json:
    return cast(Json, api.attempt("POST", "/v1/resources/dry-run", params, body=_body(reading)).json())


@click.command(cls=FreeCommand)
@click.argument("words", nargs=-1, metavar="[KIND NAME... | KIND/NAME...]")
@_files(required=False)
@click.option(
    "-except",
    "keep",
    multiple=True,
    metavar="FILE",
    help="With -f: keep the resources that this file or directory also names. May be repeated.",
)
@click.option("-dry-run", is_flag=True, help="Show the result without changing anything.")
@click.option("-owner", default="", help="Delete everything of a manager that is gone, such as kubernetes/NAME.")
@_flags_for_files
@waits_for_proxies
def delete(
    *,
    words: tuple[str, ...],
    files: tuple[str, ...],
    keep: tuple[str, ...],
    of_namespace: str,
    dry_run: bool,
    owner: str,
    **_: object,
) -> None:
    """Delete resources by KIND and NAME, or with -f, the resources in those files (matched by name only).

    KIND takes the same forms as in `mesh get`.
    """
    if owner and (files or words or of_namespace):
        raise click.UsageError("-owner deletes everything of that owner, so it takes no files, names or namespace")
    if not owner and (bool(files) == bool(words) or (len(words) == 1 and "/" not in words[0])):
        raise click.UsageError("specify either -f FILE or KIND NAME")
    if keep and not files:
        raise click.UsageError("-except needs -f FILE")
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    if owner:
        _delete_owned(api, owner, dry_run=dry_run)
    for kinds, name in _parse_selection(api, words):
        _delete_one(api, _only_kind(api, kinds, name, of_namespace or "default"), name, of_namespace, dry_run=dry_run)
    if files:
        _delete_files(api, files, keep, of_namespace, dry_run=dry_run)


def _delete_files(api: Api, files: Sequence[str], keep: Sequence[str], namespace: str, *, dry_run: bool) -> None:
    reading, services, _ = _read_all(api, files, namespace, names_only=True)
    kept_reading, kept_services, _ = _read_all(api, keep, namespace, names_only=True)
    named, kept = reading.accepted, {one.name.lower() for one in kept_reading.accepted}
    if keep and not kept and not kept_services:
        api.fail("-except names no resource; to delete all that -f names, leave it out")
    if sources := [one.source for one in named if one.name.lower() not in kept]:
        body = _stream(sources).encode()
        response = api.call("DELETE", "/v1/resources", {"dry-run": ""} if dry_run else None, body=body)
        print_results(response.json(), " (dry run)" if dry_run else "")
    elif named:
        click.echo("Nothing to delete: -except names every resource")
    if services:
        delete_services(api, services, kept_services, dry_run=dry_run)


def _delete_owned(api: Api, owner: str, *, dry_run: bool) -> None:
    path = f"/v1/owners/{segment(owner)}"
    left = [{"Kind": row["Kind"], "Name": row["Name"]} for row in _objects(api.get(path))]
    has_entries = bool(left)
    problems: list[str] = []
    while left:
        batch, left = left[:_DELETED_TOGETHER], left[_DELETED_TOGETHER:]
        results = [] if dry_run else _objects(api.call("PUT", path, body=json.dumps(batch).encode()).json())
        for position, row in enumerate(batch):
            name = name_of(str(row["Kind"]), str(row["Name"]))
            if dry_run or results[position]["Result"] == "applied":
                click.echo(f"{name} deleted{' (dry run)' if dry_run else ''}")
            elif results[position]["Result"] == "postponed":
                left.append(row)
            else:
                problems.append(f"cannot delete {name}: {results[position]['Message']}")
    if not delete_synced(api, owner, dry_run=dry_run) and not has_entries:
        click.echo(f"{owner} owns nothing; `mesh get` shows the owners")
    if problems:
        api.fail("\n".join(problems))


def _rows_of_kinds(api: Api, kinds: Sequence[str], namespace: str) -> list[dict[str, Json]]:
    return [row for kind in kinds for row in _resources(api, kind, namespace)]


def _only_kind(api: Api, kinds: Sequence[str], name: str, namespace: str) -> str:
    """Return the one of `kinds` that has a resource of this name. Exit if several have."""
    rows = _rows_of_kinds(api, kinds, namespace) if len(kinds) > 1 else []
    found = [str(row["Kind"]) for row in rows if row["Name"] == name]
    if len(found) > 1:
        qualified = " or ".join(f"{one.manifest_name.lower()}s.{one.group}" for one in KINDS if one.name in found)
        api.fail(f"two APIs have a resource {name} of this kind in the namespace {namespace}; write {qualified}")
    return found[0] if found else kinds[0]


def _delete_one(api: Api, kind: str, name: str, of_namespace: str, *, dry_run: bool) -> None:
    if kind in ENTRY_KINDS:
        path, named = f"/v1/config/{segment(kind)}/{segment(name)}", json.dumps({"Kind": kind, "Name": name})
        is_there = api.get_or_none(path) is not None
    else:
        path = f"/v1/resources/{segment(kind)}/{segment(of_namespace or 'default')}/{segment(name)}"
        named, is_there = str(api.call("GET", path).json()["Source"]), True
    if dry_run:
        api.call("DELETE", "/v1/resources", {"dry-run": ""}, body=named.encode())
    else:
        print_warnings(api.call("DELETE", path))
    if is_there:
        click.echo(f"{kind} {name} deleted{' (dry run)' if dry_run else ''}")
    else:
        click.echo(f"{kind} {name} does not exist; list the existing ones with `mesh get {kind}`")


@click.command(cls=FreeCommand)
@_files(required=False)
@_flags_for_files
@format_flag
def analyze(*, files: tuple[str, ...], of_namespace: str, output_format: str, **_: object) -> None:
    """Find traffic rules and policies that have no effect.

    Reports unreachable rules, subsets without instances, outlier detection that can never eject, ignored resources and
    ineffective policies. With -f, the files are analyzed as if they were applied. The exit status is 2 if there are
    findings.

    To find a problem, prefer `mesh check`, which examines more than the rules.
    """
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    reading = _read(api, files, of_namespace)
    response = api.call("POST", "/v1/resources/analysis", body=_body(reading))
    findings = _objects(response.json())
    if is_filtered(response):
        click.echo("Note: the token lacks mesh:read, so only its own services were analyzed", err=True)
    if output_format == "json":
        print_json(findings)
    for one in findings if output_format != "json" else ():
        click.echo(f"{one['Subject']}: {one['Text']} [{one['Code']}]\n  {one['Advice']}")
    if findings:
        raise SystemExit(_DIFFERENT)


@click.command(cls=FreeCommand)
@click.argument("url", required=False, default="")
@click.option(
    "-from",
    "caller",
    default="",
    metavar="SERVICE",
    help="The calling service, or SERVICE.NAMESPACE, or the gateway. A remote caller is web@dc2 or web@peer=east.",
)
@click.option(
    "-to",
    "service",
    default="",
    metavar="SERVICE",
    help="The destination: api, api@dc2, api@peer=east, query=NAME, or a DNS name or address such as 10.0.0.5:5432.",
)
@click.option("-client", default="", metavar="IP", help="With a URL: the address from which the request comes.")
@click.option("-method", default="GET", show_default=True, help="The request's method.")
@click.option("-path", default="/", show_default=True, help="The request's path, including the query.")
@click.option("-header", "headers", multiple=True, metavar="NAME:VALUE", help="A request header. May be repeated.")
@_files(required=False)
@click.option("-port", default="", help="The name or number of the service's port. [default: the upstream's]")
@click.option("-sni", default="", metavar="NAME", help="The server name of a TLS connection, for TLS routes.")
@_flags_for_files
@format_flag
def explain(
    *,
    url: str,
    caller: str,
    service: str,
    client: str,
    method: str,
    path: str,
    headers: tuple[str, ...],
    port: str,
    sni: str,
    files: tuple[str, ...],
    of_namespace: str,
    output_format: str,
    **_: object,
) -> None:
    """Explain how a request is routed and authorized: the matching rule, the destinations and the deciding policy.

    Name a call between services with -from and -to, or give the URL of a request that enters through a gateway. With
    -f, the request is explained as if the files were applied.

    To preview the effect of files on all recent calls, prefer `mesh diff`.
    """
    url, caller, service = url.strip(), caller.strip(), service.strip()
    if (service or path != "/" or port or sni) if url else (client or not (caller and service)):
        raise click.UsageError("specify either -from and -to, or a URL such as https://shop.example/cart")
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    reading = _read(api, files, of_namespace)
    query_params = {"source": caller, "destination": service, "method": method, "path": path, "header": headers}
    query_params |= {
        name: value for name, value in (("port", port), ("sni", sni), ("url", url), ("client", client)) if value
    }
    found = api.call("POST", "/v1/resources/explanation", query_params, body=_body(reading)).json()
    outdated = None if files else _outdated_connections(api, found, is_url=bool(url))
    if failing := _failing_instances(api, found):
        found["FailingInstances"] = failing
    if output_format == "json":
        print_json(found if outdated is None else {**found, "Outdated": msgspec.to_builtins(outdated)})
        return
    files_by_name = {accepted.name.lower(): accepted.file for accepted in reading.accepted}
    if url or found.get("Url"):
        print_url_explanation(found, files_by_name, "" if url else found["Url"])
        print_failing_instances(found)
        print_outdated(outdated)
        return
    print_call_explanation(found, caller, files_by_name)
    print_failing_instances(found)
    print_outdated(outdated)
    is_reachable = any(one["Instances"] for one in found["Destinations"])
    unknown = [] if found["Listeners"] else [found["Caller"]]
    is_remote = bool(found["RemotePaths"]) and is_local(caller)  # the hops have described the service
    names = unknown if is_reachable or is_remote else [*unknown, found["Service"]]
    warn_unknown(api, [name for name in names if is_local(name)], has_namespaces=True)


def _failing_instances(api: Api, explanation: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the explained call's instances at which calls fail now, if that is known."""
    reached = {instance["Instance"] for one in explanation["Destinations"] for instance in one["Instances"]}
    response = api.aside("/v1/mesh/traffic") if reached else None
    failing: Any = response["FailingInstances"] if isinstance(response, dict) else ()
    return [one for one in failing if one["Instance"] in reached]


def _outdated_connections(api: Api, explanation: Mapping[str, Any], *, is_url: bool) -> Outdated | None:
    """Return the connections of the explained caller and service that use an old protocol or route, if known."""
    caller = explanation["Caller"]
    name = caller if is_url else split_label(explanation["Service"])[0]
    response = api.aside(f"/v1/connect/outdated/{quote(name, safe='')}") if name else None
    return None if response is None else msgspec.convert(response, Outdated).between(caller, name)


def _parse_selection(api: Api, words: Sequence[str]) -> list[tuple[tuple[str, ...], str]]:
    """Return the kinds and names in arguments such as `vs,dr`, `vs api web` or `vs/api dr/api`. "" means any name."""
    if not words or tuple(words) == ("all",):
        return []
    if "/" in words[0]:
        pairs = [(kind, name) for kind, _slash, name in (word.partition("/") for word in words)]
    else:
        pairs = [(kind, name) for kind in words[0].split(",") for name in words[1:] or ("",)]
    if (len(words) > 1 or "/" in words[0]) and not all(name for _kind, name in pairs):
        raise click.UsageError("a name is missing; write either KIND NAME... or KIND/NAME...")
    return list(dict.fromkeys((_full_kinds(api, kind), name) for kind, name in pairs))


def _full_kinds(api: Api, given: str) -> tuple[str, ...]:
    """Return the resource kinds or the config entry kind that `given` stands for. Exit if there is none."""
    if given in ENTRY_KINDS:
        return (given,)
    found = tuple(kind.name for kind in kinds_named(given))
    if not found:
        kinds = ", ".join(one.name for one in (*ALL_KINDS, MESH_SETTINGS))
        api.fail(f"unknown kind {given!r}. Use one of {kinds}, or a config entry kind such as service-defaults")
    return found


def _not_found(subject: str, namespace: str) -> str:
    where = f" in the namespace {namespace}" if namespace else ""
    return f"there is no {subject}{where}; `mesh get` lists all resources"


# -- files


def _read(api: Api, files: Sequence[str], namespace: str, *, names_only: bool = False) -> Reading:
    """Parse the files for a command that does not use service definitions."""
    reading, services, _ = _read_all(api, files, namespace, names_only=names_only)
    for definition in services:
        click.echo(f"Note: service {id_of(definition)}: skipped: this command ignores service definitions", err=True)
    return reading


def _read_all(
    api: Api,
    files: Sequence[str],
    namespace: str,
    *,
    lenient: bool = False,
    names_only: bool = False,
    is_complete: bool = False,
    previews: bool = False,
) -> tuple[Reading, list[Definition], dict[Expectation, str]]:
    """Parse the files, and print their errors and skipped documents. Exit if the files cannot be used.

    With `is_complete`, no file may be skipped, because it could be a damaged one whose entry would then be pruned.
    With `previews`, a dry run of the valid documents comes before any errors.
    """
    try:
        manifests, services, foreign, expected = read_applied(files, names_only=names_only, is_complete=is_complete)
        reading = read_resources(manifests, names_only=names_only, namespace=namespace, needs_usable_tls=True)
    except ConfigError as error:
        api.fail(str(error))
    if services and setting("datacenter"):
        api.fail(f"service {id_of(services[0])} belongs to an agent, so it takes no -datacenter; call an agent there")
    for file in foreign:
        if is_complete:
            api.fail(f"{file} has neither a config entry nor a service; with -prune, move it out of the folder")
        click.echo(f"Note: {file}: skipped: it has neither a config entry nor a service", err=True)
    for note in reading.skipped:
        click.echo(f"Note: {note}", err=True)
    if previews and reading.faults and (not lenient or any(one.controls_access for one in reading.faults)):
        _preview_valid(api, reading)
    _print_errors(api, reading, lenient=lenient, is_apply=not names_only)
    if files and not reading.accepted and not services and (is_complete or names_only or not expected):
        if reading.faults or not reading.skipped or is_complete:
            problem = f"there are no resources in {', '.join(files)}; check the file"
            api.fail(problem if names_only else "the input contains no resources to apply")
        click.echo("Note: the input contains only Kubernetes kinds", err=True)
    return reading, services, expected


def _preview_valid(api: Api, reading: Reading) -> None:
    """Print the dry run of the documents without errors."""
    rejected = {fault.subject for fault in reading.faults}
    if valid := [one.source for one in reading.accepted if one.name not in rejected]:
        try:
            flags = {"dry-run": "", "check-routes": ""}
            response = api.attempt("PUT", "/v1/resources", flags, body=_stream(valid).encode())
        except CallFailed as error:  # they may depend on a rejected one
            click.echo(f"Note: the documents without errors were not checked: {error}", err=True)
        else:
            print_results(cast(Json, response.json()), " (dry run)")
            _print_unserved(api, reading, cast(Json, response.json()))


def _body(reading: Reading) -> bytes:
    """Join the accepted documents into one YAML stream. Skipped ones, such as passwords, never reach the agent."""
    return _stream(one.source for one in reading.accepted).encode()


def _put(api: Api, reading: Reading, flags: dict[str, str], accept: Sequence[int] = ()) -> Json:
    """Send the accepted documents, and return the result or None for a status in `accept`. Exit on other errors."""
    try:
        response = api.attempt("PUT", "/v1/resources", flags, body=_body(reading), accept=accept)
    except CallFailed as error:
        if isinstance(error, ErrorResponse) and (position := error.position):  # a conflict that only the agent can find
            api.fail(f"{_place_in_files(reading, position.line)}: {error.body.removeprefix(f'{position}: ')}")
        api.fail(str(error))
    return cast(Json, response.json()) if response.is_success else None


def _place_in_files(reading: Reading, line: int) -> str:
    """Return the file and the first line of the document that has this line in the request body."""
    for one in reading.accepted:
        line -= _stream((one.source,)).count("\n") + 1
        if line <= 0:
            break
    return f"{one.file}:{one.line}:1"


def _stream(sources: Iterable[str]) -> str:
    return "---\n".join(source if source.endswith("\n") else f"{source}\n" for source in sources)


def _print_errors(api: Api, reading: Reading, *, lenient: bool, is_apply: bool) -> None:
    """Print the validation errors in the parsed manifests, and exit if there are any.

    If `lenient` is true (-warn-only), errors are printed as skipped and do not cause an exit. The exception is an error
    in a part that controls access, such as an AuthorizationPolicy.
    """
    controls_access = any(fault.controls_access for fault in reading.faults)
    is_requested, lenient = lenient, lenient and not controls_access
    for fault in reading.faults:
        mark = " (controls access)" if is_requested and fault.controls_access else ""
        click.echo(f"{'Skipped: ' if lenient else ''}{fault}{mark}", err=True)
    if reading.faults and not lenient:
        count = len(reading.faults)
        advice = NOT_DROPPED if controls_access else "-warn-only applies the rest"
        errors = f"{count} {'error' if count == 1 else 'errors'}"
        if is_apply:
            api.fail(f"nothing was applied because of {errors}; {advice}")
        api.fail(f"nothing was done because of {errors}")


# -- responses


def print_results(response: Json, suffix: str) -> None:
    assert isinstance(response, dict)
    rows = response["Resources"]
    assert isinstance(rows, list)
    for row in rows:
        assert isinstance(row, dict)
        click.echo(f"{_name(row)} {row['Change']}{suffix}")
        _print_notes([row])
    _print_warnings(response)


def _print_warnings(response: Mapping[str, Json]) -> None:
    for warning in cast(list[str], response.get("Warnings", [])):
        click.echo(printable(f"Warning: {warning}"), err=True)


def _name(row: Mapping[str, Json]) -> str:
    namespace = f"{row['Namespace']}/" if "Namespace" in row else ""
    return f"{row['Kind']} {namespace}{row['Name']}"


def _state(row: Mapping[str, Json]) -> str:
    return failed_reasons(row) or ("see the warnings" if row.get("Notes") else "in effect")


def _print_notes(rows: Iterable[Mapping[str, Json]]) -> None:
    for row in rows:
        notes = row.get("Notes")
        for note in notes if isinstance(notes, list) else ():
            click.echo(printable(f"Warning: {_name(row)}: {note}"), err=True)


def _resources(api: Api, kind: str, namespace: str) -> list[dict[str, Json]]:
    return _objects(api.get("/v1/resources", {"kind": kind, "namespace": namespace}))


def _entries(api: Api, kind: str) -> list[dict[str, Json]]:
    return _objects(api.get(f"/v1/config/{segment(kind)}"))


def _objects(response: Json) -> list[dict[str, Json]]:
    return [one for one in response if isinstance(one, dict)] if isinstance(response, list) else []


def _entry_row(entry: dict[str, Json]) -> dict[str, Json]:
    meta = entry.get("Meta")
    owner = {"Owner": meta[OWNER_KEY]} if isinstance(meta, dict) and OWNER_KEY in meta else {}
    return {"Kind": entry["Kind"], "Name": entry["Name"], "Source": _yaml(entry), **owner}


def _yaml(entry: Mapping[str, Json]) -> str:
    """Format a config entry as YAML that can be applied again."""
    return _to_yaml({key: value for key, value in entry.items() if key not in ("Hash", "CreateIndex", "ModifyIndex")})


def _json_as_yaml(source: str) -> str:
    """Convert a manifest that was applied as JSON to YAML. Return any other manifest unchanged, with its comments."""
    try:
        return _to_yaml(json.loads(source))
    except ValueError:
        return source


def _to_yaml(value: object) -> str:
    import yaml

    return str(yaml.safe_dump(value, sort_keys=False, allow_unicode=True))


def add_statuses(api: Api, rows: Iterable[dict[str, Any]]) -> None:
    """Add `Status` to each row that has one, and a note for each of its problems."""
    wanted = [row for row in rows if row["Kind"].lower().endswith(_KIND_ENDINGS)]
    statuses = cast(list[dict[str, Any]], (api.aside("/v1/gateways") if wanted else None) or [])
    by_key = {_key(one): one for one in statuses}
    for row in wanted:
        if status := by_key.get(_key(row)):
            row["Status"] = {name: value for name, value in status.items() if name not in _KEY}
            row["Notes"] = [*row.get("Notes", ()), *status["Problems"]]


def _key(row: Mapping[str, Json]) -> tuple[str, ...]:
    return tuple(str(row.get(field) or "").lower() for field in _KEY)


def failed_reasons(row: Mapping[str, Any]) -> str:
    """Return the reasons of a row's failed conditions for a table, or "" if it has none."""
    conditions = row.get("Status", {}).get("Conditions", ())
    return ", ".join(dict.fromkeys(one["Reason"] for one in conditions if one["Problem"]))
