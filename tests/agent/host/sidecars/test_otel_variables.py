"""Warnings about OpenTelemetry's environment variables."""

import pytest

from agent.host.sidecars.otel_variables import variable_warnings
from agent.host.sidecars.tracing import tracing_from_environment


def test_supported_and_empty_variables_cause_no_warning():
    environment = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": "https://collector:4318", "OTEL_EXPORTER_OTLP_LOGS_COMPRESSION": "GZIP",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf", "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT": "0",
        "OTEL_EXPORTER_OTLP_HEADERS": "a=b%20c, d=e,", "OTEL_EXPORTER_OTLP_METRICS_CLIENT_KEY": "key.pem",
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE": "cert.pem", "OTEL_PROPAGATORS": "tracecontext, baggage",
        "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE": "Cumulative", "OTEL_LOGS_EXPORTER": "none",
        "OTEL_SERVICE_NAME": "edge", "OTEL_BSP_SCHEDULE_DELAY": " ", "HOTEL_NAME": "x",
    }  # fmt: skip
    assert list(variable_warnings(environment)) == []


@pytest.mark.parametrize(("name", "value", "expected"), [
    ("OTEL_TRACES_EXPORTER", "otlp,console", "ignored: console; use otlp or none"),
    ("OTEL_PROPAGATORS", "xray,b3", "ignored: xray;"),
    ("OTEL_SDK_DISABLED", "1", "use true or false"),
    ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc", "use http/protobuf"),
    ("OTEL_EXPORTER_OTLP_COMPRESSION", "zstd", "use gzip or none"),
    ("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "delta", "use cumulative"),
    ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s", "milliseconds"),
    ("OTEL_METRIC_EXPORT_INTERVAL", "-1", "milliseconds"),
    ("OTEL_EXPORTER_OTLP_ENDPOINT", "user:secret@collector:4318", "must start with http://"),
    ("OTEL_EXPORTER_OTLP_HEADERS", "a=b,Authorization: secret,c=secret%0Ad", "(number 2, 3)"),
    ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "key.pem", "also set OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"),
    ("OTEL_EXPORTER_OTLP_INSECURE", "true", "only to gRPC"),
    ("OTEL_BSP_MAX_QUEUE_SIZE", "9", "not supported"),
    ("OTEL_EXPORTER_OTLP_HEADER", "a=secret", "not supported"),
])  # fmt: skip
def test_the_agent_warns_about_an_ignored_variable_without_logging_secrets(monkeypatch, caplog, name, value, expected):
    monkeypatch.setenv(name, value)
    tracing_from_environment()
    (warning,) = [message for message in caplog.messages if message.startswith(f"{name} ")]
    assert expected in warning
    assert "secret" not in warning
