"""The contents of the packages, and their installation and removal on one host."""

import re

import pytest

from tests.packages.machines import machines

SIZE_BYTES_MAX = 60e6
PYTHON = "/usr/lib/mesh/current/bin/python3"
APT = "DEBIAN_FRONTEND=noninteractive apt-get --yes --quiet"
# The commands that install a file and remove the package. Debian's rpm does not know the host's other packages.
MANAGERS = {
    "deb": (f"{APT} install --allow-downgrades --reinstall", f"{APT} purge mesh"),
    "rpm": ("rpm --upgrade --nodeps --oldpackage --replacepkgs", "rpm --erase mesh"),
}
WORKERS = "pgrep --full '[a]gent.dataplane.worker'"
OPENSSL_CONFIGURATION = """openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = tls
[tls]
Ciphersuites = TLS_CHACHA20_POLY1305_SHA256"""


@pytest.fixture
def host(packages):
    with machines(["host"], packages) as started:
        yield started["host"]


@pytest.fixture(scope="module")
def installed(packages):
    with machines(["host"], packages) as started:
        started["host"].require(f"{APT} install /packages/*.deb")
        yield started["host"]


@pytest.mark.parametrize("kind", ["deb", "rpm", "tar.gz"])
def test_a_package_is_small(packages, kind):
    (package,) = packages.glob(f"*.{kind}")
    print(f"{package.name}: {package.stat().st_size / 1e6:.1f} MB")
    assert package.stat().st_size <= SIZE_BYTES_MAX


def test_installing_starts_nothing(installed):
    assert installed.run("systemctl is-active mesh; systemctl is-enabled mesh")[1].split() == ["inactive", "disabled"]


def test_the_data_plane_is_compiled(installed):
    assert "data plane is compiled" in installed.require("mesh version")


def test_every_module_imports_on_a_clean_host(installed):
    program = """
import importlib, pkgutil, acme.client, agent, mesh
for package in (agent, mesh):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith(".plot"):  # needs the extra `plot`
            importlib.import_module(module.name)
"""
    installed.require(f"{PYTHON} -I -c '{program}'")


def test_the_bundled_python_has_the_system_calls_that_the_sources_use(installed):
    """It is built for an old glibc, and lacks some that Debian's has. syscalls.py replaces those."""
    program = r"""
import errno, fcntl, os, pathlib, re, resource, select, signal, socket, agent
for path in pathlib.Path(*agent.__path__).rglob("*.py"):
    text = path.read_text() if path.name != "syscalls.py" else ""
    for module in re.findall("^import (errno|fcntl|os|resource|select|signal|socket)$", text, re.M):
        for name in re.findall(rf"(?<![\w.`/\"]){module}\.(\w+)", text):
            assert hasattr(globals()[module], name), f"{path}: {module}.{name}"
"""
    installed.require(f"{PYTHON} -I -c '{program}'")


def test_openssl_is_recent_and_trusts_the_hosts_cas(installed):
    program = """
import ssl
assert ssl.OPENSSL_VERSION_INFO >= (3, 5), ssl.OPENSSL_VERSION
print(len(ssl.create_default_context().get_ca_certs()))
"""
    on_host = installed.require("grep -c BEGIN /etc/ssl/certs/ca-certificates.crt")
    assert installed.require(f"{PYTHON} -I -c '{program}'") == on_host


@pytest.mark.parametrize(
    "bundle",
    [
        "pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "pki/tls/certs/ca-bundle.crt",
        "ssl/ca-bundle.pem",
        "ssl/cert.pem",
    ],
    ids=["Fedora 44", "RHEL", "SUSE", "Alpine"],
)
def test_the_cas_of_other_distributions_are_found(installed, bundle):
    count = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    layout = f"mount -t tmpfs tmpfs /etc; install -D /tmp/cas /etc/{bundle}"
    on_host = installed.require("tee /tmp/cas </etc/ssl/certs/ca-certificates.crt | grep -c BEGIN")
    assert installed.require(f"""unshare --mount sh -ec "{layout}; {PYTHON} -I -c '{count}'" """) == on_host


