"""The steps of root's process, on the files of each release that needs one."""

import json
import os
import socket
import tarfile

import msgspec
import pytest

from agent.migrations.root import containers, projects, source_ip, units
from agent.migrations.root.host_files import HostFiles
from agent.root.compose.projects import added_projects
from agent.root.container import Record
from agent.root.source_ip_defaults import with_default_source_ip
from mesh.workloads.labels import COMPOSE_PROJECT, COMPOSE_SERVICE, Labels
from mesh.workloads.units import UnitDefinition, drop_in
from tests.support.host.needs import needs_history
from tests.tools.record_release import RELEASED, RELEASES, run_in_release

DOCKER = "var/lib/docker/containers"
MARKS = "var/lib/mesh-workloads/earlier-services"
DROP_IN_OF_0_5 = """[Service]
ExecCondition=+/bin/sh -c 'mesh-runtime call start-unit "$$0" || exit 255' %n
BindReadOnlyPaths=-/var/lib/mesh-workloads/hosts/db:/etc/hosts

[X-Mesh]
Definition={"service":"db","port":5432}
"""


@pytest.fixture
def files(tmp_path):
    (tmp_path / "var/lib/mesh-workloads").mkdir(parents=True)
    return HostFiles(tmp_path)


def write(files, name, content=""):
    (path := files.root / name).parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def running(files, service, labels=(), **fields):
    """Write a container's record with the fields of 0.5.0, and further ones."""
    hosts_file = write(files, f"{DOCKER}/{service}/hosts")
    record = {"id": service, "engine": "Docker", "name": service, "pid": os.getpid(), "started": "1", "hostname": ""}
    record |= {"labels": {"service": service, **dict(labels)}, "hosts_file": str(hosts_file)}
    record |= {"health": "", "stop_signal": "", **fields}
    return write(files, f"run/mesh-workloads/containers/{service}.json", record)


def stopped(files, name, labels, *, second=0, docker=DOCKER):
    """Write the files of a Docker container that has run in the mesh. Return that of its image's labels."""
    created = f"2026-01-01T00:00:{second:02}Z"
    write(files, f"{docker}/{name}/config.v2.json", {"Name": name, "Config": {"Labels": labels}, "Created": created})
    write(files, f"{docker}/{name}/hostconfig.json", {"Runtime": "mesh"})
    return write(files, f"{docker}/{name}/mesh-image-labels.json", {})


def of_project(service, upstreams, folder="/var/lib/blog", config_files="compose.yaml"):
    paths = {f"{COMPOSE_PROJECT}.working_dir": folder, f"{COMPOSE_PROJECT}.config_files": config_files}
    names = {COMPOSE_PROJECT: "blog", COMPOSE_SERVICE: service, "com.docker.compose.config-hash": "1"}
    return names | paths | {"mesh.upstreams": upstreams}


def extract(files, release):
    with tarfile.open(RELEASED / release / "host1.tar.xz") as archive:
        for member in archive:
            if member.isfile() and member.name.startswith("var/lib/mesh-workloads/"):
                write(files, member.name, archive.extractfile(member).read().decode())


def local_services(files, *services):
    folder = files.state / "source-ip-local"
    return [name for name in services if with_default_source_ip(Labels(service=name), folder).source_ip == "local"]


def contents(files):
    return {path: path.read_bytes() for path in files.root.rglob("*") if path.is_file()}


def test_the_services_that_0_9_has_marked_keep_their_local_callers(files):
    for name in ("marked", ".later-rolled-back", ".later-new", ".first-start"):
        write(files, f"{MARKS}/{name}")
    running(files, "rolled-back")
    running(files, "new", is_earlier_service=False)
    os.utime(stopped(files, "asleep", {"mesh.service": "asleep"}), (1, 1))
    stopped(files, "recent", {"mesh.service": "recent"})
    for _ in range(2):
        source_ip.convert_marks(files)
        assert local_services(files, "marked", "asleep", "rolled-back", "new", "recent") == ["marked", "asleep"]


