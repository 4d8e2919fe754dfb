"""The tutorial's project stays in the mesh under ordinary deploy scripts, and still starts after Mesh is gone."""

import re
import shutil

import pytest

from tests.manual.pages import COMPOSE_SETUP, File, all_examples
from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import INSTALL, STACK_IMAGES, WORDPRESS, printed_after, workload_hosts, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(0, of=3)]

UP, CHECK = "docker compose up -d --remove-orphans", "mesh check || true"
LINE = "    runtime: mesh\n"
SITE = "mesh service run visitor curl -fsS -m 60 http://shop-web"  # it fails without the database
WITHOUT_MESH = "curl -sm5 $(docker inspect -f '{{.NetworkSettings.Networks.shop_default.IPAddress}}' shop-web-1)"
MIGRATION = """    depends_on: {NAME: {condition: service_completed_successfully}}
  NAME:
    image: mariadb
    runtime: mesh
    command: mariadb -h db -u root -pchange-me -e 'create table wordpress.NAME (id int)'
"""


def tutorial_file(host_name):
    (example,) = (example for example in all_examples() if example.setup == COMPOSE_SETUP)
    files = {(step.host, step.name): step.text for step in example.steps if isinstance(step, File)}
    return files[host_name, "compose.yaml"].rstrip() + "\n"


def release(version, migration=""):
    text = f"{tutorial_file('host2')}    hostname: {version}\n    stop_signal: SIGINT\n"
    return text + (migration and MIGRATION.replace("NAME", migration))


def save(host, folder, text):
    host.require(f"mkdir -p {folder}")
    write(host, f"{folder}/compose.yaml", text)


def assert_serves(host, version):
    assert host.require(f"{SITE} && docker exec shop-web-1 hostname") == version
    assert host.run(WITHOUT_MESH)[0]


@pytest.fixture(scope="module")
def web_host():
    with workload_hosts("host1", "host2", root=COMPOSE_ROOT, grant="") as (server, host):
        for machine in (server, host):
            machine.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {STACK_IMAGES}")
        host.require(WORDPRESS)
        for name in ("git", "git-upload-pack"):
            shutil.copy(shutil.which("git"), host.path(f"/usr/bin/{name}"))
        save(server, "shop", tutorial_file("host1").replace("shop-web", "shop-web,shop-orders,shop-carts"))
        for name in ("shop-web", "shop-orders", "shop-carts", "visitor"):
            server.require(f"mesh service grant {name}=host2")
        server.require(f"cd shop && mesh compose add && {UP} && mesh intention create visitor shop-web")
        yield host


@pytest.fixture
def host(web_host):
    yield web_host
    print(web_host.run("journalctl -o cat -n 30 -u mesh-workloads")[1])
    web_host.run("docker compose -p shop down -t 0; mesh compose remove -p shop; rm -rf shop origin releases current")


def start(host, folder, flags=""):
    output = host.require(f"cd {folder} && mesh compose add {flags} && {UP}")
    host.eventually(SITE)
    return output


def test_git_pull_and_up_add_and_remove_a_migration_at_the_first_attempt(host):
    commit = "git -C origin add . && git -C origin -c user.name=a -c user.email=a@example.com commit -m release"
    save(host, "origin", release("first"))
    host.require(f"git init origin && {commit} && git clone origin shop")
    start(host, "shop")
    for version, migration in (("second", "orders"), ("third", "")):
        save(host, "origin", release(version, migration))
        host.require(f"{commit} && cd shop && git pull && {UP}")
        assert_serves(host, version)
    assert host.require("git -C shop status --short") == ""


def test_each_release_folder_works_at_the_first_attempt_and_the_old_ones_can_go(host):
    save(host, "releases/first", release("first").replace(LINE, ""))
    host.require("ln -s releases/first current")
    assert f"+{LINE}" in host.require("cd current && mesh compose add -dry-run")
    assert "Added `runtime: mesh` to /root/releases/first/compose.yaml" in start(host, "current")
    for version, migration, folder in (("second", "carts", "current"), ("third", "", "releases/third")):
        save(host, f"releases/{version}", release(version, migration))
        host.require(f"ln -sfT releases/{version} current && cd {folder} && {UP}")
        assert_serves(host, version)
    host.require("rm -r current releases/{first,second}")
    host.eventually("jq -c '[.folder, .own_runtime]' /var/lib/mesh-workloads/projects/shop.json", 'third",["web"]')
    host.eventually(f"({CHECK}) | (! grep -i override)")
    host.require(f"cd releases/third && mesh compose remove && {UP}")
    host.eventually(WITHOUT_MESH)


def test_a_project_keeps_its_override_and_the_advice_repairs_its_next_release(host):
    for version in ("first", "second"):
        save(host, f"releases/{version}", release(version).replace(LINE, ""))
    start(host, "releases/first", "-override")
    host.require(f"cd releases/second && {UP}")
    advice = re.search("only after its start.*?`(.*?)`", host.eventually(CHECK, "joined only after its start"))[1]
    assert_serves(host, "second")
    host.require(f"{advice} && docker compose up -d && ! grep runtime ../*/compose.yaml")
    host.eventually(SITE)


def test_a_project_leaves_on_a_full_disk(host):
    save(host, "shop", release("first"))
    start(host, "shop")
    host.require("systemctl stop mesh mesh-workloads && jq -c . /etc/docker/daemon.json >compact.json")
    host.require("cp compact.json /etc/docker/daemon.json && mkdir disk && mount -t tmpfs -o size=1m tmpfs disk")
    folders = "/etc/docker", "/var/lib/mesh-workloads", "/root/shop"
    for number, folder in enumerate(folders):
        host.require(f"cp -a {folder} disk/{number} && mount --bind disk/{number} {folder}")
    try:
        host.run("cat /dev/zero >disk/filler")
        output = host.require("mesh workloads leave -yes")
        assert host.require("find disk -name '*.tmp'") == ""
        host.require(" && ".join(printed_after(output, "To run")))
        host.eventually(WITHOUT_MESH)
    finally:
        host.require(f"umount -l {' '.join(folders)} disk && systemctl start mesh mesh-workloads")
        host.eventually("mesh workloads enable")


def test_the_file_runs_without_mesh_after_leaving_and_removal_but_not_in_an_outage(host):
    save(host, "shop", release("first"))
    start(host, "shop")
    host.require(f"systemctl stop mesh mesh-workloads && cd shop && {UP} --force-recreate")
    assert "the start is deferred" in host.require("docker logs shop-web-1")
    print(output := host.require("mesh workloads leave -yes"))
    host.require(" && ".join(printed_after(output, "To run")))
    host.eventually(WITHOUT_MESH)
    assert "set to start containers outside the mesh" in host.require(CHECK)

    returned = host.require("\n".join(printed_after(output, "To return")))
    host.eventually(CHECK, "docker restart shop-web-1")
    host.require(f"cd shop && {returned.rpartition('run: ')[2]}")
    host.eventually(SITE)
    assert_serves(host, "first")

    print(host.require(f"dpkg --remove mesh && cd shop && {UP}"))
    host.eventually(WITHOUT_MESH)
    save(host, "releases/second", release("second"))
    host.require(f"systemctl restart docker && cd releases/second && {UP}")
    host.eventually(WITHOUT_MESH)
    host.require(f"{INSTALL} && systemctl enable --now mesh && mesh workloads enable && docker restart shop-web-1")
    host.eventually(SITE)
    assert_serves(host, "second")
