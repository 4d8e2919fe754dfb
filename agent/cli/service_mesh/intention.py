"""`mesh intention create|delete|check|list|get|match`."""

import shlex
import time
from contextlib import suppress
from typing import Any, cast

import click

from agent.cli.common.client import Api, CallFailed, Json, connect, print_warnings
from agent.cli.common.flags import GoCommand, GoGroup, Pair, api_flags, format_flag
from agent.cli.common.known_services import stored_specs, warn_unknown
from agent.cli.common.local_writes import note_local_write, secondaries, warn_of_secondary
from agent.cli.common.not_seen import not_seen
from agent.cli.common.output import print_columns, print_json, print_table, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.value_file import read_document, read_value
from agent.cli.service_mesh.dry_run_view import DEFAULT_SINCE, changed_edges, days_flag, print_report
from agent.cli.service_mesh.learning import learn, suggest
from agent.common.http.api_basics import segment
from agent.system.net.blocking_http import Response
from mesh.errors import Code, format_count
from mesh.model.intentions.intention import IMPLIED_KEY, OVERRULED_KEY, peer_source
from mesh.model.intentions.intention_authors import OPERATOR
from mesh.model.intentions.pairs import RETENTION_DAYS
from mesh.model.security.users import is_user_name

_CHECK_FAILED_STATUS = 2  # 1 means denied
_NONE_STATUS = 2
_CUT_STATUS = 2
_ID_CHARACTERS = len("00000000-0000-0000-0000-000000000000")


@click.group(cls=GoGroup)
def intention() -> None:
    """Manage intentions, which allow or deny calls between services."""


intention.add_command(learn)
intention.add_command(suggest)

_PATH = "/v1/connect/intentions"
_pair = click.argument("names", nargs=-1, metavar="SOURCE DESTINATION")


