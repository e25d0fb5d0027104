"""The rank program of scripts/bench/heal: healing_rank.py peer|http|pg NODE_BYTES SECONDS FAST_LINKS LOG.

It trains until a restarted replica has contributed to a step, and appends what happens to LOG as JSON lines.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import xxhash
from torchft import ProcessGroupGloo
from torchft.checkpointing.http_transport import HTTPTransport
from torchft.checkpointing.pg_transport import PGTransport

from slurm_ft.train.ft import Manager, PeerTransport
from slurm_ft.train.runtime.communication.address import state_address
from slurm_ft.train.runtime.rank_info import RankInfo

KIND = sys.argv[1]
NODE_BYTES = int(sys.argv[2])
SECONDS = float(sys.argv[3])
FAST_LINKS = sys.argv[4].split(",")
LOG = Path(sys.argv[5])
INFO = RankInfo.from_environ()
RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
TENSORS = 96
TIMEOUT = timedelta(seconds=60 if KIND == "peer" else 3600)  # torchft's transports must finish within it

State = dict[str, torch.Tensor]


def record(what: str, **fields: Any) -> None:
    who = {"replica": INFO.replica, "rank": RANK, "restarted": INFO.is_restart, "pid": os.getpid()}
    with LOG.open("a") as file:
        file.write(json.dumps({"what": what, "t": time.time(), **who, **fields}) + "\n")


def timed(receive: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a transport's method. The records also prove that the Manager has used this transport."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        step = inspect.signature(receive).bind(*args, **kwargs).arguments["step"]
        began = time.time()
        try:
            return receive(*args, **kwargs)
        finally:
            record("receive", method=receive.__name__, step=step, began=began)

    return wrapper


def make_state() -> State:
    """A restarted rank starts from zeros, so that it has no chunk in common with its donor."""
    elements = NODE_BYTES // RANKS // TENSORS // torch.float32.itemsize
    torch.manual_seed(RANK)
    fill = torch.zeros if INFO.is_restart else torch.rand
    return {f"tensor{number}": fill(elements) for number in range(TENSORS)}


def make_transport(group: ProcessGroupGloo, state: State) -> Any:
    if KIND == "http":
        return HTTPTransport(TIMEOUT, num_chunks=0)
    if KIND == "pg":
        os.environ["GLOO_SOCKET_IFNAME"] = ",".join(FAST_LINKS[RANK % len(FAST_LINKS) :: RANKS])
        in_place = {"user": {"default": state}}
        return PGTransport(group, TIMEOUT, torch.device("cpu"), state_dict=lambda: in_place)
    transport = PeerTransport(TIMEOUT, host=state_address(os.environ))
    transport.prefetch = timed(transport.prefetch)
    return transport


def make_manager(state: State) -> Manager:
    def load(received: State) -> None:
        for name, tensor in state.items():
            if tensor.data_ptr() != received[name].data_ptr():
                tensor.copy_(received[name])

    group = ProcessGroupGloo(timeout=TIMEOUT)
    transport = make_transport(group, state)
    transport.recv_checkpoint = timed(transport.recv_checkpoint)
    manager = Manager(
        pg=group,
        min_replica_size=1,
        state_dict=lambda: state,
        load_state_dict=load,
        init_sync=False,
        timeout=TIMEOUT,
        replica_id=f"replica_{INFO.replica}",
        checkpoint_transport=transport,
    )
    if KIND == "peer":
        manager.receive_in_place()
    return manager


def train(manager: Manager, state: State) -> None:
    while True:
        manager.start_quorum()
        time.sleep(SECONDS)
        # torchft zeroes the gradient of a healing replica, so the average is positive from the step after the heal.
        gradient = torch.tensor([float(INFO.is_restart)])
        manager.allreduce(gradient).wait()
        committed = manager.should_commit()
        record("vote", step=manager.current_step(), committed=committed)
        if committed:
            for tensor in state.values():
                tensor.add_(1.0)  # like an optimizer, it outdates every chunk that was prefetched
            if gradient.item() > 0:
                return


def peak_bytes() -> int:
    """The kernel's high-water mark misses no short peak, as sampling would. Mapped libraries do not count."""
    rows = (line.split() for line in Path("/proc/self/status").read_text().splitlines())
    sizes = {row[0]: 1024 * int(row[1]) for row in rows if row[-1] == "kB"}
    return sizes["VmHWM:"] - sizes["RssFile:"]


def main() -> None:
    record("imported")
    state = make_state()
    record("allocated")
    manager = make_manager(state)
    record("ready")
    while LOG.read_text().count('"ready"') < 2 * RANKS:  # or the later replica would begin with a heal
        time.sleep(0.05)
    train(manager, state)
    checksum = xxhash.xxh3_128()
    for tensor in state.values():
        checksum.update(tensor.numpy())
    record("end", step=manager.current_step(), checksum=checksum.hexdigest(), peak_bytes=peak_bytes())
    manager.shutdown(wait=False)


if __name__ == "__main__":
    main()
