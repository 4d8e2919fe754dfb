"""The rounds of a chaos run, which depend only on the seed."""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

SERVERS = ("leader", "follower")
CLIENTS = ("c1", "c2", "c3")
CLOCK_STEPS_S = (-7200, 7200, 4 * 86400)


@dataclass(frozen=True)
class Step:
    """A function of `faults`, with its target and further arguments. The target is a host's name or a server's role."""

    fault: str
    target: str
    arguments: tuple[int, ...] = ()

    def __str__(self) -> str:
        return " ".join(map(str, (self.fault, self.target, *self.arguments)))


@dataclass(frozen=True)
class Round:
    """Faults that begin one after another, last together for `hold_s`, and end in reverse order."""

    steps: tuple[Step, ...]
    hold_s: int

    def __str__(self) -> str:
        return f"{', '.join(map(str, self.steps))}; hold {self.hold_s} s"


def _server_fault(rng: Random) -> Step:
    fault = rng.choice(("kill", "pause", "isolate", "lag", "deafen", "fill_disk", "step_clock", "restart"))
    return Step(fault, rng.choice(SERVERS), (rng.choice(CLOCK_STEPS_S),) if fault == "step_clock" else ())


def _scenarios(rng: Random) -> list[tuple[Step, ...]]:
    """Return each scenario once. None but the outage stops more than one server, so `rounds` can add another."""
    client_faults = ("kill", "isolate", "restart", "fill_disk", "kill_workers", "pause_workers")
    return [
        *((_server_fault(rng),) for _ in range(4)),
        *((Step(fault, rng.choice(CLIENTS)),) for fault in client_faults),
        (Step("step_clock", "leader", (-7200,)),),
        (Step("step_clock", rng.choice(CLIENTS), (rng.choice(CLOCK_STEPS_S),)),),
        (Step("lag", "follower"), Step("outage", "follower"), Step("restart", "c2")),
        (Step("restore", "leader"),),
        (Step("rotate_service_ca", "leader"),),
        (Step("rotate_agent_ca", "leader"),),
        (Step("join", "leader"),),
    ]


def rounds(seed: int) -> Iterator[Round]:
    """Yield rounds without end. Every scenario occurs once before any is repeated, often during a server's fault."""
    rng = Random(seed)
    while True:
        scenarios = _scenarios(rng)
        rng.shuffle(scenarios)
        for steps in scenarios:
            background = (_server_fault(rng),) if len(steps) == 1 and rng.random() < 0.6 else ()
            hold_s = rng.randint(5, 15)
            # A restore is over when it returns, so the time to agree starts then.
            yield Round((*background, *steps), 0 if steps[0].fault == "restore" else hold_s)
