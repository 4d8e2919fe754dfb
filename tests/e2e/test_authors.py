"""What an application registers acts with its own token's permissions, on a real server and client."""

import json
import os
import socket
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from mesh.proxy.telemetry.istio_metrics.edges import instance_party
from tests.e2e.releases import each_upgrade
from tests.e2e.route_samples import ROOT, SETTINGS
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.workloads import Root
from tests.support.host.loopback import free_ports
from tests.support.host.needs import needs_history
from tests.support.peers.external_servers import ExternalCa, ExternalServer
from tests.support.peers.socket_peers import get
from tests.support.resources.egress_manifests import manifest, service_entry, tls_rule
from tests.tools.record_release import checkout

pytestmark = pytest.mark.extended

AUTOMATIC = {"RegistersPort": True, "PortAccess": "closed", "Process": "1"}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """The operator, at a client whose own token may register nothing."""
    folder = tmp_path_factory.mktemp("authors")
    server = AgentProcess("server", folder, "-server", "-bootstrap-expect=1", settings=SETTINGS)
    settings = {"connect": {"auto_sidecars": ["cart"], "certificate_dirs": [str(folder)]}}
    client = AgentProcess("client", folder, f"-retry-join={server.gossip_address}", settings=settings)
    try:
        server.start()
        client.start("-proxy-workers=1", "-retry-interval=1s")
        wait_until(lambda: client.get(f"/v1/acl/token/self?token={ROOT}"), why=client.log.read_text)
        yield Root(client, ROOT)
    finally:
        for agent in (server, client):
            agent.kill()
            agent.kill_workers()


def application(root, *names):
    """Return a caller that may write exactly these names."""
    rules = "\n".join(f'service "{name}" {{ policy = "write" }}' for name in names)
    policy = root.call("PUT", "/v1/acl/policy", {"Name": os.urandom(8).hex(), "Rules": rules})
    return Root(root.agent, root.call("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"])


def register(caller, name, port, **fields):
    caller.call("PUT", "/v1/agent/service/register", {"Name": name, "ID": f"{name}-1", "Port": port, **fields})


def command(root, *words, stdin=None):
    options = f"-http-addr={root.agent.address}:{root.agent.http}", f"-token={ROOT}"
    result = CliRunner().invoke(cli, [*words, *options], input=stdin)
    return result.exit_code, " ".join(result.output.split())


def apply(root, *manifests):
    status, output = command(root, "apply", "-f", "-", stdin="\n---\n".join(map(json.dumps, manifests)))
    assert status == 0, output


def write_certificate(ca, stem):
    pair, files = ca.issue("payments"), [stem.with_suffix(ending) for ending in (".crt", ".key", ".ca")]
    for path, text in zip(files, (pair.chain_pem, pair.key_pem, ca.bundle.ca_pem), strict=True):
        path.write_text(text)
    return files


def create_secret(root, files):
    flags = (f"-{flag}={path}" for flag, path in zip(("cert", "key", "cacert"), files, strict=True))
    assert command(root, "create", "secret", "tls", "bank", *flags)[0] == 0


def problems(root, unit):
    return " ".join(root.workloads()[unit]["Problems"])


@pytest.mark.parametrize("kind", ["secret", "file"])
def test_a_key_that_an_applications_label_selects_needs_its_own_token(root, kind):
    name, host, folder = f"blog-{kind}", f"{kind}.bank.example", root.agent.log.parent
    port, ca = 7100 + len(kind), ExternalCa()
    files = write_certificate(ca, folder / kind)
    permission, key = f"/file{files[1]}", {"clientCertificate": str(files[0]), "privateKey": str(files[1])}
    if kind == "secret":
        create_secret(root, files)
        permission, key = "/ns/default/secret/bank", {"credentialName": "bank"}
    apply(root, service_entry(host, target_port=443), tls_rule(host, "MUTUAL", selector={"team": kind}, **key))
    root.enroll(name, name, Ports=[port])

    def is_denied():
        return "grant that to the application's token" in problems(root, name)

    register(application(root, name), name, port, Meta={"team": kind})
    wait_until(is_denied, why=lambda: problems(root, name))
    assert permission in problems(root, name)
    register(application(root, name, permission), name, port, Meta={"team": kind})
    wait_until(lambda: not problems(root, name), why=lambda: problems(root, name))
    limited = application(root, name)
    register(limited, name, port, Tags=[f"team={kind}"])
    wait_until(is_denied, why=lambda: problems(root, name))
    limited.call("PUT", f"/v1/agent/service/deregister/{name}-1")  # the labels stay, and so does their author
    root.enroll(name, name, Ports=[port], Run="2")
    assert is_denied()
    root.enroll(name, name, Ports=[port], Run="2", Meta={"team": kind})
    wait_until(lambda: not problems(root, name), why=lambda: problems(root, name))


