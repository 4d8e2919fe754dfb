"""Unedited Compose projects with real servers join the mesh, start as without it, and grow to a second host.

COMPOSE_STARTS=50 runs the long form of the cold starts.
"""

import os
import statistics
import time

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import IMAGE, LOCAL_ISSUER, UDP, workload_hosts, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(1, of=3)]

STARTS = int(os.environ.get("COMPOSE_STARTS", "2"))
UP, DOWN = "docker compose up --wait --remove-orphans", "docker compose down --timeout 0 --remove-orphans"
PAGES = {"shop": ("curl -sS 127.0.0.1:8080", "shop shop"), "blog": ("curl -sS 127.0.0.1:8090", "blog")}
CHECK = "mesh check || true"
NAMES = """
x-page: &page {image: busybox, command: [sh, -c, "hostname >index.html; exec httpd -f -p 80"], stop_signal: SIGKILL}
services:
  app: {<<: *page, links: ["api:linked"], networks: [default, second]}
  api: {<<: *page, hostname: api, expose: [80], networks: {default: {aliases: [api.internal]}, second: {}}}
  copy: {<<: *page, scale: 2, expose: [80]}
  private: {<<: *page, labels: {mesh.neighbours: "false"}}
  opened: {<<: *page, labels: {mesh.open-ports: "7200"}, ports: ["7201:7201"]}
  apart: {<<: *page, hostname: apart, networks: [third]}
networks:
  second: {enable_ipv6: true, ipam: {config: [{subnet: "fd00:1::/64"}]}}
  third: {}
"""
GET = "docker exec names-app-1 timeout 20 wget -qO-"


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("h1", "h2", root=COMPOSE_ROOT) as started:
        started[1].require("""mkdir -p /etc/docker; echo '{"userland-proxy": false}' >/etc/docker/daemon.json""")
        for host in started:
            host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && systemctl restart docker && {IMAGE}")
            host.require("cp -r /opt/sources/tests/packages/stacks/* . && ./images.sh")
        write(started[0], "issuer.yaml", LOCAL_ISSUER)
        started[0].require("mesh service revoke '*=h2' && mesh apply -f issuer.yaml")
        yield started


@pytest.fixture
def host(hosts):
    yield hosts[0]
    for one in hosts:
        projects = "docker compose ls --all --quiet | grep -vx names"
        one.run(f"{projects} | xargs -I % env COMPOSE_PROJECT_NAME=% {DOWN}")
        one.run("for name in shop blog; do (cd $name && mesh compose remove; rm *.override.yaml); done")


@pytest.fixture(scope="module")
def names(hosts):
    host = hosts[0]
    host.require("mkdir -p names")
    write(host, "names/compose.yaml", NAMES)
    host.require(f"cd names && mesh compose add -override && {UP}")
    yield host
    host.require(f"cd names && {DOWN}")


def address_of(host, container, network, field="IPAddress"):
    return host.require(f"docker inspect -f '{{{{.NetworkSettings.Networks.names_{network}.{field}}}}}' {container}")


def inside(container):
    return f"nsenter --net --target $(docker inspect -f '{{{{.State.Pid}}}}' {container})"


def test_each_name_leads_where_it_did(names):
    for name in ("api", "linked", "api.internal", "api.names_default", "names-api-1"):
        assert names.require(f"{GET} {name}") == "api"
    assert names.require(f"{GET} http://[{address_of(names, 'names-api-1', 'second', 'GlobalIPv6Address')}]") == "api"
    for replica in ("names-copy-1", "names-copy-2"):
        assert set(names.require(f"{GET} {f'{replica} ' * 6}").split()) == {
            names.require(f"docker exec {replica} hostname")
        }
    names.require("docker exec names-app-1 ping -c 1 api")


def test_a_port_refuses_until_it_listens_and_never_afterwards(names):
    for port, network in enumerate(("default", "second"), start=7000):
        address = address_of(names, "names-api-1", network)
        assert "refused" in names.run(f"docker exec names-app-1 nc {address} {port} -e true")[1]
        assert names.require(f"docker exec names-api-1 httpd -p {address}:{port} && {GET} {address}:{port}") == "api"
    names.eventually("journalctl -u mesh", "from names-app to names-api was refused")


def test_only_neighbours_in_the_mesh_may_call(names):
    assert "refused" in names.run("docker run --rm --network names_default busybox wget -qO- api")[1]
    assert names.run(f"curl -sS -m 20 {address_of(names, 'names-api-1', 'default')}")[0] == 7
    assert "403" in names.run(f"{GET} private")[1]
    assert names.run("mesh intention check names-apart names-api")[0] == 1
    names.require("mesh intention check names-app names-api")
    names.require("mesh intention list | grep 'names-app .*shared network.* names-api'")


