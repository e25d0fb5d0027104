"""A program whose first attempt hangs in the way that its argument names, and the verdict that each way must get.

It runs on gloo or, with a GPU, on NCCL. Each line that a verdict names ends with a label.
"""

import re

from slurm_ft.core.events import Kind

PROGRAM = """
import ctypes, datetime, os, sys, threading, time
from pathlib import Path
import torch, torch.distributed as dist
from slurm_ft.train import report, report_phase

fault, *options = sys.argv[1:]
rank = int(os.environ["RANK"])
is_first_attempt = os.environ["SLURM_FT_ATTEMPT"] == "1"


class Numbers(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        if fault == "worker" and is_first_attempt and rank == 2 and index == 5:
            time.sleep(3600)  # read
        return index


def block_backend():
    if torch.cuda.is_available():
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        ctypes.CDLL(None).cudaLaunchHostFunc(stream, ctypes.CDLL(None).pause, None)
        return
    # A callback runs in one of gloo's two threads, if the others have yet to enter the collective.
    for _ in range(2):
        if rank != 2:
            while not Path("blocked").exists():
                time.sleep(0.01)
        future = dist.all_reduce(torch.ones(1), async_op=True).get_future()  # block
        if rank == 2:
            future.then(lambda _: threading.Event().wait())
    Path("blocked").touch()


def wait_for_all_dumps():
    run = Path(os.environ["SLURM_FT_RUN"])
    while len({path.name for path in run.glob("replicas/0/*/flight_records/*/rank_*")}) < dist.get_world_size():
        time.sleep(0.1)


def train():
    device = torch.device("cuda", rank) if torch.cuda.is_available() else torch.device("cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    metrics = dist.new_group()
    context = next((method for method in ("spawn", "forkserver") if method in options), "fork")
    workers = {"num_workers": 2, "multiprocessing_context": context} if fault == "worker" and rank == 2 else {}
    for step in map(int, torch.utils.data.DataLoader(Numbers(), **workers)):
        now = fault if is_first_attempt and step == 5 else None
        gradient, count = torch.ones(64, device=device), torch.ones(1, device=device)
        if now and "timeout" in options:
            for group in (None, metrics):
                dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=4), group)
        if now == "backend" and (rank == 2 or device.type == "cpu"):
            block_backend()
        if now == "sleep" and rank == 2:
            time.sleep(3600)
        if now == "late" and rank == 2:
            wait_for_all_dumps()
        if now == "freeze" and rank == 2:
            os.kill(os.getpid(), 19)
        if now == "operation" and rank == 2:
            dist.broadcast(count, 0, group=metrics)  # broadcast
        elif now == "size" and rank == 2:
            dist.all_reduce(gradient, group=metrics)  # size
        elif now != "skip" or rank != 2:
            dist.all_reduce(count, group=metrics)  # count
        dist.all_reduce(gradient)  # gradient
        loss = gradient.sum().item()
        if step > 1:  # a slow start is no hang
            report(step=step, loss=loss)
    report_phase("finished")  # under load, the exit can take longer than the tests' hang timeout


if __name__ == "__main__":
    try:
        train()
    finally:
        if "destroy" in options:
            dist.destroy_process_group()
"""

PLACES = {
    match[1]: f"train.py:{number}"
    for number, line in enumerate(PROGRAM.splitlines(), 1)
    if (match := re.search(r"  # (\w+)$", line))
}
MISSING = "rank 2 on {host} never entered all_reduce 6, which 2 ranks wait in ({count})"
MISMATCH = (
    "collective 6 does not match: rank 2 on {host} called %s, but ranks 0-1 called all_reduce on 1 Float ({count})"
)
VERDICTS = {
    "skip": MISSING + "; rank 2 waits in all_reduce 6 of another group ({gradient})",
    "sleep": MISSING,
    "late": MISSING,
    "operation": MISMATCH % "broadcast on 1 Float ({broadcast})",
    "size": MISMATCH % "all_reduce on 64 Float ({size})",
    "worker": MISSING + "; rank 2 on {host} waits for its DataLoader, with a worker in __getitem__ ({read})",
    "freeze": "2 ranks wait in all_reduce 6 ({count}); rank 2 on {host} did not answer",
}
ALL_ENTERED = (
    "all_reduce 6 (%s) is stuck although all its 3 ranks have entered it, which points to the network or a GPU"
)


def expected(fault, events):
    """Returns the verdict for a fault, in a run with these events."""
    (host,) = {event.data["host"] for event in events if event.kind is Kind.AGENT_JOINED}
    return VERDICTS[fault].format(host=host, **PLACES)