def test_all_services_of_0_6_keep_their_local_callers(files):
    extract(files, "fd6d0e17")
    running(files, "web")
    write(files, "etc/docker/daemon.json", {"data-root": "/data"})
    stopped(files, "db", {"mesh.service": "db"}, docker="data/containers")
    source_ip.convert_marks(files)
    assert local_services(files, "web", "db", "blog-db", "new") == ["web", "db", "blog-db"]


def test_a_label_overrides_the_default_of_its_service(files):
    folder = write(files, "source-ip-local/db").parent
    assert with_default_source_ip(Labels(service="db", source_ip="caller"), folder).source_ip == "caller"


def test_a_stopped_container_whose_service_is_unknown_is_reported(files, caplog):
    write(files, "var/lib/containers/storage/overlay-containers/abc/userdata/mesh-image-labels.json", {})
    source_ip.convert_marks(files)
    assert "abc/userdata may see its callers' addresses" in caplog.text


def test_an_invalid_record_stops_no_step(files):
    write(files, "run/mesh-workloads/containers/a.json", {})
    write(files, "var/lib/mesh-workloads/projects/a.json", "{")
    for step in (source_ip.convert_marks, containers.convert_open_udp, projects.complete_records):
        step(files)


def test_a_container_of_0_5_keeps_the_udp_ports_that_it_has_bound(files):
    (files.root / "proc").symlink_to("/proc")
    old, new = running(files, "old"), running(files, "new", closes_udp=True)
    with socket.socket(type=socket.SOCK_DGRAM) as bound, socket.socket(type=socket.SOCK_DGRAM) as connected:
        bound.bind(("127.0.0.1", 0))
        connected.connect(bound.getsockname())
        containers.convert_open_udp(files)
        opened, closed = (msgspec.json.decode(path.read_bytes(), type=Record).labels for path in (old, new))
        assert [sock.getsockname()[1] in opened.open_udp_ports for sock in (bound, connected)] == [True, False]
    assert closed.open_udp_ports == ()


def test_a_container_whose_image_was_missing_gets_stored_labels(files):
    for name in ("one", "two"):
        write(files, f"{DOCKER}/{name}/mesh-image-missing")
    kept = write(files, f"{DOCKER}/two/mesh-image-labels.json", {"mesh.port": "80"})
    containers.convert_missing_images(files)
    assert (files.root / DOCKER / "one/mesh-image-labels.json").read_text() == "{}"
    assert "mesh.port" in kept.read_text()


def test_the_exit_of_a_container_of_0_7_counts_as_a_crash(files):
    running(files, "old")
    running(files, "new")
    signalled = write(files, f"{DOCKER}/new/mesh-unstopped", "HUP")
    containers.mark_unstopped(files)
    assert ((files.root / DOCKER / "old/mesh-unstopped").read_text(), signalled.read_text()) == ("", "HUP")


def test_the_sites_that_0_7_has_published_are_not_added_again(files):
    write(files, "var/lib/mesh-workloads/sites/shop", "shop.example")
    running(files, "blog", {"sites": ["blog.example"]})
    running(files, "starting", {"sites": ["new.example"]}, has_pending_labels=True)
    containers.list_published_sites(files)
    listed = {path.name: path.read_text() for path in (files.state / "withdrawn").iterdir()}
    assert listed == {"shop": "https://shop.example", "blog": "https://blog.example"}


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("cc2c5015") :])
def test_complete_records_stay_as_they_are(files, release):
    extract(files, release)
    before = contents(files)
    projects.complete_records(files)
    containers.list_published_sites(files)
    assert contents(files) == before


def test_a_project_of_0_6_keeps_the_target_of_an_alias_on_which_its_labels_disagree(files):
    extract(files, "fd6d0e17")
    stopped(files, "web", of_project("web", "cache=old"), second=1)
    stopped(files, "db", of_project("db", "cache=new"), second=2)
    projects.complete_records(files)
    (record,) = added_projects(files.state / "projects").values()
    assert (record.folder, record.files, record.name_flag) == ("/var/lib/blog", (), "blog")
    assert (record.claimed, record.declared.keys()) == (("blog-db", "blog-web"), {"web", "db"})
    assert record.with_containers([]).aliases() == {"cache": "old"}


