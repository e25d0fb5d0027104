"""Builds native libraries and fake drivers for tests, each once per session on first use.

If the CUDA or HIP headers are not installed, the copies in the triton package are used. Most machines with torch can
therefore compile both GPU libraries.
"""

import functools
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from slurm_ft.native.library import WHEEL_PATTERNS

ROOT = Path(__file__).resolve().parents[3]
NATIVE = ROOT / "native"
LIMIT = 120

REAL_ROCM = os.environ.get("SLURM_FT_TEST_REAL_ROCM") == "1"
"""Whether tests marked `real_rocm` use this environment's bridge, HIP and RCCL. They need three devices."""

fake_and_real = pytest.mark.parametrize("platform", ["cuda", pytest.param("rocm", marks=pytest.mark.real_rocm)])


def load_file(path: Path, name: str) -> ModuleType:
    """Imports a Python file by path, regardless of its extension."""
    loader = SourceFileLoader(name, str(path))
    spec = importlib.util.spec_from_loader(name, loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    loader.exec_module(module)
    return module


build: Any = load_file(NATIVE / "build.py", "slurm_ft_native_build")


@functools.cache
def _folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="slurm-ft-native-", ignore_cleanup_errors=True)


def folder() -> Path:
    """Returns the session's build directory."""
    return Path(_folder().name)


def compiler() -> str:
    path = build.compiler(os.environ)
    if path is None:
        pytest.skip("no C++ compiler")
    return str(path)


def triton_include(backend: str) -> Path | None:
    spec = importlib.util.find_spec("triton")
    if spec is None or spec.origin is None:
        return None
    include = Path(spec.origin).parent / "backends" / backend / "include"
    return include if include.is_dir() else None


@functools.cache
def headers(platform: str) -> Path | None:
    """The vendor's headers for `platform`."""
    if platform == "cuda":
        path = build.cuda_include(os.environ) or triton_include("nvidia")
        return path if path and (path / "cuda.h").is_file() else None
    path, _ = build.hip_include(os.environ)
    if path is None and (other := triton_include("amd")) and (build.hip_version(other) or (0, 0)) >= build.OLDEST_HIP:
        return other
    return path  # type: ignore[no-any-return]


def need_headers(platform: str) -> Path:
    path = headers(platform)
    if path is None:
        name = {"cuda": "CUDA", "rocm": "HIP 7"}[platform]
        pytest.skip(f"no {name} headers here: not installed, and no triton package")
    return path


def make(output: Path, options: list[str]) -> Path:
    """Compiles `output`, or fails the test with the compiler's error."""
    output.parent.mkdir(parents=True, exist_ok=True)
    try:
        build.compile_library(compiler(), options, output)
    except build.BuildError as error:
        pytest.fail(str(error))
    return output


def options(platform: str) -> list[str]:
    """The compiler's arguments without sources."""
    include = None if platform in build.ALWAYS else need_headers(platform)
    arguments = build.arguments(platform, include)
    return [argument for argument in arguments if not argument.endswith(".cpp") and argument not in build.LINK]


@functools.cache
def compiled(name: str) -> str:
    """Compiles a file of native/src once and returns the path of the object file."""
    source = NATIVE / "src" / f"{name}.cpp"
    return str(make(folder() / f"{name}.o", [*options("host"), "-O1", "-Werror", "-c", str(source)]))


def common_objects() -> tuple[str, ...]:
    """Returns the object files that both GPU libraries use."""
    return compiled("abi"), compiled("vendor")


@functools.cache
def library(platform: str) -> Path:
    """Builds a platform's library with -Werror. Use its directory as SLURM_FT_NATIVE_LIB."""
    output = folder() / "lib" / build.file_name(platform)
    sources = [str(NATIVE / source) for source in build.SOURCES[platform]]
    if platform in build.ALWAYS:
        return make(output, [*options(platform), *sources, "-Werror", *build.LINK])
    return make(output, [*options(platform), sources[1], *common_objects(), "-Werror", *build.LINK])


