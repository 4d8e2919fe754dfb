"""The rules by which proxies deny calls. The metrics lack them, so the controller taps one call of each pair."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec
import trio

from agent.common.http.api_client import AgentClient, AgentError
from agent.interfaces.analysis.decision_text import denying_rule
from mesh.authz.deciding_rule import DecidingRule
from mesh.errors import Unreachable

TAPS_MAX: Final = 3  # at a time, which leaves some of a worker's taps to users
TAP_S: Final = 4.0
REPEAT_S: Final = 600.0  # unless the resources change
RETRY_S: Final = 60.0  # after a tap without a denied call, and at least between two taps of a pair

Pair = tuple[str, str]  # a caller and its destination


class _Call(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    decision: str = ""


class _Sample(msgspec.Struct, frozen=True, kw_only=True):
    rule: DecidingRule
    at: float
    version: object


class DecidingRules:
    """The latest known rule for each pair whose calls are being denied."""

    def __init__(self, agent: AgentClient) -> None:
        self._agent = agent
        self._samples: dict[Pair, _Sample] = {}

    def of(self, pair: Pair) -> DecidingRule:
        """Return the rule, whose kind is empty if it is unknown."""
        return self._samples[pair].rule if pair in self._samples else DecidingRule()

    async def update(self, statuses: Mapping[Pair, str], version: object) -> None:
        """Tap the pairs that are due. Each has the status of its denials. `version` changes with the resources."""
        samples = self._samples = {pair: sample for pair, sample in self._samples.items() if pair in statuses}

        def is_due(sample: _Sample) -> bool:
            is_current = sample.rule.kind and sample.version == version
            return trio.current_time() >= sample.at + (REPEAT_S if is_current else RETRY_S)

        known = sorted((pair for pair in samples if is_due(samples[pair])), key=lambda pair: samples[pair].at)
        async with trio.open_nursery() as nursery:
            for pair in [*sorted(statuses.keys() - samples.keys()), *known][:TAPS_MAX]:
                nursery.start_soon(self._tap, pair, statuses[pair], version)

    async def _tap(self, pair: Pair, status: str, version: object) -> None:
        """Keep the former rule if no call is denied now, because the metrics outlast a fix."""
        wanted = {"direction": "inbound", "source": pair[0], "service": pair[1], "status": status, "max": "1"}
        rule = self.of(pair)
        with trio.move_on_after(TAP_S), suppress(AgentError, Unreachable, msgspec.DecodeError):
            lines = await self._agent.call("GET", "/v1/mesh/tap", params=wanted)
            for call in msgspec.json.Decoder(_Call).decode_lines(lines):
                rule = denying_rule(call.decision) or rule
        self._samples[pair] = _Sample(rule=rule, at=trio.current_time(), version=version)
