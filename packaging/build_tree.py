"""Builds the tree that the packages and the image contain: Mesh, its dependencies and a Python, in one movable folder.

Run it through `.ci/install tree`. It needs the toolchain's Python, compiler, pip and patchelf, and uv and
micromamba on the PATH. The tree needs only glibc 2.28 and libstdc++ from its host.

MESH_OPTIMIZE=0 skips profile-guided optimization, which takes most of the time.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import sbom
from hatch_version import version

ROOT = Path(__file__).parents[1]
LOCK = ROOT / "packaging/constraints.txt"
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
RUNTIME = (PYTHON.replace("python", "python="), "openssl>=3.5")  # each build takes the newest security fixes
EXTRAS = "acme,aws,notify"
AWS_SERVICES = ("ec2", "ecs", "route53", "sts", "sso", "sso-oidc", "signin")  # the unused ones take 20 MB
# OpenSSL reads PREFIX/ssl/openssl.cnf wherever the tree is, so only root may create that, and no upgrade replaces it.
# Unlike OPENSSL_CONF, this does not reach the programs that the agent starts.
PREFIX = "/etc/mesh"
# Parts of the standard library for development, terminals and desktops. GNU Readline is under the GPL.
UNUSED_STANDARD = """__pycache__ site-packages config-* ensurepip idlelib pydoc_data test tkinter turtle* venv curses
_curses* _tkinter* readline* _test* _xx* xx* _ctypes_test* _remote_debugging*"""
# Top-level modules that neither Mesh nor its libraries import: tools, protocols, and the fallbacks of C modules.
UNUSED_MODULES = """unittest doctest.py pdb.py bdb.py pydoc.py pickletools.py optparse.py tabnanny.py pyclbr.py trace.py
modulefinder.py xmlrpc wsgiref dbm shelve.py mailbox.py imaplib.py poplib.py wave.py _pydecimal.py _pyio.py
_pydatetime.py _pyrepl profiling cProfile.py profile.py pstats.py"""
# Tests, examples and translations, and what Rich needs for source code and Markdown.
UNUSED_INSTALLED = """bin .lock mesh-*/direct_url.json **/*.pyi trio/_tests trio/_core/_tests acme/_internal/tests
botocore/data/*/*/examples-1.json pygments pygments-* markdown_it* mdurl* apprise/i18n"""


def run(*command: str | Path, **variables: str) -> str:
    environment = {**os.environ, **variables}
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def binutil(name: str) -> Path:
    return next(Path(sys.prefix, "bin").glob(f"*-linux-gnu-{name}"))


def conda_install(prefix: Path, *arguments: str) -> list[dict]:
    """Install packages of conda-forge in a new folder, and return their records."""
    options = ["--yes", "--quiet", "--channel=conda-forge", "--override-channels", "--no-pyc"]
    run("micromamba", "create", *options, "--prefix", prefix, *arguments)
    return sbom.conda_records(prefix)


def pip_install(site: Path, *arguments: str) -> None:
    run(
        *("uv", "pip", "install", "--quiet", "--system-certs", "--link-mode=copy", "--only-binary=:all:"),
        *("--python", sys.executable, f"--python-platform={platform.machine()}-manylinux_2_28"),
        *("--constraint", LOCK, "--target", site, *arguments),
    )


def add_python(tree: Path, conda: Path) -> list[dict]:
    """Copy conda-forge's interpreter and the libraries that it loads. Return the records of their packages."""
    records = conda_install(conda, "--relocate-prefix", PREFIX, *RUNTIME)
    shutil.copytree(
        conda / "lib" / PYTHON, tree / "lib" / PYTHON, ignore=shutil.ignore_patterns(*UNUSED_STANDARD.split())
    )
    remove([tree / "lib" / PYTHON / name for name in UNUSED_MODULES.split()])
    (tree / "bin").mkdir()
    binaries = [shutil.copy(conda / "bin" / PYTHON, tree / "bin/python3"), *tree.rglob("*.so")]
    for binary in binaries:  # the list grows
        for name in re.findall(r"\(NEEDED\).*\[(.+)\]", run(binutil("readelf"), "--dynamic", binary, LC_ALL="C")):
            if (conda / "lib" / name).exists() and not (tree / "lib" / name).exists():
                binaries.append(shutil.copy(conda / "lib" / name, tree / "lib"))
    run(binutil("strip"), "--strip-unneeded", *binaries)
    return [record for record in records if any((tree / file).exists() for file in record["files"])]


def remove_unused(site: Path) -> None:
    unused = [path for pattern in UNUSED_INSTALLED.split() for path in site.glob(pattern)]
    for service in site.glob("botocore/data/*/"):
        unused += sorted(service.iterdir())[:-1] if service.name in AWS_SERVICES else [service]  # or old API versions
    remove(unused)


def remove(paths: list[Path]) -> None:
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)


