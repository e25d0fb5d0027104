"""Builds the native libraries using only g++ and the Python standard library.

`setup.py`, `scripts/build_native` and the tests load this file by path. `libraries()` plans the build and `build()`
runs it. `host` and `fabric` are always built, `cuda` requires `cuda.h`, and `rocm` requires HIP 7 headers or newer. The
libraries do not link to CUDA, ROCm or libfabric.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

NATIVE = Path(__file__).resolve().parent
PLATFORMS = ("host", "cuda", "rocm")
ALWAYS = ("host", "fabric")
OLDEST_HIP = (7, 0)
TIMEOUT = 300
REASONS = "not_built.json"
"""Beside the libraries: why each of the others is missing. pip hides the build's output, so `check -v` shows this."""

# The C++ runtime is linked statically, because torch and conda ship other versions of it.
FLAGS = ("-std=c++17", "-fPIC", "-fvisibility=hidden", "-Wall", "-Wextra", "-pthread")
# Only the host library does arithmetic. The others just forward calls.
OPTIMIZE = {"host": "-O3", "fabric": "-O1", "cuda": "-O1", "rocm": "-O1"}
LINK = ("-shared", "-static-libstdc++", "-static-libgcc", "-ldl")
ROCM_DEFINES = ("-D__HIP_PLATFORM_AMD__", "-DUSE_ROCM")
SOURCES = {
    "host": ("src/abi.cpp", "src/host.cpp", "src/shared_group.cpp"),
    "fabric": ("src/fabric.cpp", "src/vendor.cpp"),
    "cuda": ("src/abi.cpp", "src/gpu.cpp", "src/vendor.cpp"),
    "rocm": ("src/abi.cpp", "hip/gpu_hip.cpp", "src/vendor.cpp"),
}


class BuildError(Exception):
    """A library that was required could not be built."""


@dataclass(frozen=True)
class Library:
    """The build plan for one library: its compiler arguments, or in `missing` the reason why it cannot be built."""

    platform: str
    arguments: tuple[str, ...] = ()
    missing: str = ""


def file_name(platform: str) -> str:
    return f"libslurm_ft_{platform}.so"


def compiler(environ: Mapping[str, str]) -> str | None:
    return shutil.which(environ.get("CXX") or "g++")


