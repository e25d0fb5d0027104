"""DiLoCo with unpatched torchft and its own Lighthouse. slurm-ft only restarts the process."""

from __future__ import annotations

import os
import sys
import time
from datetime import timedelta
from typing import Any

from paced.clock import Clock


def main() -> None:
    began = time.monotonic()
    import torch
    import torchft
    from torchft.local_sgd import DiLoCo

    assert torchft.Manager.__module__ == "torchft.manager"
    clock = Clock(startup=time.monotonic() - began)  # `titan` has its imports preloaded
    settings = clock.settings
    replica = int(os.environ["REPLICA_GROUP_ID"])
    heals = [0]
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(256, settings["parameters"] // 512), torch.nn.Linear(settings["parameters"] // 512, 256)
    )
    torch.manual_seed(1 + replica)
    inner = torch.optim.AdamW(model.parameters(), fused=True)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["inner"])
        heals[0] += 1

    store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], 0, is_master=True, wait_for_workers=False)
    timeout = timedelta(seconds=settings["timeout"])
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timeout),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
        min_replica_size=1,
        use_async_quorum=False,
        init_sync=False,
        timeout=timeout,
        quorum_timeout=10 * timeout,
        store_port=store.port,
        lighthouse_addr=settings["lighthouse"],
        replica_id=f"replica_{replica}",
    )
    with DiLoCo(manager, [model], inner, outer, settings["sync_steps"]):
        while True:
            with clock.training_step():
                inner.zero_grad()
                model(torch.randn(2, 256)).pow(2).mean().backward()
            step = manager.current_step()
            before = heals[0]
            inner.step()
            if manager.current_step() > step and manager.errored() is None:
                clock.committed(manager.current_step(), heals[0] > before, model.parameters())


if __name__ == "__main__":
    if os.environ.pop("SLURM_FT_SOCKET", None):  # start again without slurm-ft's patches
        os.execv(sys.executable, [sys.executable, "-m", "paced.plain"])
    main()
