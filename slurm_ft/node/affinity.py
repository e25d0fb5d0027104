"""Assigns CPUs to ranks, preferring those close to each rank's GPU."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

CPUS_PER_RANK = 7
"""What Frontier and LUMI allocate per GPU."""


def rank_cpus(
    available: Sequence[int],
    devices: Sequence[int | None],
    cpus_of_gpu: Sequence[frozenset[int]],
    numbers: Sequence[int] | None = None,
    core_of: Callable[[int], int] = int,
) -> list[frozenset[int]]:
    """Returns the CPUs of each rank: its share of the cores close to its GPU.

    Ranks without GPUs get an even split. If the GPUs' topology is unknown, or the job has too few CPUs close to one of
    them, every rank gets all CPUs: a wrong binding is worse than none.

    Args:
        available: The job step's CPUs.
        devices: Each rank's GPU, as an index into the job step's GPUs.
        cpus_of_gpu: The CPUs close to each physical GPU.
        numbers: The physical number of each of the job step's GPUs, from `gpu_numbers`.
        core_of: Maps a CPU to its core. Default: one CPU per core.
    """
    if all(device is None for device in devices):
        return split_cpus(available, len(devices), core_of)
    unbound = [frozenset(available)] * len(devices)
    near: list[frozenset[int]] = []
    for device in devices:
        if device is None or numbers is None or device >= len(numbers) or numbers[device] >= len(cpus_of_gpu):
            return unbound
        near.append(cpus_of_gpu[numbers[device]] & frozenset(available))
    if any(len(cpus) < near.count(cpus) for cpus in near):
        return unbound
    shares = {cpus: split_cpus(sorted(cpus), near.count(cpus), core_of) for cpus in set(near)}
    return [shares[cpus].pop(0) for cpus in near]


def gpu_numbers(mask: Sequence[str] | None, on_host: int, mapped: int) -> list[int] | None:
    """Returns the physical numbers of the job step's GPUs, or None if they cannot be determined.

    Args:
        mask: The devices in the job step's visibility mask, or None if it has no mask.
        on_host: The number of GPUs that the kernel exposes.
        mapped: The number of GPUs in the site's `gpu_cpus` setting.
    """
    if mask is None:
        return list(range(mapped)) if on_host == mapped else None
    if not all(entry.isdigit() for entry in mask):
        return list(range(mapped)) if len(mask) == mapped else None
    numbers = [int(entry) for entry in mask]
    # The mask holds physical numbers if it lists all GPUs, if no cgroup hides any, or if its numbers are too high to
    # have been renumbered from 0.
    if len(numbers) == mapped or on_host == mapped or (numbers and max(numbers) >= len(numbers)):
        return numbers
    return None


def split_cpus(cpus: Sequence[int], parts: int, core_of: Callable[[int], int] = int) -> list[frozenset[int]]:
    """Splits CPUs into nearly equal groups of adjacent cores. With fewer CPUs than groups, each gets all of them."""
    ordered = sorted(cpus, key=lambda cpu: (core_of(cpu), cpu))
    if len(ordered) < parts:
        return [frozenset(ordered)] * parts
    share, rest = divmod(len(ordered), parts)
    result = []
    start = 0
    for part in range(parts):
        end = start + share + (part < rest)
        result.append(frozenset(ordered[start:end]))
        start = end
    return result


def few_cpus_warning(ranks: int, environ: Mapping[str, str]) -> str | None:
    """Returns a warning if a GPU job has fewer CPUs than ranks on a node. Slurm's default is one core per node."""
    cpus = environ.get("SLURM_CPUS_ON_NODE", "")
    if "SLURM_GPUS_ON_NODE" not in environ or not cpus.isdigit() or int(cpus) >= ranks:
        return None
    return (
        f"the {ranks} ranks of each node share {cpus} of its CPUs, which will slow the GPUs down; add `#SBATCH "
        f"--exclusive`, or submit with `--cpus-per-node {CPUS_PER_RANK * ranks}`"
    )