def chosen_platforms(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the platforms that GPU_PLATFORM selects. The host platform is always included."""
    requested = {item for item in re.split(r"[\s,]+", environ.get("GPU_PLATFORM", "auto").lower()) if item}
    unknown = requested - set(PLATFORMS) - {"auto"}
    if unknown:
        raise BuildError(f"GPU_PLATFORM={environ['GPU_PLATFORM']}: use auto, or some of {', '.join(PLATFORMS)}")
    return (
        PLATFORMS
        if not requested or "auto" in requested
        else tuple(p for p in PLATFORMS if p == "host" or p in requested)
    )


def cuda_include(environ: Mapping[str, str]) -> Path | None:
    roots = [environ.get("CUDA_HOME"), environ.get("CUDA_PATH"), "/usr/local/cuda", "/usr"]
    return next((p for root in roots if root and ((p := Path(root, "include")) / "cuda.h").is_file()), None)


def hip_version(include: Path) -> tuple[int, int] | None:
    """Reads the version from hip/hip_version.h, the only file that has it in distribution packages."""
    try:
        text = (include / "hip" / "hip_version.h").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    matches = [re.search(rf"#define HIP_VERSION_{part} (\d+)", text) for part in ("MAJOR", "MINOR")]
    return (int(matches[0][1]), int(matches[1][1])) if matches[0] and matches[1] else None


def hip_include(environ: Mapping[str, str]) -> tuple[Path | None, str]:
    """Returns (directory, "") for supported HIP headers, or (None, reason) if there are none."""
    reason = "no HIP headers (ROCM_PATH, /opt/rocm, /usr/include)"
    for root in (environ.get("ROCM_PATH"), environ.get("HIP_PATH"), "/opt/rocm", "/usr"):
        if not root or (version := hip_version(Path(root, "include"))) is None:
            continue
        if version >= OLDEST_HIP:
            return Path(root, "include"), ""
        reason = f"the HIP headers in {root} have version {version[0]}.{version[1]}, but 7.0 or newer is required"
    return None, reason


def arguments(platform: str, include: Path | None = None, native: Path = NATIVE) -> tuple[str, ...]:
    """Returns the compiler arguments for a platform, except the output file."""
    vendor = () if include is None or include == Path("/usr/include") else ("-isystem", str(include))
    defines = ROCM_DEFINES if platform == "rocm" else ()
    folders = (f"-I{native / 'include'}", f"-I{native / 'src'}")
    sources = tuple(str(native / source) for source in SOURCES[platform])
    return (*FLAGS, OPTIMIZE[platform], *defines, *folders, *vendor, *sources, *LINK)


def libraries(environ: Mapping[str, str]) -> list[Library]:
    """Returns the build plans for the host and fabric libraries and for each selected GPU platform."""
    plan = []
    for platform in dict.fromkeys((*ALWAYS, *chosen_platforms(environ))):
        include = None
        missing = ""
        if platform == "cuda" and (include := cuda_include(environ)) is None:
            missing = "no cuda.h (CUDA_HOME, /usr/local/cuda, /usr/include)"
        elif platform == "rocm":
            include, missing = hip_include(environ)
        plan.append(Library(platform, missing=missing) if missing else Library(platform, arguments(platform, include)))
    return plan


def compile_library(cxx: str, options: Iterable[str], output: Path) -> None:
    """Compiles to a temporary file and renames it, so that processes using the old library are unaffected."""
    output.parent.mkdir(parents=True, exist_ok=True)
    temporary = output.with_name(f".{output.name}.{os.getpid()}")
    try:
        result = subprocess.run([cxx, *options, "-o", str(temporary)], capture_output=True, text=True, timeout=TIMEOUT)
        if result.returncode != 0:
            raise BuildError(
                f"{output.name}: {cxx} exited with code {result.returncode}:\n{result.stderr.strip()[-2000:]}"
            )
        os.replace(temporary, output)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(f"{output.name}: {error}") from error
    finally:
        temporary.unlink(missing_ok=True)


def build(folder: Path, environ: Mapping[str, str], log: Callable[[str], None] = print) -> list[Path]:
    """Builds the libraries into `folder` and returns their paths.

    SLURM_FT_NATIVE sets the mode. `auto` skips libraries that cannot be built. `required` raises BuildError if the host
    library, the fabric library or a platform named in GPU_PLATFORM fails. `off` builds nothing.

    Old libraries are removed first, so that a failed build cannot leave a stale one in a wheel.
    """
    mode = environ.get("SLURM_FT_NATIVE", "auto").lower() or "auto"
    if mode not in ("auto", "required", "off"):
        raise BuildError(f"SLURM_FT_NATIVE={mode}: use auto, required or off")
    for platform in SOURCES:
        (folder / file_name(platform)).unlink(missing_ok=True)
    if mode == "off":
        log("native libraries: off")
        _record_reasons(folder, dict.fromkeys(SOURCES, "SLURM_FT_NATIVE was off"))
        return []
    try:
        return _build(folder, environ, log, mode == "required")
    except BuildError as error:
        _record_reasons(folder, dict.fromkeys(SOURCES, str(error)))
        if mode == "required":
            raise
        log(f"native libraries: {error}")
        return []


def _record_reasons(folder: Path, reasons: Mapping[str, str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / REASONS).write_text(json.dumps(reasons), encoding="utf-8")


def _build(folder: Path, environ: Mapping[str, str], log: Callable[[str], None], required: bool) -> list[Path]:
    plan = libraries(environ)
    cxx = compiler(environ)
    if cxx is None:
        raise BuildError("no C++ compiler (CXX, g++)")
    named = environ.get("GPU_PLATFORM", "auto").lower()

    def attempt(library: Library) -> BuildError | None:
        try:
            if library.missing:
                raise BuildError(library.missing)
            compile_library(cxx, library.arguments, folder / file_name(library.platform))
        except BuildError as error:
            return error
        return None

    with ThreadPoolExecutor(len(plan)) as pool:
        errors = list(pool.map(attempt, plan))
    paths = []
    reasons = dict.fromkeys(SOURCES, f"GPU_PLATFORM was {named}")
    for library, error in zip(plan, errors, strict=True):
        if error is None:
            del reasons[library.platform]
            log(f"native library {library.platform}: built")
            paths.append(folder / file_name(library.platform))
        elif required and (library.platform in ALWAYS or library.platform in named):
            raise error
        else:
            log(f"native library {library.platform}: not built: {error}")
            reasons[library.platform] = str(error)
    _record_reasons(folder, reasons)
    return paths
