"""Tests the training packages of the Python that runs this module, for `slurm-ft check --versions`.

It applies the patches of a rank, commits one sync step, and builds a `titan` config. The result goes to the JSON file
that the only argument names.
"""

from __future__ import annotations

import importlib
import json
import os
import platform
import sys
from types import SimpleNamespace
from typing import Any

from slurm_ft.train import hooks
from slurm_ft.train.patches import registry, versions

LOOPBACK = "127.0.0.1"
MIN_PYTHON = (3, 10)


def _try_torch() -> None:
    import torch.distributed

    if not torch.distributed.is_available():
        raise RuntimeError("this build has no torch.distributed")


def _try_torchft() -> None:
    import torch
    import torchft
    from torchft.coordination import LighthouseServer

    importlib.import_module("torchft.local_sgd")
    lighthouse = LighthouseServer(bind=f"{LOOPBACK}:0", min_replicas=1)
    store = torch.distributed.TCPStore(LOOPBACK, 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=1,
        store_addr=LOOPBACK,
        store_port=store.port,
        hostname=LOOPBACK,
        lighthouse_addr=f"http://{LOOPBACK}:{lighthouse.address().rpartition(':')[2]}",
    )
    manager.start_quorum()
    manager.allreduce(torch.ones(1)).wait()
    if not manager.should_commit():
        raise RuntimeError(f"a sync step did not commit: {manager.errored()}")
    manager.shutdown(wait=False)


def _try_torchtitan() -> None:
    if conflict := versions.titan_conflict():
        raise RuntimeError("; ".join(conflict))
    importlib.import_module("slurm_ft.train.config_registry").llama3_debugmodel()


def probe() -> dict[str, Any]:
    """Returns the versions, warnings and faults of this Python."""
    warnings: list[str] = []
    faults: list[str] = []
    if sys.version_info < MIN_PYTHON:
        warnings.append("slurm_ft.train and the fixes for torchft need Python 3.10 or newer")
    os.environ.update(RANK="0", WORLD_SIZE="1", TORCHELASTIC_USE_AGENT_STORE="True")
    channel: Any = SimpleNamespace(send=lambda *_, **__: None, flush=lambda *_: None)
    hooks.install(channel)
    registry.forward_warnings(lambda _, text: warnings.append(text))
    found: dict[str, str | None] = {"Python": platform.python_version()}
    for package, trial in (("torch", _try_torch), ("torchft", _try_torchft), ("torchtitan", _try_torchtitan)):
        found[package] = versions.find_version(package)
        if found[package] is not None and not faults:  # each needs the ones before it
            try:
                trial()
            except Exception as error:
                cause = str(error).strip().partition("\n")[0]
                faults.append(f"{package} {found[package]} does not work with slurm-ft: {cause or repr(error)}")
    return {"versions": found, "warnings": warnings, "faults": faults}


if __name__ == "__main__":
    with open(sys.argv[1], "w", encoding="utf-8") as file:
        json.dump(probe(), file)
    os._exit(0)  # after a failure, torchft's threads would keep the process alive
