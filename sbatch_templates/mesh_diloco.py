# torchtitan with DiLoCo on a process mesh: one program allocates the nodes, and runs four replicas as actors.
# A killed replica restarts in place and heals from a peer while the others train. A lost node moves to the spare.
#
#     python mesh_diloco.py --gpus 8 --partition gpu            # from a login node; without Slurm, on this machine
#     python mesh_diloco.py --gpus 8 --partition gpu --detach   # the same, in a job that outlasts your login
#     slurm-ft inject --replica 1 --kind kill                   # from another shell; then: slurm-ft report
#
# Other arguments go to `titan`, such as --config llama3_8b. The default is a model that trains on CPUs.

import argparse
import asyncio
import os
import sys

from slurm_ft import Actor, Allocation, Cluster, SlurmFTError, endpoint
from slurm_ft.mesh import ActorMesh, SupervisionError, as_rank
from slurm_ft.train.titan import cli as titan


class Replica(Actor):
    """Each process has one. A restarted process creates it again."""

    def __init__(self, lighthouse: str, arguments: list[str]) -> None:
        self.lighthouse = lighthouse
        self.arguments = arguments

    @endpoint
    def train(self) -> None:
        with as_rank(self.lighthouse):
            sys.exit(titan.main(self.arguments))


async def train_replica(replica: ActorMesh) -> None:
    """The mesh restarts lost processes, and a call waits for that. It raises once the restart budget is used up."""
    while True:
        results = await replica.train.call()
        if not any(isinstance(error, SupervisionError) for _, error in results.failed()):
            results.check()
            return


async def train_all(replicas: ActorMesh) -> None:
    """Training succeeds as long as one replica finishes it."""
    trainings = [train_replica(replicas.slice(replica=number)) for number in range(replicas.sizes["replica"])]
    errors = [error for error in await asyncio.gather(*trainings, return_exceptions=True) if error]
    if len(errors) == len(trainings):
        raise errors[0]


def run(allocation: Allocation, options: argparse.Namespace, arguments: list[str]) -> None:
    os.environ.setdefault("RUST_LOG", "warn")  # or the Lighthouse logs every quorum
    from torchft.coordination import LighthouseServer

    # Replicas must wait for each other for longer than they train between two synchronizations.
    lighthouse = LighthouseServer(bind=f"{allocation.address}:0", min_replicas=1, join_timeout_ms=240_000)
    url = f"http://{allocation.address}:{lighthouse.address().rpartition(':')[2]}"
    try:
        with allocation.processes(
            per_host={"gpu": options.gpus or options.processes},
            replicas=options.replicas,
            spares=options.spares,
            name="diloco",
            preload=titan.PRELOAD,  # so that a restart need not import them
        ) as mesh:
            print(f"training in {mesh.folder}", flush=True)
            asyncio.run(train_all(mesh.spawn("replica", Replica, url, arguments)))
    finally:
        lighthouse.shutdown()
    print(f"finished; see `slurm-ft report {mesh.folder}`")


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--replicas", type=int, default=4, help="each has one node")
    parser.add_argument("--spares", type=int, default=1)
    parser.add_argument("--gpus", type=int, help="per node, each with one process")
    parser.add_argument("--processes", type=int, default=1, help="per node, without GPUs")
    parser.add_argument("--partition")
    parser.add_argument("--time", default="8:00:00")
    parser.add_argument("--shared", action="store_true", help="Cluster(shared=True), for a devcluster in /tmp")
    parser.add_argument("--detach", action="store_true", help="run this program in the job, and return at once")
    options, more = parser.parse_known_args()
    arguments = ["--mode", "diloco", "--sync-steps", "20", "--steps", "1000", *more]

    sbatch = {"partition": options.partition, "time": options.time, "gpus_per_node": options.gpus, "exclusive": True}
    cluster = Cluster(shared=options.shared, **sbatch)
    nodes = options.replicas + options.spares
    if options.detach:
        job = cluster.launch(run, options, arguments, nodes=nodes, name="diloco")
        print(f"submitted job {job.job_id}; its output goes to {job.paths.stdout}")
        return
    with cluster.allocate(nodes, name="diloco") as allocation:
        run(allocation, options, arguments)


if __name__ == "__main__":
    try:
        main()
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