@pytest.mark.parametrize("has_container", [False, True])
def test_only_a_container_reveals_the_files_of_a_project_of_0_6(files, has_container):
    paths = "/srv/a.yaml", "/srv/b.yaml", "/srv/a.mesh.yaml"
    write(files, "var/lib/mesh-workloads/projects/blog.json", {"name": "blog", "override": paths[-1]})
    if has_container:
        stopped(files, "web", of_project("web", "cache=old", "/srv", ",".join(paths)))
    projects.complete_records(files)
    (record,) = added_projects(files.state / "projects").values()
    assert (record.folder, record.files) == (("/srv", paths) if has_container else ("", ()))


@pytest.mark.parametrize("has_names", [False, True])
def test_a_unit_of_0_5_keeps_its_local_callers_and_only_a_mount_with_names(files, has_names):
    path = write(files, "etc/systemd/system/db.service.d/mesh.conf", DROP_IN_OF_0_5)
    write(files, "var/lib/mesh-workloads/hosts/db", "127.0.0.1 localhost\n" + "240.0.0.1 api # mesh\n" * has_names)
    definition = UnitDefinition(service="db", port=5432, source_ip="local")
    for _ in range(2):
        units.rewrite_drop_ins(files)
        assert path.read_text() == drop_in("db.service", definition, mounts=has_names, has_start_pre=False)


WRITE_IN_RELEASE = """
from mesh.workloads.units import UnitDefinition, drop_in
print(drop_in("db.service", UnitDefinition(service="db", port=5432, source_ip="caller-or-local")), end="")
"""


@needs_history
def test_a_unit_of_0_9_gets_an_explicit_exception_for_its_other_ports_and_no_trust_for_localhost(files):
    text = run_in_release("89038bac", WRITE_IN_RELEASE, b"").decode()
    path = write(files, "etc/systemd/system/db.service.d/mesh.conf", text)
    units.rewrite_drop_ins(files)
    assert path.read_text() == drop_in("db.service", UnitDefinition(service="db", port=5432, source_ip="caller"))
    assert '"closes_other_ports":false' in path.read_text()


def test_a_current_and_an_invalid_drop_in_are_left_alone(files):
    current = drop_in("api.service", UnitDefinition(service="api", port=80, source_ip="caller"), mounts=True)
    paths = [
        write(files, f"etc/systemd/system/{name}.service.d/mesh.conf", text)
        for name, text in (("api", current), ("broken", current[:-3]), ("foreign", "[Service]\n"))
    ]
    before = [path.stat().st_ino for path in paths]
    units.rewrite_drop_ins(files)
    assert [path.stat().st_ino for path in paths] == before


def test_a_repeated_migration_treats_no_new_container_as_an_old_one(files):
    source_ip.convert_marks(files)
    os.utime(files.root / MARKS / ".first-start", (1, 1))
    stopped(files, "stopped", {"mesh.service": "stopped"})
    path = running(files, "web")
    path.write_bytes(record := msgspec.json.encode(msgspec.json.decode(path.read_bytes(), type=Record)))
    source_ip.convert_marks(files)
    containers.convert_open_udp(files)
    assert (local_services(files, "stopped", "web"), path.read_bytes()) == ([], record)


READ_AFTER_ROLLBACK = """
import json, msgspec, sys
from agent.root.container import Record
from mesh.workloads.units import definition_in

record, text = json.load(sys.stdin)
print(msgspec.json.encode([msgspec.json.decode(record, type=Record), definition_in(text)]).decode())
"""


@needs_history
def test_the_previous_release_reads_a_record_and_a_drop_in_after_a_rollback(files):
    record = msgspec.json.decode(running(files, "web").read_bytes(), type=Record)
    ports = {"more_ports": (81,), "closes_other_ports": True, "open_ports": (22,), "port_callers": {90: ("web",)}}
    unit = UnitDefinition(service="api", port=80, source_ip="caller", **ports)
    given = json.dumps([msgspec.json.encode(record).decode(), drop_in("api.service", unit)]).encode()
    read = run_in_release(RELEASES[-1], READ_AFTER_ROLLBACK, given)
    assert msgspec.json.decode(read, type=tuple[Record, UnitDefinition]) == (record, unit)
