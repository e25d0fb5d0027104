"""One training of two replicas, as a rank (`rank`) or on a mesh (`launch SPARES` or `allocate SPARES`).

Each replica logs its steps to `steps-REPLICA`, and trains until the file `enough` exists.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from slurm_ft import Cluster, Policy, SlurmFTError
from slurm_ft.mesh import as_rank
from slurm_ft.train import last_save, on_save, report


def save(step):
    time.sleep(float(os.environ.get("SAVE_SECONDS", "0")))
    Path(f"saved-{os.environ['SLURM_FT_REPLICA']}-{step}").touch()


def train():
    replica = os.environ["SLURM_FT_REPLICA"]
    on_save(save, every=int(os.environ["SAVE_EVERY"]))
    step = last.step if (last := last_save()) else 0
    while not Path("enough").exists():
        step += 1
        time.sleep(0.1)
        while Path(f"loop-{os.getpid()}").exists():
            time.sleep(0.1)
        with open(f"steps-{replica}", "a") as log:
            print(os.getpid(), step, os.environ["SLURMD_NODENAME"], file=log)
        report(step=step)


def train_as_rank():
    with as_rank():
        train()


def keep_training(replica):
    while replica.call(train_as_rank).get().failed():
        pass


def main(allocation, spares):
    Path("client").write_text(str(os.getpid()))
    shape = {"replicas": 2, "spares": spares, "policy": Policy(min_replicas=2)}
    with ThreadPoolExecutor() as pool, allocation.processes(restart="replica", run_dir="run", **shape) as mesh:
        list(pool.map(keep_training, [mesh.slice(replica=number) for number in range(2)]))
    Path("finished").touch()


if sys.argv[1] == "rank":
    train()
else:
    spares = int(sys.argv[2])
    cluster = Cluster(shared=True, partition="low", time="30", exclusive=True, requeue=True)
    try:
        if sys.argv[1] == "launch":
            cluster.launch(main, spares, nodes=2 + spares)
        else:
            with cluster.allocate(2 + spares) as allocation:
                main(allocation, spares)
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
