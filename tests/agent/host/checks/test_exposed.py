"""Which checks go through their service's sidecar, and where they find it."""

from agent.host.checks.exposed import ExposedChecks
from mesh.model.check import CheckDefinition
from mesh.proxyconfig.inputs import ExposedCheck

HTTP = CheckDefinition(check_id="a", service_id="Web", http="http://user:x@localhost:8080/health?deep=1")
GRPC = CheckDefinition(check_id="b", service_id="web", grpc="127.0.0.1:9000/shop")
DIRECT = (
    CheckDefinition(check_id="c", service_id="web", http="https://localhost/health"),
    CheckDefinition(check_id="d", service_id="web", grpc="127.0.0.1:9000", grpc_use_tls=True),
    CheckDefinition(check_id="e", service_id="web", tcp="127.0.0.1:9000"),
    CheckDefinition(check_id="f", service_id="other", http="http://localhost/"),
    CheckDefinition(check_id="g", http="http://localhost/"),
    CheckDefinition(check_id="h", service_id="web", http="http://localhost:x/"),
)


def test_http_and_grpc_checks_of_exposing_services_are_rerouted():
    checks = ExposedChecks("127.0.0.1", (21500, 21501))
    assert checks.expose({"web"}, (GRPC, HTTP, *DIRECT)) == {
        "web": (
            ExposedCheck(("127.0.0.1", 21500), 8080, "/health"),
            ExposedCheck(("127.0.0.1", 21501), 9000, ""),
        )
    }
    assert checks.rerouted(HTTP).http == "http://user:x@127.0.0.1:21500/health?deep=1"
    assert checks.rerouted(GRPC).grpc == "127.0.0.1:21501/shop"
    assert [checks.rerouted(check) for check in DIRECT] == list(DIRECT)


def test_a_check_keeps_its_port_until_it_is_removed_and_every_check_has_one(caplog):
    checks = ExposedChecks("127.0.0.1", (21500, 21500))
    checks.expose({"web"}, (GRPC,))
    for _ in range(2):
        checks.expose({"web"}, (HTTP, GRPC))
    assert (checks.port("a"), checks.port("B")) == (0, 21500)
    assert "check a does not go through its sidecar: none of the ports 21500 to 21500 is left" in caplog.text
    assert len(caplog.records) == 1
    assert checks.rerouted(HTTP) == HTTP
    checks.expose((), ())
    assert checks.rerouted(GRPC) == GRPC
