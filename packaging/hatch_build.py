"""Compiles the data plane with mypyc, and the C module `mesh._native`, into the wheel, where that can be done.

The sources stay the only truth: an editable installation runs them, and so does a host without a compiler.
MESH_COMPILE=1 in the environment makes a build fail that cannot compile, MESH_COMPILE=0 leaves compiling out.
MESH_COMPILE_CACHE names a folder that keeps the last result, for later builds that generate the same C code.

Compiling halves the instructions per request. `.ci/run compiled` tests the result. In a compiled module:

- Define no msgspec Struct, and keep type annotations true at run time.
- Derive from its classes only in another compiled module.
- Annotate values that come from Trio, and attributes that get them. The build does not see its types, and boxes them.
- A class on the request path derives from the protocols that it implements. Otherwise they are called by name.
- Classes that derive from a protocol or an ABC share the cache of `isinstance`, so uncompiled code tests `__mro__`.
- Do not rely on a comparison with None for a field that a later call changes.
- Do not read a variable after a cancellable `with` block if it was set inside that block.
"""

import contextlib
import hashlib
import io
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).parents[1]
SWITCH = "MESH_COMPILE"
NATIVE = "mesh/_native.c"
BUILT = "agent/system/built.py"
# Compiled modules call each other and Python's C API directly, without a jump through the procedure linkage table.
DIRECT_CALLS = ["-fvisibility=hidden", "-fno-plt"]


class CannotCompile(Exception):
    """The text says why."""


