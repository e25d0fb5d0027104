"""The walk-through of docs/titan.md: a stock config survives three faults, and transformers loads the result."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import slurm_ft.train
from slurm_ft.core.events import Kind
from slurm_ft.train import last_save
from slurm_ft.train.patches.versions import find_version
from tests.processes.train import narrow_llama
from tests.support.requirements import needs_torchft

PAGE = (Path(__file__).parents[3] / "docs" / "titan.md").read_text()
ASSETS = Path(slurm_ft.train.__file__).with_name("assets")
VALIDATION = Path(__file__).with_name("programs") / "validation_loss.py"
FASTER_IMPORTS = "from slurm_ft.util.garbage import collect_rarely; collect_rarely()\n"


def documented_command(tokenizer):
    """Returns the page's arguments of `submit`, with a narrow model in float32: most CPUs emulate bfloat16."""
    line = re.search(r"slurm-ft submit (--replicas 2 .*)", PAGE.replace("\\\n", ""))[1]
    arguments = shlex.split(line.replace("--run-dir runs/llama", ""))
    config = arguments.index("llama3_8b_tiny")
    arguments[config] = "narrow_llama:paced_llama3_8b_tiny"
    if not find_version("torchtitan").startswith("0.3."):
        arguments[config] = "narrow_llama:paced_and_validated"
        arguments.remove("--validator.enable")
    arguments.insert(config + 1, f"--tokenizer-path={tokenizer}")
    return [f"--env=PYTHONPATH={narrow_llama.FOLDER}", *arguments, "--training.mixed_precision_param", "float32"]


def committed(job, attempt, replica=1):
    return job.until(Kind.COMMIT, replica, lambda e: e.data["committed"] and e.data["attempt"] >= attempt)


@pytest.mark.compares
@pytest.mark.usefixtures("impatient_cluster")
@needs_torchft
def test_the_tutorial_survives_a_rank_a_node_and_the_job(submit, devcluster, tmp_path):
    tokenizer = tmp_path / "tokenizer"
    tokenizer.symlink_to(ASSETS)
    command = documented_command(tokenizer)
    job = submit(*command, "--training.steps", "100000")
    committed(job, 1, replica=0)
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
        assert "unchecked, because it fails" not in job.output()
    finally:
        devcluster.revive_host(node)
    saved = last_save(job.run).step

    # With a tokenizer that only the job provides, `submit` does not import torchtitan to check the config again.
    tokenizer.unlink()
    setup = "--setup=" + shlex.join(["ln", "-sfn", str(ASSETS), str(tokenizer)])
    steps = str(saved + 12)
    # With a minimum of one, a replica can finish these few steps before the other has started.
    resumed = submit("--min-replicas=2", setup, *command, "--training.steps", steps, "--validator.freq", steps)
    output = resumed.finish(0)
    model = str(job.run / "titan" / "final" / f"step-{steps}")
    assert model in output and model in job.slurm_ft("report", str(job.run))
    logs = "".join(path.read_text() for path in job.run.glob("replicas/*/attempt_*/0.log"))
    assert int(re.search(r"resumed from the checkpoint of step (\d+)", logs)[1]) >= saved
    first, second = re.findall(rf"validate step: +{steps} +loss: +([\d.]+)", logs)
    script = FASTER_IMPORTS + VALIDATION.read_text()
    environ = {**os.environ, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "1"}
    result = subprocess.run([sys.executable, "-c", script, model], env=environ, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert float(first) == float(second) == pytest.approx(float(result.stdout), abs=0.0005)


@needs_torchft
def test_a_config_that_does_not_fit_is_refused_before_it_is_queued(submit):
    job = submit("--replicas", "2", "--ranks-per-node", "2", "--", "titan", "--config", "llama3_70b")
    assert "(tensor_parallel_degree=8) does not fit 2 ranks per replica" in job.finish(2)
    assert not job.run.exists()
