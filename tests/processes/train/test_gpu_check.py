"""The verdict of scripts/dev/gpu_check on a training, and its end when it is cut off. Both on CPUs."""

import itertools
import os
import signal
import subprocess
import sys

import pytest
from gpu_parts import faults
from gpu_parts.runs import FOLDER
from gpu_parts.sizes import SIZES

from slurm_ft.util import procfs
from tests.gpus.native.gpu_check_script import SCRIPT, rows
from tests.support.waiting import STARTUP, wait_until


def judge_notices_a_missing_share_of_the_batch():
    from gpu_parts.programs import llama

    def third_step(global_batch):
        *_, fingerprint = itertools.islice(llama.plain_fingerprints(SIZES["tiny"], global_batch), 3)
        return [{"replica": 1, "attempt": 2, "step": 3, "fingerprint": fingerprint}]

    judge = faults.Judge(global_batch=6)
    assert judge.verdict(third_step(6)).startswith("3 steps are within")
    with pytest.raises(AssertionError, match=r"replica 1, attempt 2 are off by .* after step 3"):
        judge.verdict(third_step(4))


def test_judge_notices_a_missing_share_of_the_batch(in_fork):
    in_fork(judge_notices_a_missing_share_of_the_batch)


def processes_below(folder):
    found = []
    for pid in procfs.pids():
        try:
            if procfs.environ(pid).get(FOLDER, "").startswith(str(folder)):
                found.append(pid)
        except OSError:
            continue
    return found


def test_cut_off_check_keeps_its_rows_and_ends_its_training(tmp_path):
    table = tmp_path / "gpu_check.md"
    command = [sys.executable, SCRIPT, "--only=keep with ddp", "--rehearse"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"CUDA_VISIBLE_DEVICES": ""}) as check:
        try:
            has_exited = lambda: check.poll() is not None  # noqa: E731
            wait_until(lambda: table.exists() and rows(table.read_text()), STARTUP, "the first row", has_exited)
            assert processes_below(tmp_path)
        finally:
            check.terminate()
    assert check.returncode == 128 + signal.SIGTERM
    results = rows(table.read_text())
    assert "of plain PyTorch" in results["faults: keep with ddp: 1, kill"][1]
    assert results["faults: keep with ddp"] == ("failed", "it was cut off")
    assert processes_below(tmp_path) == []
