"""`mesh connect ca outage-tolerance`."""

import re
from typing import Any, Final, cast

import click

from agent.cli.common.client import Api, connect
from agent.cli.common.flags import api_flags, format_flag
from agent.cli.common.output import print_json
from agent.cli.security.revocations import warn_of_outage_limits
from mesh.ca.settings import read_settings
from mesh.model.security.ca import OUTAGE_TOLERANCE

CONFIGURATION: Final = "/v1/connect/ca/configuration"


@click.command("outage-tolerance")
@click.argument("duration", required=False)
@format_flag
@api_flags
def outage_tolerance(*, duration: str | None, output_format: str, **_: object) -> None:
    """Show or set how long calls between hosts keep working without a server, such as 14d or 36h. 0 turns it off.

    The certificates of hosts' services last that much longer, and so does a stolen key that nobody revokes. The
    default is 14 days, unless you have changed LeafCertTTL.
    """
    wanted = None if duration is None else _in_hours(duration)
    api = connect()
    config = _read(api)
    former = read_settings(config["Config"])
    if wanted is not None:
        api.put(CONFIGURATION, body=config | {"Config": config["Config"] | {OUTAGE_TOLERANCE: wanted}})
        config = _read(api)
    settings = read_settings(config["Config"])
    if output_format == "json":
        print_json({"OutageToleranceSeconds": settings.outage_s, "CertificateLifetimeSeconds": settings.longest_s})
        return
    if settings.outage_s:
        click.echo(f"Calls between hosts keep working for {_in_words(settings.outage_s)} without a server.")
    else:
        click.echo("The outage tolerance is off.")
    click.echo(f"Certificates last {_in_words(settings.longest_s)}, and so does a stolen key unless you revoke it.")
    if settings.outage_s != former.outage_s:
        click.echo("Connected hosts renew their certificates within 30 s.")
    if settings.outage_s < former.outage_s:
        click.echo(f"Copies of the earlier ones stay valid for up to {_in_words(former.longest_s)}.")
    if settings.outage_s:
        warn_of_outage_limits(api)


def has_outage_tolerance(api: Api) -> bool:
    """Return whether the CA is known to extend certificates."""
    roots = cast(dict[str, Any], api.aside("/v1/connect/ca/roots") or {}).get("Roots") or ()
    return any(root["Active"] and root.get("OutageToleranceSeconds") for root in roots)


def _read(api: Api) -> dict[str, Any]:
    return cast(dict[str, Any], api.get(CONFIGURATION))


def _in_hours(duration: str) -> str:
    found = re.fullmatch(r"([0-9]{1,5})([dh])|0", duration)
    if found is None:
        raise click.UsageError(f"the duration {duration!r} is invalid; use days or hours, such as 14d or 36h, or 0")
    return f"{int(found[1] or 0) * (24 if found[2] == 'd' else 1)}h"


def _in_words(duration_s: float) -> str:
    count, unit = (duration_s / 3600, "hour") if duration_s % 86400 else (duration_s / 86400, "day")
    return f"{count:g} {unit}{'s' * (count != 1)}"
