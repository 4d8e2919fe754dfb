"""`mesh simulate`: runs the real gossip code for many members in simulated time."""

import contextlib
import dataclasses
import gc
import importlib.util
import sys
from pathlib import Path

import click

from agent.cli.common.flags import GoCommand, format_flag
from agent.cli.common.output import print_json, print_table
from mesh.errors import InvalidRequest
from mesh.gossip.config import LAN, WAN
from mesh.simulation.sizing import SizingPlan, SizingReport, simulate_pool

_PROFILES = {"lan": LAN, "wan": WAN}


@click.command(cls=GoCommand)
@click.option("-nodes", type=int, default=100, show_default=True, help="Number of members in the gossip pool.")
@click.option(
    "-loss",
    type=float,
    default=0.0,
    show_default=True,
    help="Fraction of packets that the network drops: 0.1 means 10 %.",
)
@click.option("-crash", type=int, default=1, show_default=True, help="Number of members that crash at the same time.")
@click.option(
    "-seed", type=int, default=0, show_default=True, help="The random seed. The same seed gives the same run."
)
@click.option(
    "-duration", type=float, default=135.0, show_default=True, help="Length of the simulation, in simulated seconds."
)
@click.option(
    "-profile", type=click.Choice(list(_PROFILES)), default="lan", show_default=True, help="Gossip timing profile."
)
@click.option(
    "-plot", type=click.Path(path_type=Path, dir_okay=False), help="Save a chart of failure detection to this file."
)
@format_flag
def simulate(
    *,
    nodes: int,
    loss: float,
    crash: int,
    seed: int,
    duration: float,
    profile: str,
    plot: Path | None,
    output_format: str,
) -> None:
    """Simulate a gossip pool, and report its failure detection time, false positives and bandwidth.

    The simulation runs the agents' gossip code on a simulated network. A thousand members take one to two minutes and
    about 1 GB of memory.
    """
    if plot is not None and importlib.util.find_spec("matplotlib") is None:
        raise click.ClickException("-plot needs matplotlib; install it into the Python environment that runs Mesh")
    try:
        plan = SizingPlan(
            nodes=nodes, crashes=crash, loss=loss, seed=seed, duration_s=duration, config=_PROFILES[profile]
        )
    except InvalidRequest as error:
        raise click.UsageError(str(error)) from error
    report = _run(plan)
    if plot is not None:
        _draw(plan, report, plot)
    if output_format == "json":
        print_json(dataclasses.asdict(report))
    else:
        print_table(("Metric", "Value"), _rows(plan, report))


def _run(plan: SizingPlan) -> SizingReport:
    # Millions of objects live until the end, and scanning them for garbage would take half of the run time.
    gc.disable()
    with contextlib.ExitStack() as stack:
        if not sys.stderr.isatty():
            return simulate_pool(plan)
        bar = stack.enter_context(
            click.progressbar(length=round(plan.duration_s), label="Simulated seconds", file=sys.stderr)
        )
        return simulate_pool(plan, on_progress=lambda _: bar.update(1))


def _rows(plan: SizingPlan, report: SizingReport) -> list[tuple[str, str]]:
    rows = []
    if plan.crashes:
        rows += [
            ("First detection, median", _seconds(report.first_detection_median_s)),
            ("First detection, slowest", _seconds(report.first_detection_max_s)),
            ("All crashes known to all members", _seconds(report.convergence_s)),
        ]
    return [
        *rows,
        (
            "False positives (live members marked failed)",
            f"{report.false_positives} (seen {report.false_failures} times)",
        ),
        ("Packets sent per member", f"{report.datagrams_per_node_s:.1f}/s"),
        ("UDP sent per member", f"{report.datagram_bytes_per_node_s:.0f} B/s"),
        ("TCP sent per member", f"{report.stream_bytes_per_node_s:.0f} B/s"),
        ("Sent by the busiest member", f"{report.busiest_node_bytes_s:.0f} B/s"),
    ]


def _seconds(value: float | None) -> str:
    return "not within the simulation" if value is None else f"{value:.1f} s"


def _draw(plan: SizingPlan, report: SizingReport, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.5), layout="constrained")
    axes = figure.subplots()
    notifications = plan.crashes * (plan.nodes - plan.crashes)
    shares = [100 * (number + 1) / max(notifications, 1) for number in range(len(report.notified_at_s))]
    axes.step([0.0, *report.notified_at_s], [0.0, *shares], where="post")
    axes.set(
        title=f"{plan.nodes} members, {plan.crashes} crash, {plan.loss:.0%} loss, seed {plan.seed}",
        xlabel="Seconds since the crash",
        ylabel="Surviving members notified, %",
        ylim=(0, 102),
    )
    axes.grid(alpha=0.3)
    try:
        figure.savefig(path)
    except (OSError, ValueError) as error:
        raise click.ClickException(f"cannot write the chart to {path}: {error}") from error
