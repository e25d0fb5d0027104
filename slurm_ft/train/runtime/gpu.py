"""Knows this rank's GPU. torch's current one may be another: a script need not select it, and a thread starts on 0."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from slurm_ft.train.patches.torch_internals import fsdp_devices

_chosen: torch.device | None = None


def choose(modules: Sequence[torch.nn.Module]) -> None:
    """Records the GPU on which these modules compute, until the next training. It does not change the current one."""
    global _chosen
    if not torch.cuda.is_initialized():
        return
    devices = [parameter.device for module in modules for parameter in module.parameters()]
    devices += [device for module in modules for device in fsdp_devices(module)]  # the parameters may be offloaded
    gpus = [device for device in devices if device.type == "cuda" and device.index is not None]
    if gpus:
        _chosen = _current() if _current() in gpus else gpus[0]


def device() -> torch.device:
    """Returns the model's GPU, or else the one that the process group is bound to, or else the current one."""
    if _chosen is not None:
        return _chosen
    if dist.is_initialized():
        bound = getattr(dist.group.WORLD, "bound_device_id", None)
        if bound is not None:
            return bound
    return _current()


def bus_id(index: int | None = None) -> str:
    """Returns the PCI address of a GPU, by default of this rank's. It is empty if the rank has not used one."""
    if not torch.cuda.is_initialized():
        return ""
    gpu = torch.cuda.get_device_properties(device() if index is None else index)
    if not hasattr(gpu, "pci_bus_id"):  # older releases of torch
        return ""
    return f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"


def _current() -> torch.device:
    return torch.device("cuda", torch.cuda.current_device())
