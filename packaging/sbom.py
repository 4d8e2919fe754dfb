"""Lists the third-party code in a tree of build_tree.py: a CycloneDX bill of materials, and a folder of licenses."""

import json
import re
import shutil
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import PathDistribution
from pathlib import Path

COMPILER = "mypy"  # the compiled modules contain its runtime library
ENVOY_API = ("pypi", "xds-protos", "1.85.0", "Apache-2.0")  # the source of envoy.descriptors.gz
# Wheels link these libraries statically, and state no version. Their licenses come from conda-forge's packages.
IN_WHEELS = {"libabseil": "google-re2", "pybind11": "google-re2", "yaml": "PyYAML", "libffi": "cffi"}
# These are linked too, and the wheels have their licenses.
VENDORED = {
    "llhttp": ("httptools", "MIT"),
    "http-parser": ("httptools", "MIT"),
    "base64": ("librt", "BSD-2-Clause"),
}
ONLY_IN_FILE = {"requests-unixsocket": "Apache-2.0"}  # these wheels have a license file, but name no license
PUBLIC_DOMAIN = "blessing"  # SQLite, whose package has no license file
GLIBC_NOTICE = """bin/mesh-cni and bin/mesh-runtime are linked statically with the GNU C Library {version},
under the terms of COPYING.LIB.
The library is that of conda-forge's package {fn}, whose recipe names its sources.
To link a program with another version, run `gcc -static` on its only source file, which is in this package:
lib/python3.*/site-packages/agent/kubernetes/cni/plugin.c
lib/python3.*/site-packages/agent/root/runtime.c
"""


def conda_records(prefix: Path) -> list[dict]:
    return [json.loads(path.read_text()) for path in sorted(prefix.glob("conda-meta/*.json"))]


def component(registry: str, name: str, version: str, license_name: str) -> dict:
    """Return a component. It has no `version` or no `licenses` if those are unknown."""
    found = {"type": "library", "name": name, "purl": f"pkg:{registry}/{name.lower().replace('_', '-')}"}
    if version:
        found |= {"version": version, "purl": f"{found['purl']}@{version.replace('+', '%2B')}"}
    return found | ({"licenses": [{"license": {"name": license_name}}]} if license_name else {})


class Inventory:
    """The components of a tree. Adding one copies its license files to `share/licenses`."""

    def __init__(self, tree: Path) -> None:
        self._share = tree / "share"
        self._components: dict[str, dict] = {}

    def _add(self, one: dict, source: Path, files: Iterable[Path], inside: str = "") -> None:
        """Add a component, or a part of the component `inside`. Exit if it has no license file below `source`."""
        folder = self._share / "licenses" / one["name"]
        for path in filter(Path.is_file, files):
            target = folder / path.relative_to(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
        if "licenses" not in one or not (folder.exists() or one["licenses"][0]["license"]["name"] == PUBLIC_DOMAIN):
            sys.exit(f"{one['name']} states no license, or has no license file in {source}")
        if inside:
            self._add_parts(inside, [one])
        else:
            self._components[one["name"]] = one

    def _add_parts(self, name: str, parts: list[dict]) -> None:
        if parts:
            self._components[name].setdefault("components", []).extend(parts)

    def add_conda(self, record: dict, inside: str = "") -> None:
        folder = "share/licenses" if record["name"] == "libgcc" else "info/licenses"
        source = Path(record["extracted_package_dir"], folder)
        registry, version = ("generic", "") if inside else ("conda", record["version"])
        self._add(component(registry, record["name"], version, record["license"]), source, source.rglob("*"), inside)

    def add_wheels(self, site: Path) -> None:
        """Add the Python packages in a folder, with the libraries that they contain."""
        for info in sorted(site.glob("*.dist-info")):
            wheel = PathDistribution(info)
            if wheel.name == "mesh":
                continue
            source = info / "licenses" if (info / "licenses").exists() else info
            files = (path for path in source.rglob("*") if source != info or re.match("LICEN|COPY|NOTICE", path.name))
            self._add(component("pypi", wheel.name, wheel.version, _license_of(wheel)), source, files)
            vendored = (component("generic", name, "", of[1]) for name, of in VENDORED.items() if of[0] == wheel.name)
            self._add_parts(wheel.name, [*vendored, *(list(_declared_parts(info)) or _crates(wheel))])

    def add_toolchain(self, prefix: Path) -> None:
        """Add the libraries that the compiler links statically."""
        records = {record["name"].partition("_linux")[0]: record for record in conda_records(prefix)}
        glibc, gcc = records["sysroot"], records["gcc_impl"]
        source = next(prefix.glob("*/sysroot/usr/share/licenses/glibc"))
        self._add(component("generic", "glibc", glibc["version"], "LGPL-2.1-or-later"), source, source.iterdir())
        (self._share / "licenses/glibc/NOTICE").write_text(GLIBC_NOTICE.format_map(glibc))
        source = prefix / "share/licenses/gcc"
        self._add(component("generic", "libgcc", gcc["version"], gcc["license"]), source, source.iterdir())

    def add_envoy_api(self) -> None:
        """Add Envoy's API, whose package has no license file. Its license is the same as Mesh's."""
        self._add(component(*ENVOY_API), self._share, [self._share / "LICENSE"])

    def write(self, version: str) -> None:
        mesh = {**component("generic", "mesh", version, "Apache-2.0"), "type": "application"}
        sbom = {"bomFormat": "CycloneDX", "specVersion": "1.6", "metadata": {"component": mesh}}
        text = json.dumps(sbom | {"components": list(self._components.values())}, indent=2)
        (self._share / "sbom.cdx.json").write_text(text)


def _license_of(wheel: PathDistribution) -> str:
    stated = wheel.metadata.get("License-Expression") or wheel.metadata.get("License")
    stated = stated or ONLY_IN_FILE.get(wheel.name, "")
    classifiers = [one for one in wheel.metadata.get_all("Classifier", ()) if one.startswith("License ::")]
    return stated.partition("\n")[0] or ", ".join(one.rpartition(" :: ")[2] for one in classifiers)


def _declared_parts(info: Path) -> Iterator[dict]:
    """Yield the components in a wheel's own bills of materials (PEP 770), without its build tools."""
    for path in sorted(info.glob("sboms/*.json")):
        for part in json.loads(path.read_text()).get("components", ()):
            if part.get("scope") != "excluded":
                yield {key: part[key] for key in ("type", "name", "version", "purl", "licenses") if key in part}


def _crates(wheel: PathDistribution) -> list[dict]:
    """Return the Rust crates whose source paths occur in a wheel's binaries."""
    binaries = (file.read_binary() for file in wheel.files if file.suffix == ".so")
    found = {one for data in binaries for one in re.findall(rb"index\.crates\.io-\w+/([\w-]+?)-(\d+\.[\w.+-]+)/", data)}
    return [component("cargo", name.decode(), version.decode(), "") for name, version in sorted(found)]
