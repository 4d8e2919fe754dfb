"""`mesh canary`: shifts traffic to a new version in steps, and rolls back if that version fails.

The split is stored as a Canary resource, which applies on top of the service's other routing rules. It stays in effect
if this command exits.
"""

import json
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

import click
import msgspec

from agent.cli.common.client import Api, CallFailed, connect, segment
from agent.cli.common.flags import Duration, FreeCommand, namespaced_api_flags
from agent.cli.common.signals import end_by_signals
from agent.dataplane.telemetry.metrics import LATENCY_BOUNDS_MS
from mesh.model.duration import format_duration
from mesh.model.workload_identity import NAMESPACE_KEY
from mesh.names import fold, qualified_name, split_qualified_name
from mesh.proxy.target_report import TargetReport
from mesh.resources.names import DEFAULT_NAMESPACE
from mesh.resources.rollout import Limits, Watch

ResultT = TypeVar("ResultT")

_LOOKS = 12  # metric samples per interval
_LOOK_S_MIN, _LOOK_S_MAX = 0.5, 5.0
_INTERVALS_MAX = 10  # intervals that a step waits for enough requests
_UNREACHABLE_S_MAX = 60.0  # how long to retry while the agent is unreachable


class Percent(click.ParamType[float]):
    """A percentage, written as `1%` or `1`."""

    name = "percent"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse a percentage from 0 to 100."""
        try:
            found = float(str(value).strip().removesuffix("%"))
        except ValueError:
            found = -1.0
        if not 0 <= found <= 100:
            self.fail(f"{value!r} is not a percentage from 0 to 100, such as 1%", param, ctx)
        return found


class Steps(click.ParamType[tuple[float, ...]]):
    """Percentages, separated by commas."""

    name = "percent,..."

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[float, ...]:
        """Parse a list of increasing percentages."""
        if isinstance(value, tuple):
            return value
        found = tuple(Percent().convert(one, param, ctx) for one in str(value).split(","))
        if list(found) != sorted({*found}):
            self.fail(f"{value!r}: steps must increase, as in 5,25,50,100", param, ctx)
        return found


class _Canary(NamedTuple):
    """A service and the two subsets that a Canary resource splits its traffic between.

    `service` is its name in resources, and `registered` its name in the catalog.
    """

    service: str
    namespace: str
    old: str
    new: str
    registered: str

    @property
    def name(self) -> str:
        return f"Canary/{self.namespace}/{self.service}"

    def manifest(self, percent: float) -> str:
        """Return the YAML of a Canary resource that sends `percent` % of the traffic to the new version.

        Names are quoted, so that a subset such as `1e3` stays a string.
        """
        name, namespace, host, old, new = map(
            json.dumps, (self.service.lower(), self.namespace, self.service, self.old, self.new)
        )
        return (
            f"apiVersion: mesh/v1\nkind: Canary\nmetadata:\n  name: {name}\n  namespace: {namespace}\n"
            f"spec:\n  host: {host}\n  from: {old}\n  to: {new}\n  percent: {percent}\n"
        )

    def said(self, percent: float) -> str:
        return f"{self.service}: {percent:g} % to {self.new}, {100 - percent:g} % to {self.old}"


class _Failed(Exception):
    """The new version failed the analysis. The message gives the reason."""


@click.command(cls=FreeCommand)
@click.argument("service")
@click.option(
    "-from", "old", required=True, metavar="SUBSET", help="The subset that receives the traffic now, such as v1."
)
@click.option("-to", "new", required=True, metavar="SUBSET", help="The subset to shift the traffic to, such as v2.")
@click.option(
    "-steps",
    type=Steps(),
    default="5,25,50,100",
    show_default=True,
    help="Comma-separated percentages of traffic that the new version receives, one per step.",
)
@click.option(
    "-interval",
    type=Duration(),
    default="60s",
    show_default=True,
    help="How long to observe the new version at each step, such as 30s or 5m.",
)
@click.option(
    "-max-error-rate",
    type=Percent(),
    default="1%",
    show_default=True,
    help="Roll back if more than this percentage of the new version's requests fail.",
)
@click.option(
    "-max-p99",
    type=Duration(),
    default="0s",
    help="Roll back if the new version's p99 latency exceeds this duration, such as 250ms. [default: no limit]",
)
@click.option(
    "-min-requests",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    metavar="COUNT",
    help="Requests needed to evaluate a step. A step waits up to ten intervals for them.",
)
@namespaced_api_flags("The service's namespace. [default: default]")
def canary(
    *,
    service: str,
    old: str,
    new: str,
    steps: tuple[float, ...],
    interval: float,
    max_error_rate: float,
    max_p99: float,
    min_requests: int,
    of_namespace: str,
    **_: object,
) -> None:
    """Shift a service's traffic to a new version in steps, and roll back if that version fails.

    The split applies on top of the service's routing rules. If the new version's error rate or p99 latency, measured
    across all callers, exceeds its limit, all traffic returns to the old version and the exit status is 1.

    Ctrl-C keeps the current split and prints it. Run the same command again to resume.
    """
    if interval < 1:
        raise click.UsageError("-interval must be at least 1s")
    api = connect()
    try:
        service, of_namespace, registered = _locate(api, service, of_namespace)
        wanted = _Canary(service, of_namespace, old, new, registered)
        now = _begin(api, wanted)
    except CallFailed as error:
        api.fail(str(error))
    if now:
        click.echo(f"{wanted.said(now)}; resuming from this step")
        steps = tuple(step for step in steps if step >= now) or steps
    rollout = _Rollout(api, wanted, interval, Limits(max_error_rate, 1000 * max_p99, min_requests), now)
    end_by_signals()
    try:
        rollout.run(steps)
    except (KeyboardInterrupt, SystemExit):
        rollout.tell_where_it_stands("Interrupted")
        raise
    except CallFailed as error:
        rollout.tell_where_it_stands("The agent is unreachable")
        api.fail(str(error))
    except _Failed as error:
        click.echo(f"{new} failed: {error}", err=True)
        rollout.go_back()
        raise SystemExit(1) from None
    if steps[-1] in (0, 100):
        click.echo(
            f"Next: update the service's routing rules to match, then run: mesh delete -n {of_namespace} Canary "
            f"{service}"
        )


def _locate(api: Api, service: str, namespace: str | None) -> tuple[str, str, str]:
    """Return a service's name in resources, its namespace, and its name in the catalog."""

    def is_in(name: str, wanted: str) -> bool:
        rows = api.call("GET", f"/v1/health/connect/{segment(name)}").json()
        return any(fold((row["Service"]["Meta"] or {}).get(NAMESPACE_KEY, "")) == wanted for row in rows)

    name, suffix = split_qualified_name(service)
    if name != service and namespace in (None, "", suffix) and is_in(service, suffix):
        return name, suffix, service
    namespace = namespace or DEFAULT_NAMESPACE
    qualified = qualified_name(service, namespace)
    is_qualified = qualified != service and is_in(qualified, namespace) and not is_in(service, namespace)
    return service, namespace, qualified if is_qualified else service


