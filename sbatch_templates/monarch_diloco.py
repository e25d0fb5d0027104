# torchtitan with DiLoCo on Monarch: one program allocates the nodes, and runs four replicas as actors.
# A killed replica restarts in place and heals from a peer while the others train. A lost node moves to the spare.
#
#     python monarch_diloco.py --gpus 8 --partition gpu    # from a login node; without Slurm, on this machine
#
# It needs the extra `monarch`. Other arguments go to `titan`, such as --config llama3_8b --seq-len 8192.

import argparse
import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

from slurm_ft import Allocation, Cluster, SlurmFTError

os.environ.setdefault("RUST_LOG", "warn")  # or the Lighthouse logs every quorum
os.environ.setdefault("HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY", "1s")  # how soon a dead process is noticed

from slurm_ft.monarch import Slot, SlurmFTJob  # it must precede monarch

# isort: split
import monarch.actor
from monarch.actor import Actor, current_rank, endpoint
from torchft.coordination import LighthouseServer


class Replica(Actor):
    @endpoint
    def free_endpoint(self, client: str) -> tuple[str, int]:
        """Returns this node's address on the route to the client, and a free port."""
        # The socket stays open, or another process could get the port during the imports. torch can still bind it.
        self.reservation = socket.socket()
        self.reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.reservation.bind(("", 0))
        with socket.socket(type=socket.SOCK_DGRAM) as route:
            route.connect((client, 9))
            return route.getsockname()[0], self.reservation.getsockname()[1]

    @endpoint
    def train(self, variables: dict[str, object], arguments: list[str]) -> None:
        rank = str(current_rank().rank)
        os.environ.update({name: str(value) for name, value in variables.items()}, RANK=rank, LOCAL_RANK=rank)
        from slurm_ft.train.titan import cli as titan

        if code := titan.main(arguments):
            raise RuntimeError(f"titan has exited with code {code}")


def train_replica(job: SlurmFTJob, slot: Slot, client: str, variables: dict[str, object], arguments: list[str]) -> None:
    """Monarch cannot repair a mesh, so each start gets new processes. Raises once the slot is given up."""
    while True:
        try:
            processes = slot.host_mesh.spawn_procs(per_host={"gpus": variables["WORLD_SIZE"]})
            replica = processes.spawn("replica", Replica)
            address, port = slot.race(replica.slice(gpus=0).free_endpoint.call_one(client))
            own = {"REPLICA_GROUP_ID": slot.number, "MASTER_ADDR": address, "MASTER_PORT": port}
            print(f"replica {slot.number} starts on {slot.host}", flush=True)
            slot.race(replica.train.call(variables | own, arguments))
            return
        except Exception as error:  # Monarch's errors have no common base class
            print(f"replica {slot.number} has failed: {error}", flush=True)
            slot = job.restart(slot, error)


def run(allocation: Allocation, options: argparse.Namespace, arguments: list[str]) -> None:
    monarch.actor.unhandled_fault_hook = lambda failure: None  # the default ends this program
    # Replicas must wait for each other for longer than they train between two synchronizations.
    lighthouse = LighthouseServer(bind=f"{allocation.address}:0", min_replicas=1, join_timeout_ms=240_000)
    job = SlurmFTJob({"replicas": options.replicas}, options.spares, allocation=allocation)
    variables = {
        "TORCHFT_LIGHTHOUSE": f"http://{allocation.address}:{lighthouse.address().rpartition(':')[2]}",
        "NUM_REPLICA_GROUPS": options.replicas,
        "WORLD_SIZE": options.gpus or options.processes,
        "LOCAL_WORLD_SIZE": options.gpus or options.processes,
    }
    print(f"training in {job.folder}", flush=True)
    with ThreadPoolExecutor(options.replicas) as pool, job:
        trainings = [
            pool.submit(train_replica, job, slot, allocation.address, variables, arguments) for slot in job.slots
        ]
        errors = [error for training in trainings if (error := training.exception())]
        if len(errors) == len(trainings):  # training succeeds as long as one replica finishes it
            raise errors[0]
    lighthouse.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--replicas", type=int, default=4, help="each has one node")
    parser.add_argument("--spares", type=int, default=1)
    parser.add_argument("--gpus", type=int, help="per node, each with one process")
    parser.add_argument("--processes", type=int, default=1, help="per node, without GPUs")
    parser.add_argument("--partition")
    parser.add_argument("--time", default="8:00:00")
    parser.add_argument("--shared", action="store_true", help="Cluster(shared=True), for a devcluster in /tmp")
    options, more = parser.parse_known_args()

    sbatch = {"partition": options.partition, "time": options.time, "gpus_per_node": options.gpus, "exclusive": True}
    with Cluster(shared=options.shared, **sbatch).allocate(options.replicas + options.spares, "diloco") as allocation:
        run(allocation, options, ["--mode", "diloco", "--sync-steps", "20", "--steps", "1000", *more])


if __name__ == "__main__":
    try:
        main()
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
