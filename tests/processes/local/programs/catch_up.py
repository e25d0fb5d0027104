"""A plain torchft training whose restarted ranks compile and receive state only when the test lets them.

Usage: catch_up.py diloco|localsgd|per-step. Each rank appends a line of JSON to `trace` for every training step.
"""

import hashlib
import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torchft
import torchft.local_sgd
from torch.overrides import TorchFunctionMode

from slurm_ft.train import report
from slurm_ft.train.replicas.healing.catch_up import joiner, provider
from slurm_ft.train.replicas.healing.transport import PeerTransport
from slurm_ft.train.replicas.healing.transport.receiver import IncomingState

MODE = sys.argv[1]
FOLDER = Path(os.environ["RUN_TEST"])
REPLICA, ATTEMPT, RANK = (int(os.environ[name]) for name in ("SLURM_FT_REPLICA", "SLURM_FT_ATTEMPT", "RANK"))
GROUP_TIMEOUT = 6
joiner.MIN_OVERLAP = float(os.environ.get("MIN_OVERLAP", 0))


def trace(kind, **fields):
    with open(FOLDER / "trace", "a") as file:
        file.write(json.dumps({"kind": kind, "replica": REPLICA, "attempt": ATTEMPT, "rank": RANK, **fields}) + "\n")


def digest(tensors):
    return hashlib.sha1(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()


def hold(name):
    if ATTEMPT > 1 and not (FOLDER / name).exists():
        trace(name)
        while not (FOLDER / name).exists():
            time.sleep(0.05)


def slow_chunk(self, *arguments, take=IncomingState.take_chunk):
    before = self.bytes_received
    if MODE != "per-step":
        hold("transfer")
    take(self, *arguments)
    if MODE == "per-step" and ATTEMPT > 1 and self.bytes_received > before:
        time.sleep(3 * GROUP_TIMEOUT / self.partial.data.chunks)  # with two connections, 1.5 timeouts in all


class CountCopies(TorchFunctionMode):
    """Traces the bytes of each copied matrix."""

    def __torch_function__(self, function, types, arguments=(), options=None):
        result = function(*arguments, **options or {})
        if function.__name__ in ("clone", "to", "copy_", "contiguous") and result.ndim == 2:
            source = arguments[1 if function.__name__ == "copy_" else 0]
            if result.data_ptr() != source.data_ptr():
                trace("copy", bytes=result.nbytes)
        return result


def count_copies(owner, name):
    original = getattr(owner, name)

    def counted(*arguments):
        with CountCopies():
            return original(*arguments)

    setattr(owner, name, counted)


def choose_copy(*arguments, choose=joiner.Joiner._choose_copy):
    trace("request")
    return choose(*arguments)


joiner.Joiner._choose_copy = choose_copy
count_copies(provider.Provider, "count_step")
count_copies(torchft.Manager, "_manager_state_dict")
count_copies(torchft.Manager, "_apply_pending_state_dict")
count_copies(PeerTransport, "_serve")
IncomingState.take_chunk = slow_chunk
torch.manual_seed(0)
model = net = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Linear(32, 32))
if int(os.environ["WORLD_SIZE"]) > 1:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(model)
inner = optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(10 * REPLICA + RANK)
transport = PeerTransport(timedelta(seconds=60), host="127.0.0.1", connections=2, chunk_bytes=256)
manager = torchft.Manager(
    pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=GROUP_TIMEOUT if MODE == "per-step" else 60)),
    state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
    load_state_dict=lambda state: (model.load_state_dict(state["model"]), inner.load_state_dict(state["inner"])),
    min_replica_size=1,
    use_async_quorum=False,
    init_sync=False,
    replica_id=f"replica_{REPLICA}",
    checkpoint_transport=transport if MODE == "per-step" else None,
)
if MODE == "diloco":
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9)
    torchft.local_sgd.DiLoCo(manager, [model], inner, outer, 4).__enter__()
elif MODE == "localsgd":
    torchft.local_sgd.LocalSGD(manager, model, inner, 4).__enter__()
else:
    net = torchft.DistributedDataParallel(manager, model)
    optimizer = torchft.Optimizer(manager, inner)
trained = {}
inner.register_step_pre_hook(lambda *_: trained.clear())
start_quorum = manager.start_quorum
manager.start_quorum = lambda: (trained.update(before=digest(model.parameters())), start_quorum())

for step in range(1, 10**6):
    syncs = manager.syncs
    heals = manager.heals
    optimizer.zero_grad()
    hold("compile")
    time.sleep(0.15)
    net(torch.randn(4, 32)).pow(2).mean().backward()
    optimizer.step()
    report(step=step)
    moments = digest(value for state in inner.state.values() for value in state.values())
    kind = "step" if manager.syncs == syncs else "commit" if manager.committed else "failed"
    trained["overlap"] = transport.overlap
    trained["offered"] = manager._catch_up.provider._state_offer.step
    trained["received"] = manager._checkpoint_transport.bytes_received
    weights = digest(model.parameters())
    healed = manager.heals > heals
    trace(kind, sync_step=manager.current_step(), weights=weights, moments=moments, healed=healed, **trained)
