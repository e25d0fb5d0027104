"""Remote writes through libfabric, using providers that need no RDMA hardware."""

import subprocess
from pathlib import Path

import pytest

from tests.gpus.native import toolchain
from tests.gpus.native.marks import needs_libfabric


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


def run_on_fake(program: str, argument: str, fabrics: str = "tcp verbs", **environ: str) -> str:
    return run(program, argument, LD_LIBRARY_PATH=str(toolchain.fake_fabric().parent), FAKE_FABRICS=fabrics, **environ)


@pytest.mark.parametrize(
    ("fabrics", "source", "choice"),
    [
        ("datagrams tcp verbs", "front", "verbs mlx5_0 provider"),
        ("tcp verbs", "fast1", "verbs mlx5_1 provider"),
        ("tcp verbs", "fast0 mlx5_7 mlx5_1", "verbs mlx5_1 provider"),
        ("tcp efa-direct efa", "front efa_0", "efa efa_0-rdm provider"),
        ("tcp verbs cxi", "front", "cxi cxi0 own"),
        ("datagrams tcp", "front", "tcp eno1 own"),
    ],
)
def test_port_chooses_the_provider_and_then_the_card_and_keys(fabrics: str, source: str, choice: str) -> None:
    assert run_on_fake("describes_its_choice", source, fabrics) == choice


def test_gpu_memory_does_not_lead_to_a_software_provider() -> None:
    assert "verbs;ofi_rxm cannot register GPU memory" in run_on_fake("cannot_register_gpu_memory", "")


def test_close_frees_the_memory() -> None:
    assert run_on_fake("closes", "600").splitlines() == ["key revoked", "freed"]


def test_hung_close_revokes_the_keys_and_keeps_the_memory() -> None:
    assert set(run_on_fake("closes", "1", FAKE_CLOSE_HANGS="1").splitlines()) == {"key revoked", "abandoned", "kept"}


@pytest.mark.parametrize(("driver", "size"), [("mlx5_core", "0"), ("efa", "unset")])
def test_registration_cache_is_off_only_with_verbs(tmp_path: Path, driver: str, size: str) -> None:
    (tmp_path / "card/device").mkdir(parents=True)
    (tmp_path / "card/device/driver").symlink_to(driver)
    assert run_on_fake("shows_the_cache_size", str(tmp_path)) == size
