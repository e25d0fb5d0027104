"""Remote writes through libfabric, using providers that need no RDMA hardware."""

import ctypes.util
import subprocess
from pathlib import Path

import pytest

from tests.native import toolchain

needs_libfabric = pytest.mark.skipif(ctypes.util.find_library("fabric") is None, reason="libfabric is not installed")


def run(program: str, provider: str, **environ: str) -> str:
    variables = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("fabric").parent), **environ}
    return toolchain.stdout_of(toolchain.program("fabric_programs", program, provider, environ=variables))


@needs_libfabric
@pytest.mark.parametrize(
    "scenario",
    ["writes_where_it_may_and_nowhere_else", "writes_nothing_behind_the_end", "writes_nothing_when_closed"],
)
def test_write_needs_a_valid_key_range_and_open_port(scenario: str) -> None:
    run(scenario, "tcp")


@needs_libfabric
def test_unknown_provider_is_named() -> None:
    assert "no provider carrier-pigeon here" in run("has_no_such_provider", "carrier-pigeon")


def test_missing_libfabric_is_reported(tmp_path: Path) -> None:
    (tmp_path / "libfabric.so.1").write_text("no library")
    assert "cannot load libfabric" in run("has_no_such_provider", "", LD_LIBRARY_PATH=str(tmp_path))


def test_abi_declarations_match_libfabric_headers() -> None:
    if not Path("/usr/include/rdma/fabric.h").is_file():
        pytest.skip("no headers of libfabric here")
    folders = [f"-I{toolchain.NATIVE / part}" for part in ("include", "src")]
    source = toolchain.NATIVE / "tests" / "fabric_check.cpp"
    command = [
        toolchain.compiler(),
        "-std=c++17",
        "-Wall",
        "-Wextra",
        "-Werror",
        *folders,
        "-fsyntax-only",
        str(source),
    ]
    completed = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert completed.returncode == 0, completed.stderr


@needs_libfabric
def test_port_uses_the_first_preferred_card_that_exists():
    run("prefers_a_card", "tcp")