def prepare_training(packages: Path) -> str:
    """Install the training's dependencies and return their folder, or "" for a build without training."""
    optimize = os.environ.get("MESH_OPTIMIZE") or "1"
    if optimize not in ("0", "1"):
        sys.exit(f"MESH_OPTIMIZE={optimize} is invalid; set it to 1 or 0, or leave it unset")
    if optimize == "0" or os.environ.get("MESH_COMPILE", "1") != "1":
        return ""
    print("Building with profile-guided optimization, which is slow. MESH_OPTIMIZE=0 skips it.", file=sys.stderr)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pip_install(packages, *project["dependencies"], "grpcio", "h2")
    return str(packages)


def add_mesh(tree: Path, work: Path) -> None:
    """Build Mesh's wheel, and install it with the locked dependencies."""
    run(
        *(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", work, ROOT),
        MESH_COMPILE=os.environ.get("MESH_COMPILE", "1"),
        MESH_TRAINING_PACKAGES=prepare_training(work / "training"),
        PIP_BUILD_CONSTRAINT=str(LOCK),
        PYTHONHASHSEED="0",  # the same sources give the same C code, for MESH_COMPILE_CACHE
    )
    site = tree / "lib" / PYTHON / "site-packages"
    pip_install(site, f"{next(work.glob('*.whl'))}[{EXTRAS}]")
    remove_unused(site)
    # Stripping can damage a library that auditwheel has patched. These have no patches, and most of the symbols.
    unstripped = ("yaml/*.so", "msgpack/*.so", "httptools/*/*.so", "msgspec/*.so", "cryptography/**/*.so", "*.so")
    unstripped += ("re2/*.so", "bcrypt/*.so", "google/_upb/*.so", "charset_normalizer/*.so", "librt/*.so")
    run(binutil("strip"), "--strip-unneeded", *(path for pattern in unstripped for path in site.glob(pattern)))
    shutil.copy(ROOT / "packaging/files/sitecustomize.py", site)
    shutil.copy(ROOT / "packaging/files/mesh", tree / "bin")
    for name, source in (("mesh-cni", "kubernetes/cni/plugin.c"), ("mesh-runtime", "root/runtime.c")):
        flags = ("-std=gnu23", "-Os", "-static", "-s", "-Wl,--gc-sections")
        run("gcc", *flags, "-o", tree / "bin" / name, ROOT / "agent" / source)
    openssl = (f"-I{work}/conda/include", f"-L{tree}/lib", "-l:libssl.so.3", "-l:libcrypto.so.3")
    guard = tree / "bin/mesh-guard"
    run("gcc", "-std=gnu23", "-Os", "-s", "-o", guard, ROOT / "agent/kubernetes/cni/guard.c", *openssl)
    run("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", guard)


def remove_build_folders(tree: Path) -> None:
    """Keep only the relative folders in each RPATH. Whoever can create another one on a host could inject a library."""
    for library in tree.rglob("*.so*"):
        folders = run("patchelf", "--print-rpath", library).strip().split(":")
        relative = [folder for folder in folders if folder.startswith("$ORIGIN")]
        if folders not in (relative, [""]):
            change = ("--force-rpath", "--set-rpath", ":".join(relative)) if relative else ("--remove-rpath",)
            run("patchelf", *change, library)


def add_shared_files(tree: Path) -> None:
    """Add the units, the shell completion, Mesh's license and its version."""
    share = tree / "share"
    shutil.copytree(ROOT / "packaging/systemd", share / "systemd")
    for path in (ROOT / "LICENSE", *ROOT.glob("packaging/files/completion.*")):
        shutil.copy(path, share)
    (tree / "VERSION").write_text(f"{version()}\n")


def add_inventory(tree: Path, work: Path, runtime: list[dict]) -> None:
    """Add the bill of materials, and the licenses of its components."""
    inventory = sbom.Inventory(tree)
    for record in runtime:
        inventory.add_conda(record)
    inventory.add_toolchain(Path(sys.prefix))
    inventory.add_wheels(tree / "lib" / PYTHON / "site-packages")
    pip_install(work / "compiler", "--no-deps", sbom.COMPILER)
    inventory.add_wheels(work / "compiler")
    for record in conda_install(work / "in-wheels", "--no-deps", *sbom.IN_WHEELS):
        inventory.add_conda(record, inside=sbom.IN_WHEELS[record["name"]])
    inventory.add_envoy_api()
    inventory.write(version())


def main() -> None:
    out = Path(sys.argv[1]).absolute()
    out.parent.mkdir(parents=True, exist_ok=True)
    os.environ["MESH_VERSION"] = version()  # even if there is a commit during the build
    with tempfile.TemporaryDirectory(prefix="build-", dir=out.parent) as folder:
        work, tree = Path(folder), Path(folder, "tree")
        records = add_python(tree, work / "conda")
        add_mesh(tree, work)
        remove_build_folders(tree)
        add_shared_files(tree)
        add_inventory(tree, work, records)
        run(tree / "bin/python3", "-IBc", "from agent.system.worker_code import store_digest; store_digest()")
        # Column numbers for tracebacks would add 4 MB to each download.
        run(tree / "bin/python3", "-I", "-X", "no_debug_ranges", ROOT / "packaging/bytecode.py", tree / "lib")
        run("chmod", "-R", "u+w,go-w,a+rX,a-s", tree)
        shutil.rmtree(out, ignore_errors=True)
        tree.rename(out)


if __name__ == "__main__":
    main()
