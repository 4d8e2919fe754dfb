"""The agent's own metrics: collection, naming and export to collectors."""

from agent.common.telemetry.metrics import Metrics

__all__ = ["Metrics"]
