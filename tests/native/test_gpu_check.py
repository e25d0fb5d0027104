"""scripts/gpu_check as far as fakes go: the first person with a GPU must not meet a mistake of the script itself."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.native import workshop

SCRIPT = workshop.ROOT / "scripts" / "gpu_check"
NEEDS_MORE = {
    "memory is given back": "the driver does not count it",
    "memory has a holder in the probes": "the probes see no process",
    "stream ordered flag": "torch",
}


def gpu_check(folder: Path, environ: dict[str, str], *arguments: str) -> "subprocess.CompletedProcess[str]":
    """With a group's id that is good only while its maker lives, as it is with NCCL."""
    return subprocess.run(
        [sys.executable, str(SCRIPT), "--mib", "1", *arguments],
        env={**os.environ, "FAKE_NCCL_ROOT": "1", **environ},
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=4 * workshop.LIMIT,  # up to 13 parts, several of which import torch
    )


def rows(text: str) -> dict[str, tuple[str, str]]:
    cells = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| ")]
    return {cell[0]: (cell[1], cell[2]) for cell in cells if len(cell) == 3 and cell[0] not in ("part", "---")}


@pytest.mark.parametrize(("platform", "only", "count"), [("rocm", "^(?!titan)", 13), ("cuda", "memory", 4)])
def test_every_part_runs_and_the_file_says_what_became_of_it(
    platform: str, only: str, count: int, tmp_path: Path
) -> None:
    workshop.library("host")  # for the keeper
    done = gpu_check(tmp_path, workshop.fake_environ(platform, GPU_PLATFORM=f"{platform},host"), "--only", only)
    table = rows(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / "gpu_check.md").read_text() == done.stdout
    assert len(table) == count
    for name, (result, words) in table.items():
        if name in NEEDS_MORE:
            assert result == "needs hardware" and NEEDS_MORE[name] in words, (name, words)
        elif "on the CPU" in words:  # what torch does
            assert result == "needs hardware", (name, words)
        else:
            assert result == "passed", (name, words)
    assert only == "memory" or "shrink works" in table["a peer is killed"][1]
    assert only == "memory" or "the same to the last bit" in table["state of a killed rank"][1]
    assert f"{platform} device 0 at 0000:c0:00.0: Fake GPU 0" in done.stdout


def test_what_fails_is_a_line_and_the_next_part_runs(tmp_path: Path) -> None:
    environ = workshop.fake_environ("rocm", GPU_PLATFORM="rocm", FAKE_FAIL="memImport:1")
    done = gpu_check(tmp_path, environ, "--only", "memory")
    assert done.returncode == 1
    table = rows(done.stdout)
    result, words = table["memory outlives kill 9"]
    assert result == "failed" and "hipMemImportFromShareableHandle: made to fail" in words
    assert table["memory has a dma buf"][0] == "passed"


def test_a_library_that_hangs_is_a_line_too(tmp_path: Path) -> None:
    environ = workshop.fake_environ("rocm", GPU_PLATFORM="rocm", FAKE_NCCL_FAIL="InitRankConfig")
    done = gpu_check(tmp_path, environ, "--only", "split")
    assert done.returncode == 1 and rows(done.stdout)["split"][0] == "failed"


def test_without_a_gpu_it_runs_through_and_says_what_needs_one(tmp_path: Path) -> None:
    environ = {"SLURM_FT_NATIVE_LIB": str(workshop.library("host").parent), "GPU_PLATFORM": "host"}
    done = gpu_check(tmp_path, environ, "--only", "memory")
    assert done.returncode == 2, done.stdout
    assert {result for result, _ in rows(done.stdout).values()} == {"needs hardware"}
    assert "native platform: host" in done.stdout and "error: no GPU" in done.stderr
