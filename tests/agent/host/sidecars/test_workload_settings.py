"""What documents say to some sidecars, in the configuration of one of them."""

import json

import pytest

from agent.common.definitions.resources import read_resources
from mesh.proxy.sidecar_config import AccessLogConfig
from mesh.proxyconfig.listener import listener_config
from mesh.proxyconfig.render import render
from tests.agent.host.sidecars.sidecar_inputs import facts
from tests.support.resources.effective import effective
from tests.support.resources.field_table import manifest

BOTH = ("inbound", "outbound")


def configured(kind: str, spec: str, *more: str):
    group = {"Telemetry": "telemetry", "PeerAuthentication": "security", "Sidecar": "networking"}[kind]
    text = f"apiVersion: {group}.istio.io/v1\nkind: {kind}\nmetadata: {{name: web}}\nspec: {spec}\n"
    reading = read_resources({"": "---\n".join((text, *more)).encode()})
    assert not reading.faults, reading.faults
    return render(facts(config=effective({}, [one.entry for one in reading.accepted]))).config


@pytest.mark.parametrize(
    ("spec", "path", "sides"),
    [
        ("{accessLogging: [{}]}", "/dev/stdout", BOTH),
        ("{accessLogging: [{disabled: true}]}", "", BOTH),
        ("{accessLogging: [{match: {mode: SERVER}}]}", "/dev/stdout", ("inbound",)),
        ("{accessLogging: [{}, {match: {mode: CLIENT}, disabled: true}]}", "/dev/stdout", ("inbound",)),
        ("{accessLogging: [{match: {mode: CLIENT_AND_SERVER}}]}", "/dev/stdout", BOTH),
    ],
)
def test_access_logs_can_be_enabled_per_direction(spec, path, sides):
    config = configured("Telemetry", spec)
    assert (config.access_log.path, config.logged_sides) == (path, sides)


def test_the_default_log_stays_when_a_resource_configures_only_one_direction():
    config = configured(
        "Telemetry", "{accessLogging: [{match: {mode: SERVER}, disabled: true}]}", "accessLogFile: /a.log\n"
    )
    assert (config.access_log, config.logged_sides) == (AccessLogConfig("/a.log", "istio"), ("outbound",))


@pytest.mark.parametrize(
    ("tracing", "share"),
    [("{randomSamplingPercentage: 5}", 0.05), ("{disableSpanReporting: true}", -1.0), ("{}", None)],
)
def test_a_service_has_its_own_sampling_rate(tracing, share):
    assert configured("Telemetry", f"{{tracing: [{tracing}]}}").trace_sampling == share


@pytest.mark.parametrize(
    ("tracing", "tags"),
    [
        ("{randomSamplingPercentage: 5}", (("region", "eu"),)),
        ("{customTags: {team: {literal: {value: shop}}}}", (("team", "shop"),)),
        ("{customTags: {}}", ()),
    ],
)
def test_custom_tags_replace_the_inherited_ones(tracing, tags):
    general = (
        "apiVersion: telemetry.istio.io/v1\nkind: Telemetry\nmetadata: {name: all, namespace: istio-system}\n"
        "spec: {tracing: [{customTags: {region: {literal: {value: eu}}}}]}\n"
    )
    assert configured("Telemetry", f"{{tracing: [{tracing}]}}", general).span_tags == tags


@pytest.mark.parametrize(("port", "mode"), [(8080, "permissive"), (9090, "strict")])
def test_an_mtls_mode_can_apply_to_one_application_port(port, mode):
    modes = f"mtls: {{mode: STRICT}}, portLevelMtls: {{{port}: {{mode: PERMISSIVE}}}}"
    spec = f"{{selector: {{matchLabels: {{app: web}}}}, {modes}}}"
    assert configured("PeerAuthentication", spec).inbound.mtls == mode


def test_inbound_connections_are_limited():
    assert configured("Sidecar", "{inboundConnectionPool: {tcp: {maxConnections: 7}}}").inbound.connections_max == 7


PROVIDERS = """
accessLogFile: /mesh.log
extensionProviders:
- {name: file, envoyFileAccessLog: {path: /a.log, logFormat: {labels: {code: "%RESPONSE_CODE%"}}}}
- {name: otel, envoyOtelAls: {service: 127.0.0.1, port: 4317}}
"""
FILE, MTLS = {"providers": [{"name": "file"}]}, {"filter": {"expression": "connection.mtls"}}
ENVOY, OFF = {"providers": [{"name": "envoy"}]}, {"disabled": True}


@pytest.mark.parametrize(
    ("defaults", "general", "own", "inbound"),
    [
        ("", [], [], {"/mesh.log": ()}),
        ("envoy, otel", [], [], {"/mesh.log": (), "otlp": ()}),
        ("envoy, otel", [], [{"disabled": True}], {}),
        ("otel", [FILE], [], {"/a.log": ()}),
        ("otel", [], [FILE | {"match": {"mode": "CLIENT"}}], {"otlp": ()}),
        ("", [FILE | MTLS], [{}], {"/a.log": ("connection.mtls",)}),
        ("", [FILE | MTLS], [FILE], {"/a.log": ()}),
        ("", [FILE | MTLS], [{"providers": [{"name": "undefined"}]}], {"/mesh.log": ()}),
        ("", [MTLS], [], {"/mesh.log": ("connection.mtls",)}),
        ("", [], [MTLS, ENVOY | OFF], {}),
        ("", [], [{}, ENVOY | MTLS], {"/mesh.log": ("connection.mtls",)}),
        ("", [FILE | MTLS | OFF], [{}], {"/a.log": ("connection.mtls",)}),
        ("", [ENVOY | OFF, FILE], [{}], {"/a.log": ()}),
        ("", [ENVOY, FILE | OFF], [{}], {"/mesh.log": (), "/a.log": ()}),
        ("", [ENVOY, FILE], [OFF], {}),
        ("", [], [{}, FILE], {"/mesh.log": (), "/a.log": ()}),
    ],
)
def test_the_most_specific_resource_chooses_the_log_providers(defaults, general, own, inbound):
    root = json.dumps(manifest("Telemetry", {"accessLogging": general}, namespace="istio-system"))
    settings = f"{PROVIDERS}defaultProviders: {{accessLogging: [{defaults}]}}\n"
    config = configured("Telemetry", json.dumps({"accessLogging": own}), settings, root)
    stats = listener_config(config, config.inbound).stats
    found = [(output.log.path, output.filters) for output in stats.log_outputs]
    if stats.access_log and stats.access_log.path:
        found.append((stats.access_log.path, ()))
    assert found == [*inbound.items()]
    assert all((log.path == "otlp") == bool(log.collector) for log in config.access_logs)