def _begin(api: Api, wanted: _Canary) -> float:
    """Check that the rollout can start, and return the percentage of traffic that the new version already gets.

    Change nothing. Exit with an error if another canary is unfinished, the service does not use HTTP, or the new
    version has no healthy instance.
    """
    known, away = _Share.of(api, wanted), f"`mesh delete -n {wanted.namespace} Canary {wanted.service}`"
    percent, former = 0.0, ""
    if known is not None and (known.old, known.new) == (wanted.old, wanted.new):
        percent = known.percent
    elif known is not None:
        # A finished canary keeps traffic away from one version. Replacing it must not send traffic there again.
        has_all = {0.0: known.old, 100.0: known.new}.get(known.percent)
        former = known.new if known.percent == 0 else known.old
        if has_all != wanted.old:
            api.fail(
                f"{wanted.service} already has a canary, {known.percent:g} % from {known.old} to "
                f"{known.new}: finish it, or run {away}"
            )
    query_params = {"source": wanted.registered, "destination": wanted.registered}
    body = wanted.manifest(percent or 50).encode()
    found = api.call("POST", "/v1/resources/explanation", query_params, body=body).json()
    if found["Protocol"] != "http":
        api.fail(
            f"the protocol of {wanted.service} is {found['Protocol']}, but a canary needs http; set it in "
            "service-defaults"
        )
    for destination in found["Destinations"]:
        subset = destination["Target"].rpartition(".")[0]
        if subset == wanted.new and not any(one["State"] == "healthy" for one in destination["Instances"]):
            api.fail(f"{wanted.service} has no healthy instance of {wanted.new}; register one with that version")
        if former and subset == former != wanted.new:
            api.fail(
                f"the routing rules of {wanted.service} still send requests to subset {former}. "
                f"Change them, then delete the previous canary with {away}"
            )
    return percent


class _Share(NamedTuple):
    """The traffic split in a stored Canary resource."""

    old: str
    new: str
    percent: float

    @classmethod
    def of(cls, api: Api, wanted: _Canary) -> "_Share | None":
        """Return the traffic split of the service's stored Canary resource, or None if it has no such resource.

        Raise CallFailed if the request to the agent fails.
        """
        import yaml

        response = api.attempt("GET", f"/v1/resources/{segment(wanted.name)}", accept=(404,))
        if response.status_code == 404:
            return None
        spec = yaml.safe_load(response.json()["Source"])["spec"]
        return cls(spec["from"], spec["to"], float(spec["percent"]))


