"""One training on two nodes, without torch: `entry_points.py ENTRY_POINT` runs it, and `rank` is one of its ranks.

Each rank has a checkpoint, and logs its steps to `steps-RANK`. The ranks wait after step PAUSE of their first attempt,
where the last one raises once the file `raise` exists.
"""

import contextlib
import os
import sys
import time
from pathlib import Path

PAUSE = 3
STEPS = 6


def train(resumes=True):
    from slurm_ft.train import report

    rank = os.environ["RANK"]
    checkpoint = Path(f"checkpoint-{rank}")
    start = int(checkpoint.read_text()) if resumes and checkpoint.exists() else 0
    for step in range(start + 1, STEPS + 1):
        checkpoint.write_text(str(step))
        with open(f"steps-{rank}", "a") as log:
            print(os.getpid(), step, file=log)
        report(step=step)
        while step == PAUSE and os.environ["SLURM_FT_ATTEMPT"] == "1":
            if rank == "1" and Path("raise").exists():
                raise RuntimeError("a bad moment")
            time.sleep(0.05)


class Resumable:
    """Like many projects' run_with_submitit.py, it resumes only if `checkpoint` has told it to."""

    def __init__(self, resumes=False):
        self.resumes = resumes

    def __call__(self):
        train(self.resumes)

    def checkpoint(self):
        import submitit

        return submitit.helpers.DelayedSubmission(Resumable(resumes=True))


def by_cluster():
    from slurm_ft import Cluster, ReplicaSpec, RunSpec
    from slurm_ft.errors import TryAgain

    replica = ReplicaSpec((sys.executable, __file__, "rank"), hosts=2)
    with contextlib.suppress(TryAgain):  # `result` does not wait for the requeued job
        Cluster(runs="runs", shared=True, time="30").submit(RunSpec("table", replica)).result()


def by_submitit():
    import submitit

    executor = submitit.AutoExecutor("logs", cluster="slurm_ft")
    executor.update_parameters(nodes=2, timeout_min=5)  # submitit takes a warning in so short a job for the time limit
    executor.submit(Resumable()).results()


def by_hydra():
    import hydra

    settings = ("nodes=2", "timeout_min=5", "max_num_timeout=1", "submitit_folder=logs")
    sys.argv[1:] = ["--multirun", "hydra/launcher=slurm_ft", *(f"hydra.launcher.{each}" for each in settings)]
    hydra.main(version_base=None)(lambda config: train())()


def train_as_rank():
    from slurm_ft.mesh import as_rank

    with as_rank():
        train()


def drive_mesh(allocation):
    with allocation.processes(restart="replica", run_dir="run") as mesh:
        while mesh.call(train_as_rank).get().failed():
            pass


def by_mesh():
    from slurm_ft import Cluster

    Cluster(shared=True, time="30", requeue=True).launch(drive_mesh, nodes=2).result()


{"rank": train, "cluster": by_cluster, "submitit": by_submitit, "hydra": by_hydra, "mesh": by_mesh}[sys.argv[1]]()
