"""CUDA and ROCm memory on fake devices, with the semantics of HIP 7.0 and 7.2 and injected driver errors.

The fake driver reproduces known ROCm bugs. Mutation tests remove each workaround and check that a test then fails.
"""

import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.native import Unavailable, load
from tests.gpus.native import toolchain

HIP_7_0 = 70053211
HIP_7_2 = 70253211
KINDS = [("cuda", 13000), ("rocm", HIP_7_0), pytest.param("rocm", HIP_7_2, marks=pytest.mark.real_rocm)]
FAULTS = "export_once,access_needs_fd"
kinds = pytest.mark.parametrize(("platform", "version"), KINDS)
platforms = pytest.mark.parametrize("platform", ["cuda", "rocm"])


@kinds
def test_memory_life_cycle(platform: str, version: int) -> None:
    environ = toolchain.gpu_environ(platform, FAKE_VERSION=version)
    assert toolchain.stdout_of(toolchain.program("gpu_programs", platform, "life_cycle", environ=environ)) == "fine"


@kinds
def test_known_rocm_bugs_are_worked_around(platform: str, version: int) -> None:
    environ = toolchain.gpu_environ(platform, FAKE_VERSION=version, FAKE_BUGS=FAULTS)
    assert toolchain.stdout_of(toolchain.program("gpu_programs", platform, "life_cycle", environ=environ)) == "fine"


@kinds
def test_memory_outlives_a_process_that_is_killed(platform: str, version: int) -> None:
    """The test plays the keeper: it holds a descriptor and loads no GPU library."""
    environ = toolchain.gpu_environ(platform, FAKE_VERSION=version, FAKE_BUGS=FAULTS)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        number = theirs.fileno()
        completed = toolchain.program(
            "gpu_programs", platform, "make_and_die", number, environ=environ, pass_fds=[number]
        )
        assert completed.returncode == -signal.SIGKILL, completed.stderr
        ours.settimeout(10)
        _, fds, _, _ = socket.recv_fds(ours, 1, 1)
    completed = toolchain.program("gpu_programs", platform, "find_again", fds[0], environ=environ, pass_fds=fds)
    os.close(fds[0])
    assert toolchain.stdout_of(completed) == "fine"


def driver_calls() -> set[str]:
    """The names in the tables of gpu.cpp."""
    text = (toolchain.NATIVE / "src" / "gpu.cpp").read_text(encoding="utf-8")
    return set(re.findall(r"_\((\w+), (?:cu|hip)[A-Z]\w+\)", text))


NEVER_FAILS = {"clearError", "errorString", "driverVersion", "init", "runtimeVersion"}
ONLY_STREAMS = {"streamCreate", "streamQuery", "streamDestroy"}
ONLY_CUDA = {"contextRetain", "contextCurrent", "contextUse"}
ONLY_ROCM = {"currentDevice", "useDevice", "runtimeVersion", "clearError"}


@platforms
def test_failed_driver_calls_leak_nothing(platform: str) -> None:
    names = driver_calls() - NEVER_FAILS - ONLY_STREAMS
    assert len(names) > 20
    # Errors while releasing memory are ignored.
    quiet = {"memUnmap", "memUnreserve", "memRelease"}
    expected = names - quiet - (ONLY_ROCM if platform == "cuda" else ONLY_CUDA)
    if platform == "rocm":
        expected.remove("useDevice")  # device 0 is already current
    environ = toolchain.fake_environ(platform)
    failed = toolchain.stdout_of(
        toolchain.program("gpu_programs", platform, "each_call_fails", *sorted(names), environ=environ)
    )
    assert set(failed.split()) == expected


