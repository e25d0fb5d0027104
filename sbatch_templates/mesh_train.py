# Your own PyTorch model on a process mesh. Each replica trains with DDP on one node. A failed replica restarts inside
# the job, and copies the state of a peer while the other replicas train.
#
#     python mesh_train.py --cluster local                     # two replicas of two processes, on this machine
#     python mesh_train.py --replicas 4 --spares 1 --gpus 8    # on Slurm, from a shared file system
#     slurm-ft inject --replica 1 --kind kill                  # from another shell; then: slurm-ft report

import argparse
import asyncio
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from slurm_ft import Allocation, Cluster, Policy, ProcessMesh
from slurm_ft.mesh import MeshFailure, SupervisionError, TrainingFinished, as_rank
from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, report


def make_model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 1))


def make_dataset() -> TensorDataset:
    inputs = torch.randn(10_000, 32, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))


def train(options: argparse.Namespace, checkpoints: Path) -> None:
    with as_rank():
        device = torch.device("cpu")
        if options.gpus:
            device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
            torch.cuda.set_device(device)
        dist.init_process_group(None if options.gpus else "gloo")
        model = DistributedDataParallel(make_model().to(device))
        optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters(), lr=1e-3))

        loader = GlobalBatchLoader(make_dataset(), 32, optimizer)
        for _ in optimizer.steps(options.steps, folder=checkpoints):
            for x, y in loader:  # this process's micro-batches of one step
                loss = torch.nn.functional.mse_loss(model(x.to(device)), y.to(device))
                loss.backward()
            optimizer.step()
            report(loss=loss.item())

        dist.destroy_process_group()


async def keep_training(replica: ProcessMesh, options: argparse.Namespace, checkpoints: Path) -> None:
    while True:
        try:
            results = await replica.call(train, options, checkpoints)
            results.check()  # raises the errors of the processes
            return
        except SupervisionError:  # the replica restarts, and the next call waits for it
            continue
        except (MeshFailure, TrainingFinished):  # the other replicas finish without this replica
            return


async def run(allocation: Allocation, options: argparse.Namespace) -> Path:
    with allocation.processes(
        per_host={"gpu": options.gpus or 2},  # the processes on each node, also without GPUs
        replicas=options.replicas,
        spares=options.spares,
        restart="replica",
        preload=("torch", "torch._dynamo", "torchft"),
        policy=Policy(min_replicas=options.min_replicas),
        name="train",
        run_dir=options.run_dir,
    ) as mesh:
        checkpoints = mesh.folder / "checkpoints"
        replicas = [mesh.slice(replica=n) for n in range(options.replicas)]
        await asyncio.gather(*(keep_training(replica, options, checkpoints) for replica in replicas))
    return checkpoints / "final"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--replicas", type=int, default=2, help="each has one node")
    parser.add_argument("--min-replicas", type=int, default=1, help="with fewer replicas, training pauses")
    parser.add_argument("--spares", type=int, default=0, help="nodes that replace failed nodes")
    parser.add_argument("--gpus", type=int, help="per node; without it, each node has two processes on CPUs")
    parser.add_argument("--cluster", choices=("auto", "slurm", "local"), default="auto")
    parser.add_argument("--run-dir", help="the run folder; pass an existing folder to resume")
    options = parser.parse_args()

    # Add other sbatch options here, such as partition="gpu" and account="ml".
    cluster = Cluster(options.cluster, gpus_per_node=options.gpus, exclusive=True, mem=0, time="8:00:00", requeue=True)
    nodes = options.replicas + options.spares
    job = cluster.launch(lambda allocation: asyncio.run(run(allocation, options)), nodes=nodes, name="train")
    print(f"submitted job {job.job_id}", flush=True)
    print(f"the model is in {job.result()}")


if __name__ == "__main__":
    main()
