"""Accessors for the internals of torch's DataLoader and of the frameworks' wrappers around it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from slurm_ft.train.patches.wrapping import wrapped


def unwrap(loader: Any) -> Any:
    return getattr(loader, "base_dataloader", loader)


def accelerate_epoch(loader: Any) -> int | None:
    """Returns the epoch of an Accelerate loader, which counts its own passes and seeds its sampler with that."""
    return None if unwrap(loader) is loader else getattr(loader, "iteration", None)


def is_indexed(loader: Any) -> bool:
    """Returns whether each batch of the loader is one item of its batch sampler."""
    inner = unwrap(loader)
    is_dispatcher = type(loader).__name__ == "DataLoaderDispatcher"
    has_own_iteration = getattr(type(inner), "__iter__", None) is not DataLoader.__iter__
    if is_dispatcher or has_own_iteration:
        return False
    return inner.batch_sampler is not None and not isinstance(inner.dataset, IterableDataset)


def set_batch_sampler(loader: Any, sampler: Any) -> None:
    vars(loader)["batch_sampler"] = sampler  # DataLoader refuses the assignment
    loader._iterator = None  # persistent workers' iterator holds the previous sampler


def has_workers(loader: Any) -> bool:
    """Returns whether the loader's persistent workers are running."""
    loader = unwrap(loader)
    return bool(getattr(loader, "persistent_workers", False)) and getattr(loader, "_iterator", None) is not None


def set_workers(loader: Any, running: bool) -> None:
    if running and not has_workers(loader):
        iter(unwrap(loader))
    elif has_workers(loader) and not running:
        unwrap(loader)._iterator = None


def _is_lightning_wrapper(sampler: Any) -> bool:
    return type(sampler).__name__ == "DistributedSamplerWrapper" and hasattr(sampler.dataset, "_sampler")


@contextlib.contextmanager
def fixed_order(loaders: Sequence[Any], draw: Callable[[], Any]) -> Iterator[None]:
    """Makes Lightning's sampler wrapper keep the order that `draw()` has drawn, within this context.

    It would draw a new order for each iterator, and a loader's state does not include that.
    """
    samplers = list(filter(_is_lightning_wrapper, _with_samplers(loaders)))
    if not samplers:
        yield
        return
    draw()
    with wrapped("lightning", type(samplers[0].dataset), "reset", lambda *_: None):
        yield


def generators(loaders: Sequence[Any]) -> list[torch.Generator]:
    """Returns the generators of loaders and of their samplers."""
    # Accelerate's seedable sampler creates its generator lazily, and seeds it from the epoch.
    owners = (owner for owner in _with_samplers(loaders) if not hasattr(owner, "initial_seed"))
    return [owner.generator for owner in owners if isinstance(getattr(owner, "generator", None), torch.Generator)]


def sampler_seeds(loaders: Sequence[Any]) -> list[dict[str, int]]:
    """Returns the seeds from which samplers derive each epoch's order. A script may take them from the clock."""
    owners = [getattr(owner, "__dict__", {}) for owner in _with_samplers(loaders)]
    return [
        {name: owner[name] for name in ("seed", "initial_seed") if type(owner.get(name)) is int} for owner in owners
    ]


def load_sampler_seeds(loaders: Sequence[Any], saved: Sequence[dict[str, int]]) -> None:
    for owner, own, seeds in zip(_with_samplers(loaders), sampler_seeds(loaders), saved, strict=False):
        for name in own.keys() & seeds.keys():
            setattr(owner, name, seeds[name])


def _with_samplers(owners: Sequence[Any]) -> Iterator[Any]:
    """Yields each owner and the samplers that are nested in it."""
    for owner in owners:
        yield owner
        nested = [getattr(owner, name, None) for name in ("sampler", "batch_sampler")]
        if _is_lightning_wrapper(owner):
            nested.append(owner.dataset._sampler)
        yield from _with_samplers([inner for inner in nested if inner is not None and inner is not owner])
