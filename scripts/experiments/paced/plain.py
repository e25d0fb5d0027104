"""Trains with unpatched torchft and its own Lighthouse. slurm-ft only restarts the process."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from datetime import timedelta
from typing import Any

from paced.clock import Clock

WIDTH = 256
TIMEOUT = timedelta(seconds=60)
"""torchft's default. Only the quorum gets longer, or the join timeout would end the replicas that wait."""


def main() -> None:
    began = time.monotonic()
    import torch
    import torchft
    from torchft.local_sgd import DiLoCo

    from paced.rates import Rates

    assert torchft.Manager.__module__ == "torchft.manager"
    clock = Clock(elapsed=time.monotonic() - began)  # `titan` has its imports preloaded
    settings = clock.settings
    per_step = settings["mode"] == "per-step"
    replica = int(os.environ["REPLICA_GROUP_ID"])
    heals = [0]
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH)).cuda()
    torch.manual_seed(1 + replica)
    inner = torch.optim.AdamW(model.parameters())
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    rates = Rates(sum(weight.nbytes for weight in model.parameters()), settings["transfer"])

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["inner"])
        heals[0] += 1

    # Otherwise torch's watchdog would end the survivors of a failed collective.
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="0", TORCH_NCCL_DUMP_ON_TIMEOUT="0")
    store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupNCCL(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
        min_replica_size=settings["min_replicas"],
        use_async_quorum=per_step,
        init_sync=False,
        timeout=TIMEOUT,
        quorum_timeout=10 * TIMEOUT,
        store_port=store.port,
        lighthouse_addr=settings["lighthouse"],
        replica_id=f"replica_{replica}",
    )

    def average_in_pass(weight: torch.Tensor) -> None:
        clock.on_all_reduce_in_pass()
        manager.allreduce(weight.grad).wait()

    for weight in model.parameters() if per_step else ():
        weight.register_post_accumulate_grad_hook(average_in_pass)
    optimizer = torchft.Optimizer(manager, inner) if per_step else inner
    with contextlib.nullcontext() if per_step else DiLoCo(manager, [model], inner, outer, settings["sync_steps"]):
        rates.slow_down_torch()
        while True:
            step = manager.current_step()
            before = heals[0]
            optimizer.zero_grad()
            clock.start_pass()
            model(torch.randn(2, WIDTH, device="cuda")).pow(2).mean().backward()
            clock.wait_for_gpu()
            optimizer.step()
            if manager.current_step() > step and manager.errored() is None:
                profile = rates.take_profile()
                clock.committed(manager.current_step(), heals[0] > before, model.parameters(), profile=profile)


if __name__ == "__main__":
    if os.environ.pop("SLURM_FT_SOCKET", None):  # start again without slurm-ft's patches
        os.execv(sys.executable, [sys.executable, "-m", "paced.plain"])
    main()
