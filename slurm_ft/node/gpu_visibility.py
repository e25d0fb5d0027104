"""Works out which GPUs a rank sees from the job step's masks (CUDA_VISIBLE_DEVICES and similar variables).

Slurm sets the masks, and with cgroups it also renumbers the GPUs from 0. A rank must see all of the job step's GPUs on
its node, because NCCL and RCCL use peer-to-peer access only between visible devices. So masks are never narrowed for a
rank, and its device is an index into the job step's GPUs.

On ROCm, masks nest: HIP_VISIBLE_DEVICES (or CUDA_VISIBLE_DEVICES if that is unset) indexes the devices that
ROCR_VISIBLE_DEVICES selects. Slurm without autodetection writes the same list to several masks, and `4,5,6,7` within
`4,5,6,7` selects nothing. Such duplicates are removed. A mask that differs is taken as intentional and kept.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from slurm_ft.node.gpus import Gpu, amd_gpus

ROCR = "ROCR_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
CUDA = "CUDA_VISIBLE_DEVICES"
ORDINAL = "GPU_DEVICE_ORDINAL"
VNIS = "SLINGSHOT_VNIS"
# The mask variables of each platform, outermost first.
MASKS = {"rocm": (ROCR, HIP, CUDA, ORDINAL), "cuda": (CUDA,)}
# Values that Slurm and the GPU runtimes use for "no GPU".
NO_DEVICE = ("", "NoDevFiles", "-1", "none")


@dataclass(frozen=True)
class Visibility:
    """A rank's GPU assignment: the variables to unset, and its device index (None without a GPU)."""

    unset: tuple[str, ...]
    device: int | None


def parse_mask(mask: str) -> tuple[str, ...]:
    """Returns the devices in a mask. Like the GPU runtimes, stops at the first entry that means no device."""
    devices = []
    for entry in (part.strip() for part in mask.split(",")):
        if entry in NO_DEVICE:
            break
        devices.append(entry)
    return tuple(devices)


def duplicate_masks(environ: Mapping[str, str], platform: str) -> tuple[str, ...]:
    """Returns the names of the inner masks that merely repeat the outermost one."""
    outer, *inner = MASKS.get(platform, ("",))
    if outer not in environ:
        return ()
    outer_devices = parse_mask(environ[outer])
    return tuple(name for name in inner if name in environ and parse_mask(environ[name]) == outer_devices)


def unset_duplicate_masks() -> None:
    """Lets a check see the GPUs that a rank would. On NVIDIA's, the duplicate is what hides those of other jobs."""
    for name in duplicate_masks(os.environ, "rocm" if amd_gpus() else ""):
        del os.environ[name]


def effective_masks(environ: Mapping[str, str], platform: str) -> list[str]:
    """Returns the names of the masks that the GPU runtime applies, outermost first, without duplicates."""
    skipped = duplicate_masks(environ, platform)
    names = [name for name in MASKS.get(platform, ()) if name in environ and name not in skipped]
    if platform != "rocm":
        return names
    inner = next((name for name in names if name in (HIP, CUDA)), "")
    return [name for name in names if name in (ROCR, inner)]


def step_gpus(environ: Mapping[str, str], platform: str) -> int | None:
    """Returns the number of GPUs that the job step has on this node, or None if no mask is set.

    `environ` must be the job step's own environment: the batch step's masks describe the head node.
    """
    return min((len(parse_mask(environ[name])) for name in effective_masks(environ, platform)), default=None)


def step_mask(environ: Mapping[str, str], platform: str) -> tuple[str, ...] | None:
    """Returns the devices in the job step's outermost mask, or None if no mask is set."""
    name = next(iter(effective_masks(environ, platform)), None)
    return parse_mask(environ[name]) if name else None


def visibility(environ: Mapping[str, str], local_rank: int, platform: str = "") -> Visibility:
    """Returns the GPU assignment of `local_rank`, given the job step's environment.

    `platform` is 'rocm', 'cuda', or '' on a node without GPUs.
    """
    if platform not in MASKS:
        return Visibility((), None)
    unset = duplicate_masks(environ, platform)
    count = step_gpus(environ, platform)
    if count is None:  # all GPUs of the node are visible
        return Visibility(unset, local_rank)
    return Visibility(unset, local_rank % count if count else None)


def apply_visibility(environ: Mapping[str, str], visible: Visibility) -> dict[str, str]:
    """Returns the job step's environment without duplicate masks, and with the job's Slingshot VNI selected."""
    return {name: value for name, value in environ.items() if name not in visible.unset} | shared_vni(environ)


def with_overrides(environ: Mapping[str, str], overrides: Mapping[str, str], platform: str) -> dict[str, str]:
    """Returns the environment whose masks a rank gets: the job step's without duplicates, and then those of --env."""
    duplicates = duplicate_masks(environ, platform)
    return {name: value for name, value in environ.items() if name not in duplicates} | dict(overrides)


def shared_vni(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns SLINGSHOT_VNIS with the job-wide VNI first, so that replicas can reach each other.

    libfabric uses only the first VNI, and Slurm puts the job step's private one there.
    """
    private, comma, shared = environ.get(VNIS, "").rpartition(",")
    return {VNIS: f"{shared},{private}"} if comma else {}


def bus_ids(environ: Mapping[str, str], gpus: Iterable[Gpu], platform: str) -> list[str]:
    """Returns the bus IDs of the job step's GPUs. Mask entries that are not indexes, such as UUIDs, stay unchanged."""
    devices = [gpu.bus_id for gpu in gpus if gpu.platform == platform]
    for name in effective_masks(environ, platform):
        entries = parse_mask(environ[name])
        devices = [_resolve_entry(devices, entry) for entry in entries]
    return devices


def _resolve_entry(devices: list[str], entry: str) -> str:
    return devices[int(entry)] if entry.isdigit() and int(entry) < len(devices) else entry