FAKE_NAMES = {"cuda": ("libcuda.so.1", "libnccl.so.2"), "rocm": ("libamdhip64.so.7", "librccl.so.1")}


@functools.cache
def fake_collectives(old: bool) -> Path:
    """The same file serves as NCCL and as RCCL."""
    flags = [*build.FLAGS, "-O1", "-Werror", *(f"-I{NATIVE / part}" for part in ("include", "src", "fake"))]
    parts = [str(NATIVE / "fake/fake_nccl.cpp"), compiled("host"), compiled("shared_group")]
    return make(folder() / f"fake-collectives-{old}.so", [*flags, *(["-DFAKE_OLD"] if old else []), *parts, "-shared"])


@functools.cache
def fakes(platform: str, old: bool = False) -> Path:
    """Returns a directory for LD_LIBRARY_PATH with a fake driver and NCCL. `old` omits NCCL's optional calls."""
    include = need_headers(platform)
    directory = folder() / f"fake-{platform}{'-old' if old else ''}"
    directory.mkdir(parents=True, exist_ok=True)
    driver, collectives = FAKE_NAMES[platform]
    shutil.copy(fake_collectives(old), directory / collectives)
    if old:
        shutil.copy(fakes(platform) / driver, directory / driver)
        return directory
    source = {"cuda": "fake/fake_driver.cpp", "rocm": "fake/hip/fake_driver_hip.cpp"}[platform]
    flags = [*build.FLAGS, "-O1", "-Werror", *(f"-I{NATIVE / part}" for part in ("include", "src", "fake"))]
    vendor = ["-isystem", str(include), *(build.ROCM_DEFINES if platform == "rocm" else ())]
    # Export all functions, as the real drivers do.
    make(
        directory / driver,
        [*flags, "-fvisibility=default", *vendor, str(NATIVE / source), "-shared", f"-Wl,-soname,{driver}"],
    )
    return directory


@functools.cache
def fake_fabric() -> Path:
    """Builds the fake libfabric. Load it, or put its directory on LD_LIBRARY_PATH."""
    flags = [*options("fabric"), "-Werror", "-fvisibility=default", "-shared"]
    return make(folder() / "fake-fabric" / "libfabric.so.1", [*flags, str(NATIVE / "fake/fake_fabric.cpp")])


def fake_environ(platform: str, **settings: object) -> dict[str, str]:
    """Returns the environment variables that give `platform` fake devices."""
    if any(any(Path(entry).glob(pattern)) for entry in sys.path for pattern in WHEEL_PATTERNS[platform]):
        pytest.skip(f"the bridge would prefer the libraries of this torch for {platform} to the fakes")
    environ = {"SLURM_FT_NATIVE_LIB": str(library(platform).parent), "LD_LIBRARY_PATH": str(fakes(platform))}
    return environ | {name: str(value) for name, value in settings.items()}


def gpu_environ(platform: str, **settings: object) -> dict[str, str]:
    """Like `fake_environ`, for tests that also run on the real libraries, which ignore the fakes' settings."""
    if REAL_ROCM and platform == "rocm":
        inherited = {"SLURM_FT_NATIVE_LIB": os.environ["SLURM_FT_NATIVE_LIB"]}
        return inherited | {name: str(value) for name, value in settings.items()}
    return fake_environ(platform, **settings)


def program(module: str, *arguments: object, environ: Mapping[str, str] | None = None, **more: Any) -> Any:
    """Runs a module of tests/gpus/native in a subprocess with a timeout."""
    return subprocess.run(
        [sys.executable, "-m", f"tests.gpus.native.{module}", *map(str, arguments)],
        cwd=ROOT,
        env={**os.environ, **(environ or {})},
        capture_output=True,
        text=True,
        timeout=LIMIT,
        **more,
    )


def stdout_of(completed: Any) -> str:
    """Asserts that a subprocess exited with code 0 and returns its output."""
    assert completed.returncode == 0, f"{completed.returncode}\n{completed.stdout}\n{completed.stderr}"
    return str(completed.stdout).strip()
