"""The README's sbatch script in small: two replicas with FSDP on two GPUs each, judged against plain PyTorch."""

import re
import textwrap
from pathlib import Path

import pytest

import slurm_ft.train
from slurm_ft.core.events import Kind
from tests.gpus.cuda.batch_job import BatchJob
from tests.gpus.cuda.rig import ROOT
from tests.processes.train import narrow_llama

pytestmark = [pytest.mark.cluster, pytest.mark.compares, pytest.mark.timeout(1200)]

ASSETS = Path(slurm_ft.train.__file__).with_name("assets")
STEPS = 2000
"""The test stops the run long before."""
SYNC_STEPS = 2
IN_SMALL = {
    "--nodes=16": "--nodes=3",
    "--gpus-per-node=8": "--gpus-per-node=2",
    "--replicas 16 --min-replicas 12": "--replicas 2 --min-replicas 1 --spares 1",
    "runs/8b": "run",
    "llama3_8b --seq-len 8192": f"recorded_titan:paced_llama3_8b --seq-len 32 --steps {STEPS}",
    "assets/hf/Llama-3.1-8B": str(ASSETS),
    "data/": str(ASSETS),
}


def readme_script(mode):
    readme = (ROOT / "README.md").read_text()
    script = textwrap.dedent(re.search(r"^    #!/bin/bash\n(?:(?:    .*)?\n)+", readme, re.MULTILINE)[0])
    for old, new in (IN_SMALL | {"--mode per-step": mode}).items():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    return script


@pytest.fixture(autouse=True)
def configs_and_judges(rig, monkeypatch):
    rig.variables["PYTHONPATH"] = narrow_llama.FOLDER
    monkeypatch.syspath_prepend(narrow_llama.FOLDER)


def train_through_faults(job):
    """Kills a rank, aborts a communicator, loses a node, requeues the job, and stops it."""
    job.commits_together([1, 1])
    job.inject(1, "kill")
    job.commits_together([1, 2])

    job.inject(0, "comm-abort")
    job.until(Kind.INJECTED, where=lambda event: event.data["kind"] == "comm-abort")
    job.commits_together([1, 2], count=3)

    job.cluster.kill_host(job.events(Kind.AGENT_JOINED, 1)[-1].data["host"])
    job.commits_together([1, 3])

    job.call("scancel", "--signal=USR2", "--batch", job.id)  # as before the time limit
    job.until(Kind.RUN_STARTED, count=2)
    job.commits_together([2, 4])
    job.call("slurm-ft", "stop", "run")
    assert job.until(Kind.RUN_ENDED, count=2).data["code"] == 143

    assert len(job.events(Kind.RANKS_STARTED)) == 6, "a healthy replica was restarted"
    assert "AssertionError" not in job.logs()


def assert_exports(job, weights):
    import plain_llama
    import titan_records
    from safetensors.torch import load_file

    job.call("slurm-ft", "export", "run", "model")
    files = (job.rig.folder / "model").glob("*.safetensors")
    exported = {name: tensor for file in files for name, tensor in load_file(file).items()}
    expected = plain_llama.exported(weights)
    assert exported.keys() == expected.keys()
    titan_records.compare(exported, expected, "the exported model")


def test_per_step_mode_has_the_weights_of_plain_pytorch(rig, cluster):
    import per_step_judge

    job = BatchJob(rig, cluster, readme_script("--mode per-step"))
    train_through_faults(job)
    judge = per_step_judge.replay(job.run_folder, STEPS)
    assert {0} in judge.contributors, "the survivor has trained alone"
    assert judge.contributors[-1] == {0, 1}
    assert_exports(job, judge.weights[-1])


def test_diloco_has_the_weights_of_plain_pytorch(rig, cluster):
    import diloco_judge

    job = BatchJob(rig, cluster, readme_script(f"--mode diloco --sync-steps {SYNC_STEPS}"))
    train_through_faults(job)
    judge = diloco_judge.replay(job.run_folder, STEPS, SYNC_STEPS)
    assert [sync.healed for sync in judge.syncs].count({1}) >= 2
    assert judge.syncs[-1].contributors == {0, 1}
    assert_exports(job, judge.shared[-1])