class CompileHook(BuildHookInterface):
    """Its options, in pyproject.toml: `include` and `exclude` are glob patterns of the modules to compile."""

    def dependencies(self) -> list[str]:
        """What compiling needs, where it can be done."""
        return [] if _obstacle() else ["mypy>=1.13", "msgspec>=0.21", "setuptools>=77"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the extension modules to a wheel, and what the program is to say of its build."""
        if version == "editable":
            return
        self._directory = tempfile.TemporaryDirectory(prefix="mesh-build-")
        directory = Path(self._directory.name)
        obstacle = _obstacle()
        try:
            if obstacle:
                raise CannotCompile(obstacle)
            built = compile_modules(self._modules(), directory)
        except CannotCompile as error:
            if os.environ.get(SWITCH) == "1":
                raise
            self.app.display_warning(f"The data plane is not compiled, and slower for it: {error}")
            obstacle = str(error).partition("\n")[0]
        else:
            build_data["force_include"] |= {str(path): name for name, path in built.items()}
            build_data["pure_python"] = False
            build_data["infer_tag"] = True
        said = directory / "built.py"
        said.write_text(
            f'"""What its build says of this program."""\n\nVERSION = {self.metadata.version!r}\n'
            f"NOT_COMPILED = {obstacle!r}\n"
        )
        build_data["force_include"][str(said)] = BUILT

    def _modules(self) -> list[str]:
        """What defines msgspec Structs stays Python: mypyc drops a class statement's keywords, `frozen=True` say."""
        excluded = {path for pattern in self.config["exclude"] for path in ROOT.glob(pattern)}
        found = {path for pattern in self.config["include"] for path in ROOT.glob(pattern)} - excluded
        return [str(path.relative_to(ROOT)) for path in sorted(found) if "(msgspec.Struct" not in path.read_text()]


def _obstacle() -> str:
    """Why the data plane cannot be compiled here, or is not to be; empty when nothing stands in the way."""
    if os.environ.get(SWITCH) == "0":
        return f"{SWITCH}=0 said so"
    if not sys.platform.startswith("linux"):
        return "it runs only on Linux, and the client commands do not need it"
    if not (compiler := _compiler()):
        return "there is no C compiler (Debian: apt install gcc libc6-dev)"
    headers = Path(sysconfig.get_path("include"), "Python.h")
    if not headers.is_file():
        return f"there are no headers of Python, {headers} (Debian: apt install python3-dev)"
    return _failure(compiler, headers)


def _failure(compiler: str, headers: Path) -> str:
    """What a compiler says against the smallest module: one that lacks the C library, say, is found out at once."""
    with tempfile.TemporaryDirectory(prefix="mesh-build-") as directory:
        source = Path(directory, "smallest.c")
        source.write_text("#include <Python.h>\n")
        module = ["-shared", "-fPIC", f"-I{headers.parent}", str(source), "-o", str(source.with_suffix(".so"))]
        tried = subprocess.run([*shlex.split(compiler), *module], capture_output=True, text=True, check=False)
    if not tried.returncode:
        return ""
    said = tried.stderr.strip().splitlines() or [f"status {tried.returncode}"]
    return f"{compiler} fails: {next((line for line in said if 'error' in line), said[-1])}"


def _compiler() -> str | None:
    """The one that is asked for, or made this Python, else any: conda's Pythons name one that they come without."""
    wanted = os.environ.get("CC") or sysconfig.get_config_var("CC") or ""
    return next((name for name in (wanted, "cc", "gcc", "clang") if name and shutil.which(name.split()[0])), None)


def compile_modules(modules: list[str], directory: Path) -> dict[str, Path]:
    """Compiles modules, named by their paths from the root, under `directory`: the files by their place in the wheel.

    Raises CannotCompile with what was said.
    """
    print(f"Compiling {len(modules)} modules of the data plane; {SWITCH}=0 leaves that out", flush=True)
    started = time.monotonic()
    try:
        with _quietly() as said:
            _compile(modules, directory)
    except ImportError as error:
        raise CannotCompile(f"{error}; it is installed with the build, unless that is told not to") from error
    except (SystemExit, Exception) as error:  # whatever a compiler runs into, the sources run
        reason = textwrap.shorten(f"{type(error).__name__}: {error}", 120)
        raise CannotCompile(f"it failed with {reason} (pip -v shows more)\n{said.getvalue()[-4000:]}") from error
    library = directory / "lib"
    built = {str(path.relative_to(library)): path for path in library.rglob("*.so")}
    print(f"Compiled the data plane in {time.monotonic() - started:.0f} s", flush=True)
    return built


@contextlib.contextmanager
def _quietly() -> Iterator[io.StringIO]:
    """Keeps what Python code prints; what a compiler says goes where it always does."""
    said = io.StringIO()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
        yield said


def _compile(modules: list[str], directory: Path) -> None:
    from mypyc.build import mypycify
    from setuptools import Distribution, Extension
    from setuptools.command.build_ext import build_ext

    class ByFile(build_ext):
        """Compiles files side by side. By itself it does so with extensions, and here one has nearly all files."""

        def build_extension(self, ext: Extension) -> None:
            flags = [*ext.extra_compile_args, *DIRECT_CALLS]

            def compiled(source: str) -> list[str]:
                given = {"output_dir": self.build_temp, "include_dirs": ext.include_dirs, "depends": ext.depends}
                objects: list[str] = self.compiler.compile([source], extra_postargs=flags, **given)
                return objects

            with ThreadPoolExecutor(processors) as pool:
                ext.extra_objects = [made for objects in pool.map(compiled, ext.sources) for made in objects]
            ext.sources = []
            super().build_extension(ext)

    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    os.environ["CC"] = _compiler() or ""
    os.chdir(ROOT)  # where mypy looks for the packages
    extensions = mypycify(
        # Types are checked elsewhere. Those of other libraries make no code quicker, and take long to read.
        ["--config-file=", "--ignore-missing-imports", f"--cache-dir={directory / 'cache'}", *modules],
        opt_level="1",
        debug_level="0",
        multi_file=True,
        target_dir=str(directory / "c"),
        group_name="mesh",
    )
    native = shutil.copy(NATIVE, directory / "c")  # there it is part of the cache's key
    extensions.append(Extension("mesh._native", [native], extra_compile_args=["-O3", "-g0"]))
    command = ByFile(Distribution({"name": "mesh", "ext_modules": extensions}))
    command.build_lib = str(directory / "lib")
    command.build_temp = str(directory / "temp")
    command.parallel = processors  # every module has a small extension of its own too, which leads to the large one
    command.ensure_finalized()
    _run_cached(command.run, directory)


def _run_cached(build: Callable[[], None], directory: Path) -> None:
    """Run `build`, which compiles `directory/c` to `directory/lib`, unless the cache has the result."""
    if not (cache := os.environ.get("MESH_COMPILE_CACHE")):
        build()
        return
    compiler = subprocess.check_output([*shlex.split(os.environ["CC"]), "--version"])
    digest = hashlib.sha256(compiler + sys.version.encode() + Path(__file__).read_bytes())
    for source in sorted((directory / "c").rglob("*.[ch]")):
        digest.update(source.read_bytes())
    result = Path(cache, f"compiled-{digest.hexdigest()[:16]}")
    if result.exists():
        shutil.copytree(result, directory / "lib")
        return
    build()
    for earlier in Path(cache).glob("compiled-*"):
        shutil.rmtree(earlier)
    shutil.copytree(directory / "lib", result.with_suffix(".new")).rename(result)