def test_an_applications_label_cannot_lift_an_egress_restriction(root):
    def sidecar(name, labels, mode):
        spec = {"workloadSelector": {"labels": labels}, "outboundTrafficPolicy": {"mode": mode}}
        return manifest("Sidecar", name, spec) | {"apiVersion": "networking.istio.io/v1"}

    apply(root, sidecar("free", {"tier": "free"}, "ALLOW_ANY"))
    apply(root, sidecar("wiki", {"app": "wiki"}, "REGISTRY_ONLY"))
    root.enroll("wiki", "wiki", Ports=[7200])
    register(application(root, "wiki"), "wiki", 7200, Meta={"tier": "free"})
    wait_until(lambda: "cannot widen its egress" in problems(root, "wiki"), why=lambda: problems(root, "wiki"))
    assert root.workloads()["wiki"]["EgressMode"] == "enforce"
    root.enroll("wiki", "wiki", Ports=[7200], Meta={"tier": "free"})
    wait_until(lambda: root.workloads()["wiki"]["EgressMode"] != "enforce" and not problems(root, "wiki"))


def test_an_automatic_port_is_not_another_services_and_is_reported_as_open_until_it_is_known(root):
    db, taxes = application(root, "db"), application(root, "taxes")
    register(db, "db", 7300)
    root.enroll("taxes", "taxes", **AUTOMATIC)
    for port, user in (7300, "another service"), (root.agent.http, "Mesh itself"):
        register(taxes, "taxes", port)
        status = root.workloads()["taxes"]
        assert (status["RegisteredPorts"], status["ContestedPorts"]) == ([], [port])
        assert f"port {port}, which {user} uses" in problems(root, "taxes")
    wait_until(lambda: "is unknown, so it is open" in command(root, "explain", "-from=db", "-to=taxes")[1])
    assert "is unknown, so that is open" in command(root, "check")[1]

    register(taxes, "taxes", 7301)
    assert root.workloads()["taxes"]["RegisteredPorts"] == [7301]
    assert root.enroll("taxes", "taxes", Ports=[7301], **AUTOMATIC)["ContestedPorts"] == []
    wait_until(lambda: "is unknown" not in command(root, "explain", "-from=db", "-to=taxes")[1])
    register(db, "db", 7301)  # a later registration opens no port
    status = root.workloads()["taxes"]
    assert (status["RegisteredPorts"], status["ContestedPorts"]) == ([7301], [])


def test_callers_name_an_instance_only_in_a_namespace_that_its_token_may_use(root):
    def party():
        rows = root.call("GET", "/v1/catalog/connect/till")
        found = rows and instance_party("till", rows[0]["ServiceMeta"], (), "dc1")
        return found and (found.app, found.workload_namespace)

    fields = {"Meta": {"namespace": "bank", "app": "billing"}, "Connect": {"SidecarService": {}}}
    register(application(root, "till", "till-sidecar-proxy"), "till", 7350, **fields)
    wait_until(lambda: party() == ("till", "default"))
    register(application(root, "till", "till-sidecar-proxy", "/ns/bank/sa/till"), "till", 7350, **fields)
    wait_until(lambda: party() == ("billing", "bank"))


