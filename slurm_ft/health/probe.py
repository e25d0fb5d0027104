"""Tests the training packages of the Python that runs this module, for `slurm-ft check --versions`.

It applies the patches of a rank, commits one sync step, builds a `titan` config, and looks for the hooks of Trainer and
Lightning. The result goes to the JSON file that the only argument names.
"""

from __future__ import annotations

import importlib
import json
import os
import platform
import shlex
import sys
from types import SimpleNamespace
from typing import Any

from slurm_ft.train import hooks, notices
from slurm_ft.train.patches import versions

LOOPBACK = "127.0.0.1"
MIN_PYTHON = (3, 10)
COMPANIONS = (
    ("torch", "numpy", "`keep` and the adapters"),
    ("torchft", "xxhash", "ReplicatedOptimizer and the state transport"),
)
"""What slurm-ft uses together with a package, although pip does not install it with that package."""
REPAIRS = {
    "opentelemetry": (
        "opentelemetry-api<1.46",
        "opentelemetry-sdk<1.46",
        "opentelemetry-exporter-otlp-proto-http<1.46",
    ),
    "triton": ("triton",),
}
"""What to install if torchft or torchtitan fails to import one of these packages. setup.cfg has the reasons."""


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


def _missing_trainer_hook(package: str) -> str:
    from slurm_ft.train.single_replica.patches import trainer

    module = importlib.import_module(f"{package}.trainer")
    return trainer.missing_hook(module, module.CallbackHandler)


def _missing_lightning_hook(package: str) -> str:
    from slurm_ft.train.single_replica.patches import lightning

    pl = importlib.import_module("lightning.pytorch" if package == "lightning" else package)
    outside_slurm = importlib.import_module(f"{pl.__name__}.plugins.environments").LightningEnvironment()
    trainer = pl.Trainer(accelerator="cpu", devices=1, logger=False, plugins=[outside_slurm])
    return lightning.missing_hook(pl, trainer)


FRAMEWORKS = {
    "transformers": _missing_trainer_hook,
    "lightning": _missing_lightning_hook,
    "pytorch_lightning": _missing_lightning_hook,
}


def _framework_warning(package: str, version: str) -> str:
    """A framework never counts as a fault, because the user's program may not use it."""
    try:
        problem = FRAMEWORKS[package](package)
    except Exception as error:
        return f"cannot check {package} {version}: {_cause(error)}"
    return problem and f"with {package} {version}, a restart uses the last ordinary checkpoint: {problem}"


def _cause(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or repr(error)


def _remedy(error: Exception) -> str:
    """Returns the end of the message for an import that pip can repair, or ''."""
    missing = getattr(error, "name", None) if isinstance(error, ImportError) else None
    requirements = REPAIRS.get((missing or "").partition(".")[0])
    return f"; run: {shlex.join([sys.executable, '-m', 'pip', 'install', *requirements])}" if requirements else ""


def _ignore(*args: Any, **kwargs: Any) -> None:
    pass


def probe() -> dict[str, Any]:
    """Returns the versions, warnings and faults of this Python."""
    warnings: list[str] = []
    faults: list[str] = []
    if sys.version_info < MIN_PYTHON:
        warnings.append("slurm_ft.train and the fixes for torchft need Python 3.10 or newer")
    os.environ.update(RANK="0", WORLD_SIZE="1", TORCHELASTIC_USE_AGENT_STORE="True")
    channel: Any = SimpleNamespace(send=_ignore, flush=_ignore, call_on_training=_ignore)
    hooks.install(channel)
    notices.forward_warnings(lambda _, text: warnings.append(text))
    found: dict[str, str | None] = {"Python": platform.python_version()}
    for package, trial in (("torch", _try_torch), ("torchft", _try_torchft), ("torchtitan", _try_torchtitan)):
        found[package] = versions.find_version(package)
        if found[package] is not None and not faults:  # each needs the ones before it
            try:
                trial()
            except Exception as error:
                fault = f"{package} {found[package]} does not work with slurm-ft: {_cause(error)}"
                faults.append(fault + _remedy(error))
    for package, companion, needed_by in COMPANIONS:
        if found[package] and versions.find_version(companion) is None:
            command = shlex.join([sys.executable, "-m", "pip", "install", companion])
            warnings.append(f"{needed_by} need {companion}, which is not installed; run: {command}")
    for package in FRAMEWORKS:
        found[package] = version = versions.find_version(package)
        if version and found["torch"] and not faults and (warning := _framework_warning(package, version)):
            warnings.append(warning)
    return {"versions": found, "warnings": warnings, "faults": faults}


if __name__ == "__main__":
    with open(sys.argv[1], "w", encoding="utf-8") as file:
        json.dump(probe(), file)
    os._exit(0)  # after a failure, torchft's threads would keep the process alive