# Each mutation: platform, original code, replacement, and the fake driver settings that expose it.
MUTANTS = {
    "errors stick": ("rocm", "(void)driver.clearError();", "", {}),
    "the import of 7.0 takes a pointer": (
        "rocm",
        "if (version < IMPORT_BY_VALUE) descriptor = &number;",
        "(void)IMPORT_BY_VALUE;",
        {"FAKE_VERSION": HIP_7_0},
    ),
    "a second export is dead": (
        "rocm",
        "return duplicate(fd_.get(), SFT_SYSTEM);",
        "int fd = -1; SFT_CALL(memExport, &fd, handle_, allocation(0).requestedHandleTypes, 0); return Fd(fd);",
        {"FAKE_BUGS": "export_once"},
    ),
    "access needs the descriptor": (
        "rocm",
        "SFT_CALL(memAccess,",
        "if (imported_) fd_ = Fd(); SFT_CALL(memAccess,",
        {"FAKE_BUGS": "access_needs_fd"},
    ),
    "a range without a result faults": ("rocm", "(memRange, &base, &size,", "(memRange, &base, nullptr,", {}),
    "a dma-buf has no offset": ("cuda", "offset = address - start;", "offset = 0;", {}),
    "a flag counts words": ("rocm", "hipMemsetD32Async", "hipMemsetAsync", {}),
    "a context is needed": ("cuda", "SFT_CALL(contextUse, context);", "", {}),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_missing_workaround_is_noticed(name: str, tmp_path: Path) -> None:
    platform, old, new, settings = MUTANTS[name]
    source = toolchain.NATIVE / toolchain.build.SOURCES[platform][1]
    text = source.read_text(encoding="utf-8")
    assert old in text
    (tmp_path / "mutant.cpp").write_text(text.replace(old, new), encoding="utf-8")
    options = [*toolchain.options(platform), "-O0", "-w", str(tmp_path / "mutant.cpp"), *toolchain.common_objects()]
    toolchain.make(tmp_path / toolchain.build.file_name(platform), [*options, "-shared", "-ldl"])
    environ = toolchain.fake_environ(platform, **settings) | {"SLURM_FT_NATIVE_LIB": str(tmp_path)}
    completed = toolchain.program("gpu_programs", platform, "life_cycle", environ=environ)
    assert completed.returncode != 0


def probe(platform: str, environ: dict[str, str], before: str = "", load_what: str = "") -> str:
    """Loads the library in a subprocess and returns its description or error."""
    text = f"""
import ctypes
from slurm_ft.native import NativeError, load
{before}
try:
    library = load({load_what!r} or None)
    print(library.platform, library.device_count(), *library.versions, "; ".join(library.describe()))
except NativeError as error:
    print(type(error).__name__, error.message)
"""
    completed = subprocess.run(
        [sys.executable, "-c", text],
        env={**os.environ, "PYTHONPATH": str(toolchain.ROOT), **environ},
        capture_output=True,
        text=True,
        timeout=toolchain.LIMIT,
    )
    return toolchain.stdout_of(completed)


@platforms
def test_library_paths_and_versions_are_reported(platform: str) -> None:
    output = probe(platform, toolchain.fake_environ(platform), load_what=platform)
    version = {"cuda": 13000, "rocm": HIP_7_2}[platform]
    driver, collectives = (str(toolchain.fakes(platform) / name) for name in toolchain.FAKE_NAMES[platform])
    assert output == f"{platform} 2 {version} 22707 driver: {driver}; collectives: {collectives}"


@platforms
def test_already_loaded_driver_is_reused(platform: str, tmp_path: Path) -> None:
    """ROCm builds of torch bring the library without a version in its name."""
    stem = {"cuda": "libcuda.so", "rocm": "libamdhip64.so"}[platform]
    loaded = tmp_path / stem
    shutil.copy(toolchain.fakes(platform) / toolchain.FAKE_NAMES[platform][0], loaded)
    environ = toolchain.fake_environ(platform)
    output = probe(platform, environ, f"ctypes.CDLL({str(loaded)!r})", platform)
    assert f"driver: {loaded} (already loaded by the process)" in output


def test_library_with_a_longer_name_is_not_matched(tmp_path: Path) -> None:
    """libcudart.so is not libcuda.so."""
    toolchain.need_headers("cuda")
    (tmp_path / "empty.cpp").write_text("")
    runtime = toolchain.make(tmp_path / "libcudart.so", ["-shared", str(tmp_path / "empty.cpp")])
    output = probe("cuda", toolchain.fake_environ("cuda"), f"ctypes.CDLL({str(runtime)!r})", "cuda")
    assert f"driver: {toolchain.fakes('cuda') / 'libcuda.so.1'}" in output


@pytest.mark.parametrize(("platform", "version"), [("cuda", 11060), ("rocm", 60443484)])
def test_old_driver_is_rejected(platform: str, version: int) -> None:
    output = probe(platform, toolchain.fake_environ(platform, FAKE_VERSION=version), load_what=platform)
    assert output.startswith("Unsupported")
    assert f"has version {version}" in output


@platforms
def test_no_device_falls_back_to_host(platform: str) -> None:
    environ = toolchain.fake_environ(platform, FAKE_GPUS=0)
    toolchain.library("host")
    assert probe(platform, environ, load_what=platform).startswith("Unavailable")
    assert probe(platform, environ | {"GPU_PLATFORM": f"{platform},host"}).startswith("host 1")
    assert probe(platform, environ | {"GPU_PLATFORM": platform}).startswith("Unavailable")


@platforms
def test_missing_driver_symbol_is_named(platform: str, tmp_path: Path) -> None:
    environ = toolchain.fake_environ(platform)
    empty = tmp_path / "empty.cpp"
    empty.write_text("")
    toolchain.make(tmp_path / toolchain.FAKE_NAMES[platform][0], ["-shared", str(empty)])
    output = probe(platform, environ | {"LD_LIBRARY_PATH": str(tmp_path)}, load_what=platform)
    assert re.match(r"Unavailable .* lacks (cu|hip)Init ", output)


@platforms
def test_open_can_be_retried(platform: str) -> None:
    """A driver that is found later, as when torch loads it, is used."""
    environ = toolchain.fake_environ(platform, FAKE_GPUS=0)
    before = f"""
import os
try:
    load({platform!r})
    raise SystemExit("no error")
except NativeError:
    os.environ["FAKE_GPUS"] = "1"
"""
    assert probe(platform, environ, before, platform).startswith(f"{platform} 1")


@platforms
def test_missing_virtual_memory_support_is_reported(platform: str) -> None:
    before = f"""
from slurm_ft.native import Memory
try:
    Memory.create(load({platform!r}), 4096)
except NativeError as error:
    print(error.message, end=": ")
"""
    output = probe(platform, toolchain.fake_environ(platform, FAKE_VMM=0), before, platform)
    assert "device 0 has no virtual memory management" in output


@platforms
def test_no_vendor_library_is_linked(platform: str) -> None:
    """The library depends only on libc, so it loads on nodes without GPU software."""
    completed = subprocess.run(
        ["readelf", "-d", toolchain.library(platform)], capture_output=True, text=True, check=True
    )
    needed = set(re.findall(r"\(NEEDED\).*\[(.*?)\]", completed.stdout))
    assert needed <= {"libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0", "ld-linux-x86-64.so.2"}, needed


def test_missing_driver_is_reported(tmp_path: Path) -> None:
    toolchain.need_headers("rocm")
    environ = {**os.environ, "SLURM_FT_NATIVE_LIB": str(toolchain.library("rocm").parent), "GPU_PLATFORM": "rocm"}
    try:
        ctypes.CDLL("libamdhip64.so.7")
    except OSError:
        with pytest.raises(Unavailable, match=r"libamdhip64\.so\.7"):
            load(environ=environ)
    else:
        pytest.skip("there is a HIP library on this machine")
