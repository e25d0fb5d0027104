"""The verdict of scripts/dev/gpu_check on a training, and its end when it is cut off. Both on CPUs."""

import json
import os
import signal
import subprocess
import sys

import pytest
from gpu_parts import faults
from gpu_parts.runs import FOLDER, Run
from gpu_parts.sizes import SIZES

from slurm_ft.util import procfs
from tests.gpus.native.gpu_check_script import SCRIPT, rows
from tests.support.waiting import STARTUP, wait_until


@pytest.mark.parametrize("trained_batch", [6, 4])
def test_judge_notices_a_missing_share_of_the_batch(tmp_path, trained_batch):
    from gpu_parts.programs import llama

    trial = faults.TRIALS["kills of ddp"]
    fingerprint = llama.plain_fingerprints(SIZES["tiny"], trained_batch, 3)[-1]
    record = {"kind": "step", "replica": 1, "attempt": 2, "step": 3, "fingerprint": fingerprint}
    with Run(tmp_path / "run") as run:
        (run.folder / "records.jsonl").write_text(json.dumps(record) + "\n")
        if trained_batch == trial.global_batch:
            assert faults.judge(run, trial).startswith("3 steps are within")
        else:
            with pytest.raises(AssertionError, match=r"replica 1, attempt 2 are off by .* after step 3"):
                faults.judge(run, trial)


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