@pytest.mark.parametrize("callee", ["opened", "copy"], ids=["undeclared-port", "declared-port"])
def test_one_denied_call_is_reported_with_its_fix_after_the_caller_has_exited(names, callee):
    pair = f"names-api names-{callee}"
    fix = f"mesh intention create -replace {pair}"
    names.require(f"mesh intention create -deny {pair}")
    assert "403" in names.run(f"cd names && docker compose run --rm api wget -qO- {callee}")[1]
    for command in ("journalctl -u mesh", CHECK, f"mesh explain -from names-api -to names-{callee} || true"):
        names.eventually(command, fix)
    names.require(f"{fix} && docker exec names-api-1 wget -qO- {callee} && mesh intention delete {pair}")
    assert pair not in names.require(CHECK)
    names.eventually(f"mesh traffic names-{callee} -edges -window 600 | grep names-api", "50.0% denied")


def test_explain_follows_a_call_to_a_neighbour_at_any_port(names):
    for callee, flags in (("app", ""), ("app", "-port 81"), ("api", ""), ("api", "-port 81")):
        output = names.require(f"mesh explain -from names-copy -to names-{callee} {flags}")
        assert f"{address_of(names, f'names-{callee}-1', 'default')} in their shared network" in output
        assert " healthy" in output
        assert "Allowed: their shared network allows it" in output
    assert "the label mesh.neighbours" in names.run("mesh explain -from names-app -to names-private")[1]


def test_a_running_project_is_told_only_to_apply_the_override(host):
    host.require("cd blog && docker compose up -d && mesh compose add")
    assert "mesh compose add" not in host.eventually(CHECK, "it joins at the next `docker compose up -d`")


def test_a_deny_stops_tcp_and_udp_also_for_a_caller_without_its_rules(names):
    write(names, "/srv/udp.py", UDP)
    address = address_of(names, "names-api-1", "default")
    echo = f"{inside('names-app-1')} python3 /srv/udp.py {address} 7100"
    names.require(f"systemd-run -u echo {inside('names-api-1')} python3 /srv/udp.py serve 7100")
    names.eventually(echo)
    names.require("mesh intention create -deny names-app names-api")
    assert "403" in names.run(f"{GET} api")[1]
    names.eventually(f"! {echo}")
    names.require(f"{inside('names-app-1')} nft delete table inet mesh-container")
    assert names.run(f"{inside('names-app-1')} curl -fsS -m 2 {address}")[0]
    names.require("mesh intention delete names-app names-api; systemctl stop echo")
    names.eventually(f"{GET} api", "api")


@pytest.mark.parametrize(
    ("callee", "network", "port", "callers"),
    [
        ("opened", "default", 7200, ["app-1"]),
        ("opened", "default", 7201, ["app-1"]),
        ("api", "default", 15001, ["copy-1", "copy-2", "app-1"]),
        ("api", "second", 7202, ["app-1"]),
    ],
    ids=["open", "published", "replicas", "second-network"],
)
def test_an_application_sees_the_address_of_each_neighbour(names, callee, network, port, callers):
    callee = f"names-{callee}-1"
    names.require(f"docker exec {callee} sh -c 'httpd -f -v -p {port} >/dev/null 2>log &'")
    for caller in callers:
        names.eventually(f"docker exec names-{caller} wget -qO- {address_of(names, callee, network)}:{port}")
        assert address_of(names, f"names-{caller}", network) in names.require(f"docker exec {callee} tail -n 1 log")


def test_explicit_files_get_an_override_of_their_own(names):
    output = names.require("cd names && mesh compose add -override -p other -f compose.yaml")
    assert output.endswith("docker compose -p other -f compose.yaml -f compose.mesh.yaml up -d")
    names.require("cd names && mesh compose remove -f compose.yaml && ! ls *.mesh.yaml && ls *.override.yaml")


def test_a_project_is_followed_to_a_folder_that_its_deployment_deletes(host):
    idle = "{image: busybox, command: sleep 1d, runtime: mesh}"
    for folder, more in (("first", ""), ("second", f", job: {idle}")):
        host.require(f"mkdir -p {folder}/deploy")
        write(host, f"{folder}/deploy/live.yaml", f"name: moving\nservices: {{web: {idle}{more}}}")
    host.require("cd first && mesh compose add -f deploy/live.yaml")
    host.require("docker compose -f second/deploy/live.yaml create && rm -r first second")
    host.require("docker start moving-web-1 moving-job-1")
    record = "jq -c '[.folder, (.declared | keys)]' /var/lib/mesh-workloads/projects/moving.json"
    host.eventually(record, '["/root/second",["job","web"]]')
    host.eventually(f"({CHECK}) | (! grep 'project moving')")
    host.require("mesh compose remove -p moving")


def test_a_route_applies_to_neighbours(names):
    write(
        names,
        "redirect.json",
        '{"Kind": "service-resolver", "Name": "names-copy", "Redirect": {"Service": "names-api"}}',
    )
    names.require("mesh config write redirect.json")
    page = names.run(f"{GET} copy")[1]
    names.require("mesh config delete -kind service-resolver -name names-copy")
    assert page == "api"


