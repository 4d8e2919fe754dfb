"""The names and the callers of Compose projects, on a client with real Docker."""

import re

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import IMAGE, workload_hosts, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(2, of=3)]

IDLE = "image: busybox, stop_signal: SIGKILL, command: [httpd, -f], expose: [80]"
ADD, UP = "mesh compose add", "docker compose up -d"


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("h1", "h2", root=COMPOSE_ROOT) as started:
        for host in started:
            host.require(f"systemctl restart docker && {IMAGE}")
        yield started


def create(host, project, service, settings=""):
    host.require(f"mkdir -p {project}")
    write(host, f"{project}/compose.yaml", f"services: {{{service}: {{{IDLE}, {settings}}}}}")


def test_no_host_deletes_or_revives_the_callers_of_another(hosts):
    server, client = hosts
    create(server, "blog", "db", "labels: {mesh.allow: 'web,jobs'}")
    create(client, "blog", "db")
    server.require(f"cd blog && {ADD} && {UP}")
    assert "share the calls to blog-db with h1" in client.require(f"cd blog && {ADD} 2>&1 && {UP}")
    assert "set by mesh.allow on h1" in server.require("mesh intention delete jobs blog-db 2>&1")
    server.require("cd blog && docker compose restart")
    server.eventually("mesh check || true", "mesh.allow lists jobs")
    assert re.findall(r"(\w+) +allow +blog-db +9 +(.*)", server.require("mesh intention list")) == [
        ("web", "mesh.allow on h1")
    ]
    server.require("mesh intention create -replace jobs blog-db")
    assert "an operator; mesh.allow on h1" in server.require("mesh intention get jobs blog-db")


def test_a_stopped_project_keeps_its_name_until_a_transfer_even_without_a_server(hosts):
    server, client = hosts
    create(client, "shop", "admin_db")
    create(client, "shop-admin", "db", "runtime: mesh")
    client.require(f"cd shop && {ADD} && {UP} && docker compose down")
    for command in (ADD, UP):
        output = client.require(f"cd shop-admin && ! {command} 2>&1")
        assert "belongs to the project shop on h2" in output
    server.require("systemctl stop mesh")
    try:
        assert "belongs to the project shop on h2" in client.require(f"cd shop-admin && ! {UP} 2>&1")
        client.require(f"cd shop && {UP} && docker exec shop-admin_db-1 true && docker compose down")
    finally:
        server.require("systemctl start mesh")
    server.eventually(re.search(r"mesh service grant \S+ -project [\w-]+", output)[0])
    client.eventually(f"cd shop-admin && {UP} && docker compose down")
    assert "belongs to the project shop-admin" in client.require(f"cd shop && ! {UP} 2>&1")