class _Check(GoCommand):
    """`mesh intention check`, whose usage errors exit with 2 because status 1 means "denied"."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            raise _CheckUsageError(error.format_message(), ctx) from None


class _CheckUsageError(click.UsageError):
    exit_code = _CHECK_FAILED_STATUS


def _action(rule: dict[str, Json]) -> str:
    permissions, meta = rule.get("Permissions"), rule.get("Meta")
    more = " with a JWT" if rule.get("JWT") else ""
    more += " (audit)" if isinstance(meta, dict) and meta.get("mesh-intentions") == "audit" else ""
    more += " (shared network)" if isinstance(meta, dict) and IMPLIED_KEY in meta else ""
    more += " (restricted by the primary)" if isinstance(meta, dict) and OVERRULED_KEY in meta else ""
    if isinstance(permissions, list) and permissions:
        return f"{format_count(len(permissions), 'permission')}{more}"
    return f"{rule.get('Action') or '-'}{more}"


@intention.command()
@click.argument("arguments", nargs=-1, metavar="SOURCE DESTINATION")
@click.option("-allow", is_flag=True, help="The source may call the destination (the default).")
@click.option("-deny", is_flag=True, help="The source may not call the destination.")
@click.option("-audit", is_flag=True, help="Audit mode: count and log the calls that would be denied, but allow them.")
@click.option("-replace", is_flag=True, help="Overwrite an existing intention with the same source and destination.")
@click.option("-description", default="", help="A description of the intention.")
@click.option("-meta", type=Pair(), multiple=True, help="Metadata to store with the intention. May be repeated.")
@click.option("-file", "from_files", is_flag=True, help="Treat the arguments as JSON files with one intention each.")
@api_flags
@waits_for_proxies
def create(
    *,
    arguments: tuple[str, ...],
    allow: bool,
    deny: bool,
    audit: bool,
    replace: bool,
    description: str,
    meta: tuple[tuple[str, str], ...],
    from_files: bool,
    **_: object,
) -> None:
    """Allow or deny calls from SOURCE to DESTINATION. `*` matches any service."""
    if allow and deny:
        raise click.UsageError("-allow and -deny cannot be used together")
    if not from_files and len(arguments) != 2:
        raise click.UsageError("specify two services: SOURCE and DESTINATION")
    api = connect()
    if from_files:
        rules = [dict(cast(dict[str, Json], read_document(api, file).tree)) for file in arguments]
    else:
        metadata = dict(meta) | ({"mesh-intentions": "audit"} if audit else {})
        rule: dict[str, Json] = {"Action": "deny" if deny else "allow", "Description": description}
        rule |= {"Meta": dict[str, Json](metadata)} | _service("Source", arguments[0])
        rules = [rule | _service("Destination", arguments[1])]
    responses = [_create(api, rule, replace=replace) for rule in rules]
    note_local_write(api)
    warn_unknown(
        api, (str(rule.get(name, "")) for rule in rules for name in ("SourceName", "DestinationName")), after=responses
    )


def _service(side: str, text: str) -> dict[str, Json]:
    """Convert a service written as `name`, `namespace/name` or `partition/namespace/name` to intention fields.

    `side` is "Source" or "Destination". It starts each field name, as in SourceName and SourceNS.
    """
    parts = [text] if is_user_name(text) else reversed(text.split("/"))
    return dict(zip((f"{side}Name", f"{side}NS", f"{side}Partition"), parts, strict=False))


def _create(api: Api, rule: dict[str, Json], *, replace: bool) -> Response:
    source, destination = str(rule.get("SourceName", "")), str(rule.get("DestinationName", ""))
    if not source or not destination:
        api.fail("an intention needs a SourceName and a DestinationName; for a config entry, use `mesh config write`")
    existing = _exact(api, source, destination)
    if not isinstance(existing, dict):
        response = api.call("POST", _PATH, body=rule)
    elif not replace:
        try:
            response = api.attempt("POST", _PATH, body=rule)  # succeeds if the existing one is replicated
        except CallFailed as error:
            exists = f"an intention for {source} => {destination} already exists; use -replace to overwrite it"
            api.fail(exists if error.code == Code.ALREADY_EXISTS else str(error))
    elif existing.get("ID"):
        response = api.call("PUT", f"{_PATH}/{existing['ID']}", body=rule)
    else:
        response = api.call("PUT", f"{_PATH}/exact", {"source": source, "destination": destination}, body=rule)
    click.echo(f"Created: {_line(rule)}")
    print_warnings(response)
    return response


def _line(rule: dict[str, Json]) -> str:
    return f"{_source(rule)} => {rule['DestinationName']} ({_action(rule)})"


def _source(rule: dict[str, Json]) -> str:
    name = str(rule["SourceName"])
    return peer_source(str(rule["SourcePeer"]), name) if rule.get("SourcePeer") else name


def _authors(rule: dict[str, Json]) -> str:
    return "; ".join(cast(list[str], rule.get("SetBy", [])))


def _exact(api: Api, source: str, destination: str) -> Json:
    return api.get_or_none(f"{_PATH}/exact", {"source": source, "destination": destination})


def _identify_intention(names: tuple[str, ...]) -> str:
    """Return the intention that the arguments `names` identify as a string for messages: its ID, or `web => api`.

    Raise UsageError unless `names` is one intention ID, or a source and a destination.
    """
    if len(names) not in (1, 2):
        raise click.UsageError("specify the intention by SOURCE and DESTINATION, or by its ID")
    if len(names) == 1 and len(names[0]) != _ID_CHARACTERS:
        raise click.UsageError(f"{names[0]!r} is not an intention ID; specify SOURCE and DESTINATION")
    return " => ".join(names)


@intention.command()
@_pair
@api_flags
@waits_for_proxies
def delete(*, names: tuple[str, ...], **_: object) -> None:
    """Delete an intention, given its SOURCE and DESTINATION or its ID."""
    shown, api = _identify_intention(names), connect()
    if len(names) == 1:
        print_warnings(api.call("DELETE", f"{_PATH}/{segment(names[0])}"))
    else:
        existing, statuses = _exact(api, *names), secondaries(api)
        print_warnings(api.call("DELETE", f"{_PATH}/exact", {"source": names[0], "destination": names[1]}))
        for status in statuses:
            warn_of_secondary(status)
            if any((row["Source"], row["Name"]) == names for row in status["Overrides"]):
                click.echo(f"Warning: {status['Datacenter']} keeps its own intention {shown}", err=True)
        if existing is None:
            click.echo(f"There was no intention for {shown}; `mesh intention list` shows all")
            return
    click.echo("Intention deleted.")


@intention.command(cls=_Check)
@click.argument("source")
@click.argument("destination")
@api_flags
@format_flag
def check(*, source: str, destination: str, output_format: str = "pretty", **_: object) -> None:
    """Check whether intentions allow a connection from SOURCE to DESTINATION.

    Prints Allowed (exit status 0) or Denied (status 1). The status is 2 if the check itself fails.

    Prefer `mesh explain`, which also shows the route and the deciding policy. `mesh diff` previews a change.
    """
    params = {"source": source, "destination": destination}
    api = connect(failure_status=_CHECK_FAILED_STATUS)
    response = api.get(f"{_PATH}/check", params | {"requests": ""})
    is_allowed = isinstance(response, dict) and response.get("Allowed") is True
    if output_format == "json":
        print_json(response)
    else:
        click.echo("Allowed" if is_allowed else "Denied")
    if isinstance(response, dict) and response.get("AllowsSomeRequests"):
        command = shlex.join(("mesh", "explain", "-from", source, "-to", destination, "-path", "PATH"))
        rules = shlex.join(("mesh", "intention", "match", "-format=json", destination))
        text = f"some HTTP requests are allowed by an L7 intention. `{rules}` shows its permissions"
        click.echo(printable(f"Note: {text}, and `{command}` checks one request"), err=True)
    if not is_allowed:
        with suppress(CallFailed), api.probing():  # the note is optional
            (column,) = api.attempt(
                "POST", "/v1/connect/matrix", body={"Sources": [], "Destinations": [destination]}
            ).json()
            if column["Bypass"]:
                click.echo(printable(f"Note: {column['Bypass']}"), err=True)
    found = _explanation(api, params)
    if found.get("Status") and found["Allowed"] != is_allowed:
        reason = found["Reason"] or found["DecidedBy"]
        result = f"a request for / is {'allowed' if found['Allowed'] else 'denied'}: {reason}"
        click.echo(f"Note: only intentions were checked; {result}. `mesh explain` checks other requests", err=True)
    is_reachable = any(one["Instances"] for one in found.get("Destinations", ()))
    warn_unknown(api, (source,) if is_reachable else (source, destination))
    if not is_allowed:
        raise SystemExit(1)


def _explanation(api: Api, pair: dict[str, str]) -> dict[str, Any]:
    """Return the agent's explanation (as in `mesh explain`) of a call between the two services in `pair`.

    The explanation is fetched only if an AuthorizationPolicy or ServiceEntry exists, since those can override
    intentions. Return {} if none exists or the request fails.
    """
    if any(stored_specs(api, kind) for kind in ("AuthorizationPolicy", "ServiceEntry")):
        with suppress(CallFailed), api.probing():
            return dict(api.attempt("POST", "/v1/resources/explanation", pair).json())
    return {}


@intention.command("list")
@api_flags
@format_flag
def list_(*, output_format: str, **_: object) -> None:
    """List the intentions, highest precedence first. The exit status is 2 if there are none."""
    rules = _objects(connect().get(_PATH, {"implied": "true"}))
    if output_format == "json":
        print_json(rules)
    elif rules:
        columns = ["ID", "Source", "Action", "Destination", "Precedence"]
        rows = [
            [rule.get("ID") or "", _source(rule), _action(rule), rule["DestinationName"], rule["Precedence"]]
            for rule in rules
        ]
        if any("SetBy" in rule for rule in rules):  # otherwise the columns are Consul's
            columns.append("Set by")
            rows = [[*row, _authors(rule) or OPERATOR] for row, rule in zip(rows, rules, strict=True)]
        print_table(columns, [[str(cell) for cell in row] for row in rows])
    else:
        click.echo("There are no intentions; create one with `mesh intention create`.", err=True)
        raise SystemExit(_NONE_STATUS)


@intention.command()
@_pair
@api_flags
@format_flag
def get(*, names: tuple[str, ...], output_format: str, **_: object) -> None:
    """Show an intention, given its SOURCE and DESTINATION or its ID."""
    shown = _identify_intention(names)
    api = connect()
    rule = api.get_or_none(f"{_PATH}/{segment(names[0])}") if len(names) == 1 else _exact(api, names[0], names[1])
    if not isinstance(rule, dict):
        api.fail(f"there is no intention for {shown}; `mesh intention list` shows all")
    if output_format == "json":
        print_json(rule)
        return
    meta, permissions = rule.get("Meta"), rule.get("Permissions")
    lines = {"Source:": _source(rule), "Destination:": rule["DestinationName"], "Action:": rule.get("Action")}
    lines |= {"ID:": rule.get("ID"), "Description:": rule.get("Description"), "Set by:": _authors(rule)}
    lines |= {f"Meta[{key}]:": value for key, value in sorted(meta.items())} if isinstance(meta, dict) else {}
    lines["Created At:"] = _local_time(rule.get("CreatedAt"))
    print_columns([[name, str(value)] for name, value in lines.items() if value])
    if permissions:
        click.echo("Permissions:")
        print_json(permissions)
    if rule.get("JWT"):
        click.echo("Required JWT:")
        print_json(rule["JWT"])


def _local_time(text: Json) -> str:
    from datetime import datetime

    try:
        moment = datetime.fromisoformat(str(text).replace("Z", "+00:00"))
    except ValueError:
        return str(text)
    return time.strftime("%A, %d-%b-%y %H:%M:%S %Z", time.localtime(moment.timestamp()))


@intention.command()
@click.argument("name")
@click.option("-source", "by_source", is_flag=True, help="Match intentions with NAME as source.")
@click.option(
    "-destination", "by_destination", is_flag=True, help="Match intentions with NAME as destination (the default)."
)
@api_flags
@format_flag
def match(*, name: str, by_source: bool, by_destination: bool, output_format: str, **_: object) -> None:
    """List the intentions that match the service NAME, in evaluation order."""
    if by_source and by_destination:
        raise click.UsageError("-source and -destination cannot be used together")
    response = connect().get(f"{_PATH}/match", {"by": "source" if by_source else "destination", "name": name})
    rules = _objects(response.get(name)) if isinstance(response, dict) else []
    if output_format == "json":
        print_json(rules)
        return
    for rule in rules:
        click.echo(_line(rule))


@intention.command("dry-run")
@click.option("-file", "file", default="", help="The proposed service-intentions (JSON); `-` is standard input.")
@click.option(
    "-f",
    "manifests",
    multiple=True,
    metavar="FILE",
    help="Any proposed manifests, as for `mesh apply`, such as authorization policies. May be repeated.",
)
@click.option("-delete", "is_deletion", is_flag=True, help="With -f: evaluate deleting the resources.")
@click.option(
    "-enforce",
    is_flag=True,
    help="Evaluate as if audit mode and learning were off. Without a file, evaluate the stored intentions.",
)
@click.option(
    "-since", default=DEFAULT_SINCE, show_default=True, help="Evaluate the traffic of this recent period, at most 60m."
)
@days_flag
@click.option("-all", "show_all", is_flag=True, help="Show the traffic that would not change, too.")
@click.option("-strict", is_flag=True, help="Also exit with status 2 if some traffic could not be observed.")
@api_flags
@format_flag
def dry_run(
    *,
    file: str,
    enforce: bool,
    since: str,
    show_all: bool,
    output_format: str,
    strict: bool = False,
    manifests: tuple[str, ...] = (),
    is_deletion: bool = False,
    days: int = RETENTION_DAYS,
    **_: object,
) -> None:
    """Evaluate proposed intentions, policies or protocols against recent traffic, without changing anything.

    The -file holds one service-intentions entry or a list of them. Each entry replaces all rules of its destination,
    and an entry without Sources removes them. Use -enforce before you turn off audit mode, to see which calls would be
    cut (denied). Open connections count, however old they are. The exit status is 2 if any traffic would or may be cut.

    To preview files for `mesh apply`, prefer `mesh diff`, which also shows the changed lines.
    """
    if not (file or manifests or enforce):
        raise click.UsageError("specify -file with proposed intentions, or -enforce to evaluate those in audit mode")
    if file and manifests:
        raise click.UsageError("specify either -file or -f; -f also accepts service-intentions")
    if is_deletion and not manifests:
        raise click.UsageError("-delete needs -f FILE")
    api = connect()
    params = {"since": since} | {
        name: "true" for name, is_on in (("enforce", enforce), ("delete", is_deletion)) if is_on
    }
    params |= {"days": str(days)} if days != RETENTION_DAYS else {}
    if manifests:
        from agent.cli.service_mesh.resources import dry_run_manifests

        report = dry_run_manifests(api, manifests, params)
    else:
        report = api.put(f"{_PATH}/dry-run", params, body=read_value(api, file) if file else [])
    assert isinstance(report, dict)
    if output_format == "json":
        print_json(report)
    else:
        print_report(report, since, show_all=show_all)
    if changed_edges(report, ("cut", "may-cut")) or (strict and not_seen(report)):
        raise SystemExit(_CUT_STATUS)


def _objects(value: Json) -> list[dict[str, Json]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []
