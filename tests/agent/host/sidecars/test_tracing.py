"""OpenTelemetry's variables for the sidecars of a host."""

import pytest

from agent.host.sidecars.tracing import Tracing, tracing_from_environment


@pytest.mark.parametrize(("sampler", "argument", "sampling", "follows_callers"), [
    ("", "", 1.0, True), ("", "0.25", 0.25, True), ("", "often", 1.0, True), ("", "7", 1.0, True),
    ("always_on", "0.25", 1.0, False), ("always_off", "", 0.0, False), ("traceidratio", "0.25", 0.25, False),
    ("parentbased_always_on", "0.25", 1.0, True), ("parentbased_always_off", "", 0.0, True),
    ("parentbased_traceidratio", "0.25", 0.25, True), ("Always_Off ", "", 0.0, False), ("xray", "0.25", 1.0, True),
])  # fmt: skip
def test_samplers_are_those_of_the_specification(monkeypatch, sampler, argument, sampling, follows_callers):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", sampler)
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", argument)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318")
    monkeypatch.setenv("OTEL_PROPAGATORS", "baggage, b3")
    assert tracing_from_environment() == Tracing("http://collector:4318", sampling, "b3", follows_callers)