def test_the_configuration_of_openssl_applies_to_workers_and_survives_an_upgrade(host):
    install, _ = MANAGERS["deb"]
    host.require(f"{install} /packages/*.deb")
    host.require(f"mkdir -p /etc/mesh/ssl; echo '{OPENSSL_CONFIGURATION}' >/etc/mesh/ssl/openssl.cnf")
    host.require(f"{install} /packages/next/*.deb && mesh init && mesh service add web -port 80")
    host.eventually(f"openssl s_client -connect {host.address}:21000 2>&1 || true", "TLS_CHACHA20_POLY1305_SHA256")


def test_the_agent_outlives_a_worker_that_runs_out_of_memory(host):
    """systemd notices a real OOM kill only with cgroup v2, so this reads its policy and sends the kernel's signal."""
    install, _ = MANAGERS["deb"]
    host.require(f"{install} /packages/*.deb && mesh init && mesh service add web -port 80")
    assert host.require("systemctl show --value --property=OOMPolicy mesh") == "continue"
    agent = host.require("systemctl show --property=MainPID mesh")
    workers = host.eventually(WORKERS).split()
    host.kill_workers(*workers)
    host.eventually(f"{WORKERS} | grep -vxE '{'|'.join(workers)}'")
    assert host.require("systemctl show --property=MainPID mesh") == agent


def test_keys_stay_in_memory(installed):
    program = """
import os
from agent.system.memory_files import as_path
with as_path(b"key", None) as path:
    print(os.readlink(path))
"""
    assert installed.require(f"{PYTHON} -I -c '{program}'").startswith("/memfd:")


def test_bash_completes_commands(installed):
    assert installed.require(". /usr/share/bash-completion/completions/mesh; complete -p mesh").endswith("'mesh' mesh")
    assert installed.require("COMP_LINE='mesh memb' mesh mesh memb mesh") == "members"


def test_the_deb_runs_the_demo(installed):
    installed.require("timeout 300 mesh demo -once")


def test_the_tarball_runs_anywhere_and_ignores_another_pythons_variables(installed):
    installed.require("mkdir 'my tools'; tar -C 'my tools' -xf /packages/*.tar.gz")
    installed.require("PYTHONHOME=/none timeout 300 'my tools'/mesh-*/bin/mesh demo -once")


@pytest.mark.parametrize("kind", MANAGERS)
def test_upgrades_keep_only_the_files_in_use_and_removal_keeps_the_data(host, kind):
    install, remove = MANAGERS[kind]
    host.require(f"{install} /packages/*.{kind} && mesh init && mesh kv put kept yes && mesh service add web -port 80")
    host.eventually("pgrep -f agent.dataplane.worker")
    in_use = host.require("readlink /usr/lib/mesh/current")
    host.require(f"systemd-run --unit=late /usr/lib/mesh/{in_use}/bin/python3 -c 'import time; time.sleep(9999)'")

    for _ in range(2):
        host.require(f"{install} /packages/next/*.{kind}")
    assert "99.0.0" in host.eventually("mesh members")
    host.require(f"/usr/lib/mesh/{in_use}/bin/mesh version | grep -v 99.0.0 | grep 'Mesh v'")

    host.require(f"systemctl stop late; {install} /packages/*.{kind}")
    host.require(f"! test -e /usr/lib/mesh/{in_use}")

    host.require("systemctl enable mesh-redirect@web && systemctl start --no-block mesh-redirect@web")
    host.require(remove)
    host.require("! systemctl list-units --state=active,activating | grep mesh-redirect@web")
    host.require("! test -L /etc/systemd/system/multi-user.target.wants/mesh-redirect@web.service")
    host.eventually("! pgrep --uid mesh")
    host.require("! test -e /usr/lib/mesh && ! test -L /usr/bin/mesh")
    host.require(f"{install} /packages/*.{kind} && systemctl enable --now mesh")
    host.eventually("mesh kv get kept", "yes")


def test_a_version_that_rejects_the_configuration_is_not_started(host):
    install, _ = MANAGERS["deb"]
    host.require(f"{install} /packages/next/*.deb && mesh init")
    pid = host.require("systemctl show --property=MainPID mesh")
    host.require("""echo '{"only_in_99": true}' >/etc/mesh.d/new.json""")
    status, output = host.run(f"{install} /packages/*.deb")
    assert status
    assert re.search(r"only_in_99.*99.0.0 keeps running", output, re.DOTALL), output
    assert host.require("systemctl show --property=MainPID mesh") == pid

    host.require("rm /etc/mesh.d/new.json; dpkg --configure --pending")
    assert "99.0.0" not in host.eventually("mesh members")