def test_neighbours_follow_networks_and_outlast_restarts(names):
    names.require("docker network connect names_third names-app-1")
    names.eventually(f"{GET} apart", "apart")
    names.require("docker network disconnect names_third names-app-1")
    names.eventually("! mesh intention check names-app names-apart")
    for event in (
        "docker restart names-api-1",
        "systemctl stop mesh; systemctl restart mesh-workloads",
        "systemctl start mesh",
    ):
        assert names.require(f"{event} >/dev/null; {GET} api") == "api"


def test_check_reports_a_container_that_was_created_without_the_override(names):
    names.require("cd names && docker compose -f compose.yaml up -d apart")
    names.eventually(CHECK, "it joined only after its start")
    names.require(f"cd names && {UP}")


@pytest.mark.parametrize("project", PAGES)
def test_each_cold_start_works_without_a_retry(host, project):
    def start(flags):
        began = time.monotonic()
        host.require(
            f"cd {project} && docker compose {flags} up -d && "
            f"docker compose {flags} up --wait --no-deps --no-recreate proxy"
        )
        assert host.require(PAGES[project][0]) == PAGES[project][1]
        seconds = time.monotonic() - began
        host.require(f"cd {project} && {DOWN}")
        return seconds

    host.require(f"cd {project} && mesh compose add")
    late, meshed = zip(*((start("-f compose.yaml"), start("")) for _ in range(STARTS)), strict=True)
    for label, times in (("without the runtime", late), ("with the runtime", meshed)):
        print(f"{label}: {statistics.median(times):.1f} s, and at most {max(times):.1f} s")


def test_a_project_works_without_dockers_userland_proxy(host, hosts):
    hosts[1].require("cd blog && mesh compose add -p direct && docker compose -p direct up -d && ! pgrep docker-proxy")
    hosts[1].eventually(*PAGES["blog"])


def test_no_call_crosses_between_two_copies(host):
    host.require("cd shop && mesh compose add && docker compose up -d && PORT=8081 docker compose -p twin up -d")
    for port, page in ((8080, "shop shop"), (8081, "twin twin")):
        host.eventually(f"curl -sS 127.0.0.1:{port}")
        assert host.require(f"curl -sS '127.0.0.1:{port}/?[1-40]'") == page * 40
    assert host.run("mesh intention check twin-web shop-db")[0] == 1


def test_three_labels_and_one_grant_move_the_database_and_publish_the_stack(host, hosts):
    other = hosts[1]
    host.require("cd shop && mesh compose add && mesh service grant shop-db=h2")
    other.require("mkdir -p data")
    database = "name: shop\nservices: {db: {image: postgres, runtime: mesh, labels: {mesh.allow: '%s'}}}"
    write(other, "data/compose.yaml", database % "shop-web,shop-worker,shop-migrate")
    other.require(f"cd data && mesh compose add && {UP}")
    other.eventually("docker logs shop-db-1", "ready to accept")
    override = """services:
  db: {profiles: [moved]}
  migrate: {depends_on: !reset {}}
  web: {labels: {mesh.upstreams: "db=shop-db,pg.internal=shop-db"}}
  proxy: {labels: {mesh.expose: shop.example}}"""
    write(host, "shop/compose.override.yaml", override)
    host.require("cd shop && mesh compose add && docker compose up -d")
    host.eventually("curl -sSI -H 'Host: shop.example' 127.0.0.1", "https://shop.example")
    host.require(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout shop.key -out shop.crt "
        "-subj /CN=shop.example -addext subjectAltName=DNS:shop.example && "
        "mesh create secret tls expose.shop.example -cert shop.crt -key shop.key"
    )
    host.eventually("curl -sS --cacert shop.crt --connect-to ::127.0.0.1: https://shop.example", "shop shop")
    host.require("docker exec shop-web-1 psql -h pg.internal -U postgres -l")

    host.require(
        "docker run -d --rm --name rival --runtime mesh -l mesh.service=rival "
        "-l mesh.expose=shop.example busybox sleep 1d"
    )
    host.eventually(CHECK, "shop.example leads to shop-proxy")
    host.require("docker kill rival")
    other.require(f"cd data && {DOWN}")
    host.eventually("! docker exec shop-web-1 busybox nc db 5432 -e true", "refused")
    write(other, "data/compose.yaml", database % "shop-web")
    other.require(f"cd data && {UP}")
    host.eventually("! mesh intention check shop-worker shop-db")
    host.eventually("journalctl -u mesh", "from shop-web to shop-db was refused")

    host.require("cd shop && mesh compose remove && docker compose up -d --no-deps proxy")
    assert host.require("cat shop/compose.override.yaml") == override
    host.eventually("! mesh intention check edge shop-proxy")
    other.require("cd data && mesh compose remove && mesh intention check shop-web shop-db && docker compose up -d")
    host.eventually("! mesh intention check shop-web shop-db")
    other.eventually("! ls /var/lib/mesh-workloads/projects/removed/*")
