"""The README's sbatch script in small, its faults and its verdict. scripts/dev/gpu_check also runs it, on a real GPU.

The judges must be importable from `narrow_llama.FOLDER`.
"""

import re
import textwrap
from pathlib import Path

import slurm_ft.train
from slurm_ft.core.events import Kind

README = Path(__file__).parents[3] / "README.md"
ASSETS = Path(slurm_ft.train.__file__).with_name("assets")
STEPS = 2000
"""The job is stopped long before."""
SYNC_STEPS = 2
MODES = {"per-step": "--mode per-step", "diloco": f"--mode diloco --sync-steps {SYNC_STEPS}"}


def script(mode, config, gpus_per_node):
    """Returns the script for two replicas with FSDP on two GPUs each, and a spare node."""
    nodes = 2 // gpus_per_node
    in_small = {
        "--nodes=16": f"--nodes={2 * nodes + 1}",
        "--gpus-per-node=8": f"--gpus-per-node={gpus_per_node}",
        "--replicas 16 --min-replicas 12": f"--replicas 2 --nodes-per-replica {nodes} --min-replicas 1 --spares 1",
        "runs/8b": "run",
        "llama3_8b --seq-len 8192": f"{config} --seq-len 32 --steps {STEPS}",
        "assets/hf/Llama-3.1-8B": str(ASSETS),
        "data/": str(ASSETS),
        "--mode per-step": MODES[mode],
    }
    text = textwrap.dedent(re.search(r"^    #!/bin/bash\n(?:(?:    .*)?\n)+", README.read_text(), re.MULTILINE)[0])
    for old, new in in_small.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text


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
    assert {event.data["ranks"] for event in job.events(Kind.RANKS_STARTED)} == {2}
    assert "AssertionError" not in job.logs()


def _assert_exports(job, weights):
    import plain_llama
    import titan_records
    from safetensors.torch import load_file

    job.call("slurm-ft", "export", "run", "model")
    files = (job.rig.folder / "model").glob("*.safetensors")
    exported = {name: tensor for file in files for name, tensor in load_file(file).items()}
    expected = plain_llama.exported(weights)
    assert exported.keys() == expected.keys()
    titan_records.compare(exported, expected, "the exported model")


def judge_per_step(job):
    """Compares every update and the exported model with plain PyTorch. Returns the judge."""
    import per_step_judge

    judge = per_step_judge.replay(job.run_folder, STEPS)
    assert {0} in judge.contributors, "the survivor has trained alone"
    assert judge.contributors[-1] == {0, 1}
    _assert_exports(job, judge.weights[-1])
    return judge


def judge_diloco(job):
    """Compares every commit and the exported model with plain PyTorch. Returns the judge."""
    import diloco_judge

    judge = diloco_judge.replay(job.run_folder, STEPS, SYNC_STEPS)
    assert [sync.healed for sync in judge.syncs].count({1}) >= 2
    assert judge.syncs[-1].contributors == {0, 1}
    _assert_exports(job, judge.shared[-1])
    return judge
