from __future__ import annotations

from collections.abc import Sequence


def rank_cpus(
    given: Sequence[int],
    devices: Sequence[int | None],
    cpus_of_gpu: Sequence[frozenset[int]],
    numbers: Sequence[int] | None = None,
) -> list[frozenset[int]]:
    """The CPUs of each rank: those that the site says are next to its GPU. Where that is unknown, all are split evenly:
    a rank that is bound to the wrong CPUs is worse off than one bound to any. `given`: the step's CPUs; `devices`: the
    rank's device as an index into what the step sees; `numbers`: what it sees, by the numbers of the host."""
    even = split_cpus(given, len(devices))
    if not cpus_of_gpu or numbers is None:
        return even
    own: list[int] = []
    for device in devices:
        if device is None or device >= len(numbers) or numbers[device] >= len(cpus_of_gpu):
            return even
        own.append(numbers[device])
    result = []
    for rank, gpu in enumerate(own):
        near = sorted(cpus_of_gpu[gpu] & frozenset(given))
        if not near:
            return even
        sharers = [other for other, its in enumerate(own) if its == gpu]
        result.append(split_cpus(near, len(sharers))[sharers.index(rank)])
    return result


def gpu_numbers(mask: Sequence[str] | None, on_host: int, mapped: int) -> list[int] | None:
    """The numbers on the host of the GPUs that the step sees. `mask`: the entries of the step's mask, None without
    one; `on_host`: the GPUs that the kernel shows; `mapped`: those that the site speaks of. None when it is unknown.
    """
    if mask is None:
        return list(range(mapped)) if on_host == mapped else None
    if not all(entry.isdigit() for entry in mask):
        return list(range(mapped)) if len(mask) == mapped else None
    numbers = [int(entry) for entry in mask]
    # All are seen, or the kernel hides none, or the numbers are too high to have been counted from 0.
    if len(numbers) == mapped or on_host == mapped or (numbers and max(numbers) >= len(numbers)):
        return numbers
    return None


def split_cpus(cpus: Sequence[int], parts: int) -> list[frozenset[int]]:
    """An even split of the host's CPUs, neighbours together; everyone gets all if there are too few."""
    ordered = sorted(cpus)
    if len(ordered) < parts:
        return [frozenset(ordered)] * parts
    share, rest = divmod(len(ordered), parts)
    result, start = [], 0
    for part in range(parts):
        end = start + share + (part < rest)
        result.append(frozenset(ordered[start:end]))
        start = end
    return result
