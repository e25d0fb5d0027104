"""Reports the versions and the GPUs that one rank finds on its node."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import platform
import time
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

if TYPE_CHECKING:
    from slurm_ft.training_check.programs import workload
else:
    import workload

PACKAGES = ("torchft", "transformers", "accelerate", "deepspeed", "xxhash")
SPIN_CYCLES = 100_000_000
FAST_MULTIPLICATION = 0.003
"""Seconds for two matrices of 1024 rows. A GPU needs a tenth of that, and a CPU core five times as long."""


def version_of(package: str) -> str | None:
    if importlib.util.find_spec(package) is None:
        return None
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "unknown"


def fsdp_wrappers() -> list[str]:
    try:
        fsdp = importlib.import_module("torch.distributed.fsdp")
    except Exception:  # as in torch 1.13 under Python 3.11
        return []
    return [name for name in ("FullyShardedDataParallel", "fully_shard") if hasattr(fsdp, name)]


def seconds_on_gpu(launch: Any) -> float:
    """Returns the shortest of several durations, because the first launch also loads the kernel."""
    durations = []
    for _ in range(4):
        start = time.perf_counter()
        launch()
        torch.cuda.synchronize()
        durations.append(time.perf_counter() - start)
    return min(durations)


def spin_rate() -> int:
    """Returns the cycles per second of torch's kernel that only waits, or 0 if that does not work."""
    try:
        seconds = seconds_on_gpu(lambda: torch.cuda._sleep(SPIN_CYCLES))
    except (AttributeError, RuntimeError):
        return 0
    return round(SPIN_CYCLES / seconds) if seconds > 0.001 else 0


def describe_gpu() -> dict[str, Any]:
    properties = torch.cuda.get_device_properties(0)
    architecture = properties.gcnArchName if torch.version.hip else f"sm_{properties.major}{properties.minor}"
    matrix = torch.ones(1024, 1024, device="cuda")
    return {
        "gpus": torch.cuda.device_count(),
        "gpu_name": f"{properties.name} ({architecture}, {properties.total_memory / 1e9:.0f} GB)",
        "is_integrated": bool(getattr(properties, "is_integrated", 0)),
        "is_fast": seconds_on_gpu(lambda: matrix @ matrix) < FAST_MULTIPLICATION,
        "spin_rate": spin_rate(),
    }


def main() -> None:
    has_gpu = torch.cuda.is_available()
    versions: dict[str, str | None] = {"Python": platform.python_version(), "torch": str(torch.__version__)}
    versions |= {"HIP": torch.version.hip, "CUDA": torch.version.cuda}
    if has_gpu and dist.is_nccl_available():
        library = "RCCL" if torch.version.hip else "NCCL"
        versions[library] = ".".join(map(str, importlib.import_module("torch.cuda.nccl").version()))
    versions |= {package: version_of(package) for package in PACKAGES}
    workload.record(
        "node",
        versions={name: version for name, version in versions.items() if version},
        system=f"Linux {platform.release()} on {platform.machine()}",
        allocated_gpus=int(os.environ.get("SLURM_GPUS_ON_NODE") or 0),
        wrappers=fsdp_wrappers(),
        has_cpu_events=hasattr(getattr(torch.cpu, "Stream", None), "record_event"),
        **(describe_gpu() if has_gpu else {}),
    )


if __name__ == "__main__":
    main()
