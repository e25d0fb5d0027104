# torchtitan with DiLoCo on a process mesh. submitit allocates the nodes, and a controller on the first one supervises a
# replica on each. A failed replica restarts inside the allocation, and heals from a peer while the others train.
#
#     python mesh_diloco.py                        # a model that trains on CPUs; without Slurm, on this machine
#     python mesh_diloco.py --detach --gpus 8 --config llama3_8b --tokenizer-path Llama-3.1-8B --dataset-path c4
#     slurm-ft inject --replica 1 --kind kill      # from another shell; then: slurm-ft report

import argparse
import asyncio
import contextlib
import os
import sys

from slurm_ft import Allocation, Cluster, ProcessMesh, ReplicaSpec, SlurmFTError
from slurm_ft.mesh import MeshFailure, SupervisionError, TrainingFinished, as_rank
from slurm_ft.submit.titan_check import check_titan
from slurm_ft.train.titan import cli as titan


def train(arguments: list[str]) -> None:
    with as_rank():
        sys.exit(titan.main(arguments))


async def keep_training(replica: ProcessMesh, arguments: list[str]) -> None:
    with contextlib.suppress(MeshFailure, TrainingFinished):  # the others can finish without this replica
        while True:
            with contextlib.suppress(SupervisionError):  # the next call waits for its restart
                (await replica.call(train, arguments)).check()
                return


async def run(allocation: Allocation, options: argparse.Namespace, arguments: list[str]) -> None:
    with allocation.processes(
        per_host={"gpu": options.gpus or options.processes},
        replicas=options.replicas,
        spares=options.spares,
        name="diloco",
        preload=(*titan.PRELOAD, "slurm_ft.train.titan"),  # so that a restart need not import them
        restart="replica",
        run_dir=options.run_dir,
    ) as mesh:
        print(f"training in {mesh.folder}", flush=True)
        await asyncio.gather(*(keep_training(mesh.slice(replica=n), arguments) for n in range(options.replicas)))
    print(f"finished; see `slurm-ft report {mesh.folder}`")


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False, epilog="Other arguments go to `titan`.")
    parser.add_argument("--replicas", type=int, default=4, help="each has one node")
    parser.add_argument("--spares", type=int, default=1)
    parser.add_argument("--gpus", type=int, help="per node, each with one process")
    parser.add_argument("--processes", type=int, default=1, help="per node, without GPUs")
    parser.add_argument("--partition")
    parser.add_argument("--time", default="8:00:00")
    parser.add_argument("--run-dir", help="the run folder; pass an earlier one to resume")
    parser.add_argument("--shared", action="store_true", help="Cluster(shared=True), for a devcluster in /tmp")
    parser.add_argument("--detach", action="store_true", help="run in a job that is requeued until the training ends")
    options, more = parser.parse_known_args()
    arguments = ["--mode", "diloco", "--sync-steps", "20", "--steps", "1000", *more]
    if options.gpus:  # for Llama 3 8B on MI300; `slurm-ft docs settings` lists the other profiles
        os.environ.setdefault("SLURM_FT_SITE", "mi300x-infiniband")
        arguments = ["--seq-len", "8192", *arguments]
    check_titan(ReplicaSpec(("titan", *arguments), ranks_per_host=options.gpus or options.processes), options.replicas)

    sbatch = {"partition": options.partition, "time": options.time, "gpus_per_node": options.gpus}
    cluster = Cluster(shared=options.shared, exclusive=True, mem=0, requeue=options.detach, **sbatch)
    nodes = options.replicas + options.spares
    if options.detach:
        job = cluster.launch(lambda *args: asyncio.run(run(*args)), options, arguments, nodes=nodes, name="diloco")
        print(f"submitted job {job.job_id}; its output goes to {job.paths.stdout}")
        return
    with cluster.allocate(nodes, name="diloco") as allocation:
        asyncio.run(run(allocation, options, arguments))


if __name__ == "__main__":
    try:
        main()
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