class _Rollout:
    """A rollout in progress: it updates the split and evaluates each step."""

    def __init__(self, api: Api, canary: _Canary, interval_s: float, limits: Limits, percent: float) -> None:
        self._api = api
        self._canary = canary
        self._interval_s = interval_s
        self._limits = limits
        self._percent = self._written = percent  # the last one that was confirmed, and the last one that was sent
        self._watch = Watch(canary.new)
        self._missing: set[str] = set()

    def run(self, steps: tuple[float, ...]) -> None:
        """Send each percentage in `steps` of the traffic to the new version in turn, and evaluate its metrics.

        Raise _Failed if the new version fails an evaluation, or CallFailed if the agent stays unreachable.
        """
        self._sample_metrics()
        for percent in steps:
            self._move(percent)
            click.echo(self._canary.said(percent))
            if percent:
                self._evaluate_step()

    def go_back(self) -> None:
        """Roll back: send all traffic to the old version."""
        try:
            self._move(0)
        except CallFailed as error:
            self.tell_where_it_stands("The rollback failed")
            self._api.fail(str(error))
        click.echo(self._canary.said(0))

    def tell_where_it_stands(self, why: str) -> None:
        """Print `why` the rollout stopped, and the traffic split that stays in effect.

        If the agent is unreachable, print the last known split.
        """
        try:
            known = _Share.of(self._api, self._canary)
            percents = [0.0 if known is None else known.percent]
        except CallFailed:
            percents = sorted({self._percent, self._written})
        text = " or ".join(map(self._canary.said, percents))
        click.echo(f"{why}. The current split stays in effect: {text}", err=True)

    def _move(self, percent: float) -> None:
        known = self._with_retries(lambda: _Share.of(self._api, self._canary))
        if known is not None and known.new == self._canary.new and known.percent not in (self._percent, self._written):
            self._api.fail(f"the canary was changed by someone else: {self._canary.said(known.percent)}")
        body = self._canary.manifest(percent).encode()
        self._written = percent
        self._with_retries(lambda: self._api.attempt("PUT", "/v1/resources", body=body))
        self._percent = percent

    def _evaluate_step(self) -> None:
        """Watch the new version's metrics until the step's interval has passed and enough requests were counted.

        Raise _Failed if the error rate or latency exceeds its limit, or if ten intervals bring too few requests.
        """
        began, before = time.monotonic(), self._watch.seen
        reported_s = self._interval_s
        while True:
            time.sleep(min(_LOOK_S_MAX, max(_LOOK_S_MIN, self._interval_s / _LOOKS)))
            self._sample_metrics()
            seen, passed_s = self._watch.seen.less(before), time.monotonic() - began
            problem = self._limits.problem(seen, LATENCY_BOUNDS_MS)
            if problem:
                raise _Failed(problem)
            if passed_s < reported_s:
                continue
            count = f"{seen.requests} requests in {format_duration(round(passed_s))}"
            if seen.requests >= self._limits.requests_min:
                p99_ms = seen.latency_ms(0.99, LATENCY_BOUNDS_MS)
                click.echo(f"  {count}, {seen.error_percent:.3g} % failed, p99 {p99_ms:.0f} ms")
                return
            if passed_s >= _INTERVALS_MAX * self._interval_s:
                raise _Failed(f"{count} are too few to evaluate; -min-requests is {self._limits.requests_min}")
            click.echo(f"  {count}: waiting for {self._limits.requests_min}")
            reported_s = passed_s + self._interval_s

    def _sample_metrics(self) -> None:
        path = f"/v1/connect/targets/{segment(self._canary.registered)}"
        found = self._with_retries(lambda: self._api.attempt("GET", path)).json()
        missing = {*found["Missing"]}
        for host in sorted(missing - self._missing):
            click.echo(f"Note: agent {host} does not respond, so the canary analysis omits its requests", err=True)
        self._missing |= missing
        self._watch.look(msgspec.convert(found["Targets"], tuple[TargetReport, ...]), complete=not missing)

    def _with_retries(self, call: Callable[[], ResultT]) -> ResultT:
        """Retry `call` for up to a minute, to survive an agent restart or a leader election."""
        until = time.monotonic() + _UNREACHABLE_S_MAX
        while True:
            try:
                return call()
            except CallFailed:
                if time.monotonic() > until:
                    raise
                time.sleep(1)
