from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from slurm_ft.gpus import Gpu

ROCR = "ROCR_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
CUDA = "CUDA_VISIBLE_DEVICES"
ORDINAL = "GPU_DEVICE_ORDINAL"
VNIS = "SLINGSHOT_VNIS"
# What Slurm and people set on each platform, from the outer mask to those that are relative to it.
MASKS = {"rocm": (ROCR, HIP, CUDA, ORDINAL), "cuda": (CUDA,)}
# Slurm's words, and the vendors', for "no GPU".
NO_DEVICE = ("", "NoDevFiles", "-1", "none")


@dataclass(frozen=True)
class Visibility:
    """What a rank gets: variables to remove, its device as an index (None without one), and why."""

    unset: tuple[str, ...]
    device: int | None
    reason: str


def parse_mask(mask: str) -> tuple[str, ...]:
    """The devices of a mask. The runtimes stop at the first entry that is none."""
    kept = []
    for entry in (part.strip() for part in mask.split(",")):
        if entry in NO_DEVICE:
            break
        kept.append(entry)
    return tuple(kept)


def duplicate_masks(surroundings: Mapping[str, str], platform: str) -> tuple[str, ...]:
    """The inner masks that only repeat the outer one, and would be applied to what it left."""
    outer, *inner = MASKS.get(platform, ("",))
    if outer not in surroundings:
        return ()
    wanted = parse_mask(surroundings[outer])
    return tuple(name for name in inner if name in surroundings and parse_mask(surroundings[name]) == wanted)


def effective_masks(surroundings: Mapping[str, str], platform: str) -> list[str]:
    """The masks by which the runtime chooses, the outer one first; without copies."""
    skipped = duplicate_masks(surroundings, platform)
    names = [name for name in MASKS.get(platform, ()) if name in surroundings and name not in skipped]
    if platform != "rocm":
        return names
    inner = next((name for name in names if name in (HIP, CUDA) and surroundings[name]), "")
    return [name for name in names if name in (ROCR, inner)]


def step_gpus(surroundings: Mapping[str, str], platform: str) -> int | None:
    """How many GPUs the step has on this host; None when no mask says so.

    Only the step's own environment says it: the batch step's mask is that of the head node.
    """
    return min((len(parse_mask(surroundings[name])) for name in effective_masks(surroundings, platform)), default=None)


def step_mask(surroundings: Mapping[str, str], platform: str) -> tuple[str, ...] | None:
    """The entries of the step's outermost mask; None without one."""
    name = next(iter(effective_masks(surroundings, platform)), None)
    return parse_mask(surroundings[name]) if name else None


def visibility(surroundings: Mapping[str, str], local_rank: int, ranks_per_host: int, platform: str = "") -> Visibility:
    """What rank `local_rank` gets, from the environment that Slurm made for the step.

    `platform` is that of the host's GPUs, as `all_gpus` says; '' without any.
    """
    if platform not in MASKS:
        return Visibility((), None, "this host has no GPU")
    unset = duplicate_masks(surroundings, platform)
    count = step_gpus(surroundings, platform)
    words = ", ".join(f"{name}={surroundings[name]}" for name in effective_masks(surroundings, platform))
    if count is None:
        return Visibility(unset, local_rank, f"no mask: device {local_rank}, all GPUs of the host are visible")
    if count == 0:
        return Visibility(unset, None, f"{words}: the step has no GPU")
    device = local_rank % count
    if count < ranks_per_host:
        return Visibility(unset, device, f"{words}: device {device}, shared: {count} for {ranks_per_host} ranks")
    return Visibility(unset, device, f"{words}: device {device} of {count}, the others stay visible for its peers")


def apply_visibility(surroundings: Mapping[str, str], seen: Visibility) -> dict[str, str]:
    """The rank's environment: the step's, without the masks that would be applied twice, and with the network that
    other replicas are on."""
    return {name: value for name, value in surroundings.items() if name not in seen.unset} | shared_vni(surroundings)


def shared_vni(surroundings: Mapping[str, str]) -> dict[str, str]:
    """On Slingshot the VNI that all steps of the job share comes first: libfabric looks at the first alone, and Slurm
    puts the step's own there."""
    own, comma, shared = surroundings.get(VNIS, "").rpartition(",")
    return {VNIS: f"{shared},{own}"} if comma else {}


def bus_ids(surroundings: Mapping[str, str], gpus: Iterable[Gpu], platform: str) -> list[str]:
    """The devices that the step sees, by bus id, for reports. An entry that is no index (a UUID) stays as it is."""
    found = [gpu.bus_id for gpu in gpus if gpu.platform == platform]
    for name in effective_masks(surroundings, platform):
        chosen = parse_mask(surroundings[name])
        found = [_resolve_entry(found, entry) for entry in chosen]
    return found


def _resolve_entry(found: list[str], entry: str) -> str:
    return found[int(entry)] if entry.isdigit() and int(entry) < len(found) else entry
