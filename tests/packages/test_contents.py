"""The files of the packages: where their binaries look for libraries, the bill of materials, and the licenses."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.tools import envoy_descriptors

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def root(packages, tmp_path_factory):
    """The unpacked deb."""
    folder = tmp_path_factory.mktemp("root")
    subprocess.run(["dpkg-deb", "--extract", *packages.glob("*.deb"), folder], check=True)
    return folder


@pytest.fixture(scope="module")
def binaries(root):
    """The dynamic section of each ELF file, by its path in the tree."""
    tree, readelf = root / "usr/lib/mesh/package", next(ROOT.glob(".tools/toolchain/bin/*-readelf"))
    files = [path for path in tree.rglob("*") if path.is_file() and path.read_bytes().startswith(b"\x7fELF")]
    output = subprocess.check_output([readelf, "--dynamic", *files], text=True, env={"LC_ALL": "C"})
    return dict(part.split("\n", 1) for part in output.split(f"File: {tree}/")[1:])


@pytest.fixture(scope="module")
def components(packages):
    (sbom,) = packages.glob("*.cdx.json")
    return {one["name"]: one for one in json.loads(sbom.read_text())["components"]}


def test_binaries_look_for_libraries_only_in_the_tree_and_the_system(binaries):
    paths = {name: re.findall(r"\(R(?:UN)?PATH\).*\[(.*)\]", section) for name, section in binaries.items()}
    assert paths["bin/python3"] == ["$ORIGIN/../lib"]
    folders = {(name, folder) for name, found in paths.items() for path in found for folder in path.split(":")}
    assert {(name, folder) for name, folder in folders if not folder.startswith("$ORIGIN")} == set()


def test_the_libraries_work_without_the_parts_that_the_build_removes(root):
    script = """
import acme.client, agent.app, agent.dataplane.worker, bcrypt, datetime, decimal, dns.update, httpx, jeepney, jwt, re2
import opentelemetry.proto.trace.v1.trace_pb2, rich.console, rich.live, rich.table
from botocore.session import Session

for name in ("ec2", "route53", "sts"):
    client = Session().create_client(name, "us-east-1", aws_access_key_id="id", aws_secret_access_key="key")
    print(client.meta.service_model.api_version)
"""
    versions = subprocess.check_output([root / "usr/lib/mesh/package/bin/python3", "-c", script], text=True)
    assert versions.split() == ["2016-11-15", "2013-04-01", "2011-06-15"]


def test_the_sbom_has_the_runtime_and_the_locked_libraries(components):
    urls = [one["purl"] for one in components.values()]
    assert {"pkg:conda/python", "pkg:conda/openssl", "pkg:pypi/acme"} <= {url.partition("@")[0] for url in urls}
    pins = f"{(ROOT / 'packaging/constraints.txt').read_text()}\n{envoy_descriptors.PACKAGE}"
    locked = set(re.findall(r"^(\S+)==(\S+)", pins, re.M))
    libraries = [url.removeprefix("pkg:pypi/").split("@") for url in urls if "pypi" in url]
    assert {(name.replace(".", "-"), version) for name, version in libraries} <= locked  # a purl keeps dots


def test_the_sbom_has_the_code_that_is_linked_statically(components):
    assert {"glibc", "libgcc", "mypy", "xds-protos"} <= components.keys()
    parts = {(name, part["name"]) for name, one in components.items() for part in one.get("components", ())}
    assert parts >= {
        *(("cryptography", "openssl"), ("cryptography", "pyo3"), ("bcrypt", "blowfish"), ("cffi", "libffi")),
        *(("google-re2", "libabseil"), ("PyYAML", "yaml"), ("httptools", "llhttp"), ("librt", "base64")),
    }


def test_every_binary_of_a_wheel_has_been_checked_for_further_libraries(binaries):
    """If this fails, add the libraries that the new binary links statically to packaging/sbom.py."""
    found = {match[1] for name in binaries if (match := re.search(r"site-packages/(?!.*__mypyc)(\w+)", name))}
    with_libraries = {"_cffi_backend", "bcrypt", "cryptography", "httptools", "librt", "re2", "yaml"}
    assert found - with_libraries == {"agent", "charset_normalizer", "google", "mesh", "msgpack", "msgspec"}


def test_every_component_has_its_license(root, components):
    licenses = root / "usr/share/doc/mesh/licenses"
    assert [name for name, one in components.items() if not one.get("licenses")] == []
    assert components.keys() - {path.name for path in licenses.iterdir()} == {"libsqlite"}  # in the public domain
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in (licenses / "glibc/COPYING.LIB").read_text()
    source = (licenses / "glibc/NOTICE").read_text().split()[-1]
    assert list((root / "usr/lib/mesh/package").glob(source))
