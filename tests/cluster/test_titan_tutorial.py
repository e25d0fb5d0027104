"""The walk-through of docs/titan.md: a stock config survives three faults, and transformers loads the result."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.train import last_save
from tests.cluster.test_training import submit  # noqa: F401

PAGE = (Path(__file__).parents[2] / "docs" / "titan.md").read_text()


def documented_command():
    line = re.search(r"slurm-ft submit (--replicas 2 .*)", PAGE.replace("\\\n", ""))[1]
    return shlex.split(line.replace("--run-dir runs/llama", ""))


def committed(job, attempt):
    return job.until(Kind.COMMIT, 1, lambda e: e.data["committed"] and e.data["attempt"] >= attempt)


def test_the_tutorial_survives_a_rank_a_node_and_the_job(submit, devcluster, tmp_path):  # noqa: F811
    job = submit(*documented_command(), "--training.steps", "100000")
    committed(job, 1)
    job.kill_rank(1)
    committed(job, 2)
    node = job.events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    devcluster.kill_host(node)
    try:
        committed(job, 3)
        moved = job.events(Kind.COMMIT, 0)[-1].data["train_step"]
        job.wait_until(lambda: (last := last_save(job.run)) and last.step >= moved, "a checkpoint")
        job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]
        subprocess.run(["scancel", "--signal=KILL", job_id], env=job.environ, check=True, timeout=60)
        job.output()
    finally:
        devcluster.revive_host(node)
    saved = last_save(job.run).step

    steps = str(saved + 12)
    # With a minimum of one, a replica can finish these few steps before the other has started.
    resumed = submit("--min-replicas=2", *documented_command(), "--training.steps", steps, "--validator.freq", steps)
    output = resumed.finish(0)
    model = str(job.run / "titan" / "final" / f"step-{steps}")
    assert model in output and model in job.slurm_ft("report", str(job.run))
    logs = "".join(path.read_text() for path in job.run.glob("replicas/*/attempt_*/0.log"))
    assert int(re.search(r"resumed from the checkpoint of step (\d+)", logs)[1]) >= saved
    first, second = re.findall(rf"validate step: +{steps} +loss: +([\d.]+)", logs)
    script = re.search(r"```python\n(.*?)```", PAGE, re.DOTALL)[1]
    environ = {**os.environ, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "1"}
    result = subprocess.run([sys.executable, "-c", script, model], env=environ, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert float(first) == float(second) == pytest.approx(float(result.stdout), abs=0.005)


def test_a_config_that_does_not_fit_is_refused_before_it_is_queued(submit):  # noqa: F811
    job = submit("--replicas", "2", "--ranks-per-node", "2", "--", "titan", "--config", "llama3_70b")
    assert "(tensor_parallel_degree=8) does not fit 2 ranks per replica" in job.finish(2)
    assert not job.run.exists()