def test_auto_sidecars_waives_only_the_permission_for_the_sidecars_name(root):
    cart = application(root, "cart")
    register(application(root, "ledger"), "ledger", 7401)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(2):
            register(cart, "cart", listener.getsockname()[1])
        wait_until(lambda: root.call("GET", "/v1/health/connect/cart?passing"), why=root.agent.log.read_text)
    denied = (
        {"Name": "cart", "Port": 7401},
        {"Name": "cart", "Port": root.agent.http},
        {"Name": "cart", "Port": 7402, "Connect": {"SidecarService": {}}},
    )
    assert [cart.send("PUT", "/v1/agent/service/register", body)[0] for body in denied] == [403] * 3
    marked = {"Name": "cart", "Meta": {"consul-operator-labels": ""}, "Connect": {"SidecarService": {}}}
    assert cart.send("PUT", "/v1/agent/service/register", marked)[0] == 400
    cart.call("PUT", "/v1/agent/service/deregister/cart-1")
    wait_until(lambda: not root.call("GET", "/v1/health/connect/cart"))


@pytest.mark.timing  # a sidecar declines calls by tag once its agent has been down for 12 s
@needs_history
@each_upgrade
def test_an_upgrade_fails_no_call_and_gives_the_key_only_to_the_application_with_the_permission(tmp_path, release):
    settings, ca, host = SETTINGS | {"default_intention_policy": "allow"}, ExternalCa(), "bank.example"
    flags = "-server", "-bootstrap-expect=1", "-proxy-workers=1"
    agent = AgentProcess("server", tmp_path, *flags, settings=settings, checkout=checkout(release))
    root, (to_bank, to_api, of_blog), statuses, is_done = Root(agent, ROOT), free_ports(3), [], threading.Event()

    def enroll_all():  # an agent of PREVIOUS needs JoinsRegistration
        root.enroll("api", "api", Ports=[api.port], Address=api.address, JoinsRegistration=True)
        root.enroll("pay", "pay", Ports=[7501], Upstreams={host: to_bank, "api": to_api}, JoinsRegistration=True)
        root.enroll("blog", "blog", Ports=[7502], Upstreams={host: of_blog}, JoinsRegistration=True)

    def status_at(port):
        try:
            return get("127.0.0.1", port)[0]
        except (OSError, AssertionError) as error:
            return f"{'api' if port == to_api else 'bank'}: {error!r}"

    def keep_calling():
        while not is_done.wait(0.002):
            statuses.extend(map(status_at, (to_bank, to_api)))

    with ExitStack() as stack:
        bank = stack.enter_context(ExternalServer(ca.issue(host), client_ca=ca.bundle))
        api = stack.enter_context(ExternalServer())
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        agent.start()
        wait_until(lambda: agent.get(f"/v1/acl/token/self?token={ROOT}"), why=agent.log.read_text)
        create_secret(root, write_certificate(ca, tmp_path / "client"))
        entry = service_entry(host, target_port=bank.port, resolution="STATIC", endpoints=[{"address": bank.address}])
        apply(root, entry, tls_rule(host, "MUTUAL", selector={"team": "pay"}, credentialName="bank"))
        subsets = {"DefaultSubset": "v1", "Subsets": {"v1": {"Filter": '"v1" in Service.Tags'}}}
        root.call("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "api", **subsets})
        enroll_all()
        register(application(root, "api"), "api", api.port, Tags=["v1"])
        register(application(root, "pay", "/ns/default/secret/bank"), "pay", 7501, Meta={"team": "pay"})
        register(application(root, "blog"), "blog", 7502, Meta={"team": "pay"})
        wait_until(lambda: [*map(status_at, (to_bank, to_api, of_blog))] == [200, 200, 503], why=agent.log.read_text)

        (caller := threading.Thread(target=keep_calling)).start()
        stack.callback(caller.join)
        stack.callback(is_done.set)
        agent.stop()
        agent.run_from(Path(__file__).parents[2])
        agent.start()
        wait_until(lambda: agent.get(f"/v1/acl/token/self?token={ROOT}"), why=agent.log.read_text)
        enroll_all()
        wait_until(lambda: "grant that to the application's token" in problems(root, "blog"), why=agent.log.read_text)
        root.call("GET", "/v1/mesh/propagation")
        count = len(statuses)
        wait_until(lambda: len(statuses) > count + 100)
        assert status_at(of_blog) == 503
        assert set(statuses) == {200}
