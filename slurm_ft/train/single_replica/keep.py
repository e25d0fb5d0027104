"""`keep`, the front end for a user's own loop: chooses the stores of a training state. train/kept.py shows its use."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, NamedTuple, TypeGuard

import torch

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.registry import check_version
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.patches.versions import has_old_torch
from slurm_ft.train.recovery.candidate import LIVE, SNAPSHOT
from slurm_ft.train.runtime import automatic, managers
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.guards.libraries import check_libraries
from slurm_ft.train.runtime.keeper_request import request_keeper
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.jit.store import JitStore
from slurm_ft.train.single_replica.keeping import Kept, require_unused
from slurm_ft.train.single_replica.loop_recovery import optimizer_settings
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy
from slurm_ft.train.single_replica.opening import Given, open_training
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.state.rng import as_stateful
from slurm_ft.train.state.training_state import (
    ManagerPart,
    SyncPart,
    TrainingState,
    Values,
    in_flight,
    is_plain_dict,
    sync_tensors,
)
from slurm_ft.train.world import seeds
from slurm_ft.util.debug_log import debug

NO_KEEPER = "no other rank has a copy of a rank's state, and the run has no keeper"
USE_KEEPER = "pass --keeper snapshot"
MORE_CHECKPOINTS = "write checkpoints more often, with --save-every"


def keep(
    model: torch.nn.Module | Iterable[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer],
    extra: Mapping[str, Any] | None = None,
    tensors: Callable[[], Mapping[str, torch.Tensor]] = dict,
    manager: Any = None,
    sync: Any = None,
    mode: str | None = None,
    every: int | None = None,
    name: str = "",
    environ: Mapping[str, str] = os.environ,
) -> Kept:
    """Keeps a training state across restarts.

    The state consists of parameters, buffers, optimizer state and hyperparameters, RNG states, and `extra`. Without
    torchft, a state under DistributedDataParallel gets just-in-time checkpoints, and a sharded one gets snapshots in
    the keeper's memory. Any other needs `--keeper`.

    Args:
        model: One or more modules, or a DeepSpeed engine.
        optimizer: One or more optimizers.
        extra: Other state by name, such as schedulers and data loaders: objects with `state_dict` and
            `load_state_dict`, generators of NumPy or `random`, or dicts, such as one with the best loss so far.
        tensors: A function that returns additional tensors by name.
        manager: The torchft Manager, if the script uses one.
        sync: The DiLoCo or LocalSGD, if the script uses one. It is needed to resume between two sync steps.
        mode: `off`, `live`, `snapshot` or `both`. Defaults to the run's `--keeper`.
        every: Training steps between snapshots. Training waits for the last one if need be, so with 1 a failure costs
            at most one update. That is the default with `--keeper snapshot`, unless DDP or torchft has other copies.
            Otherwise snapshots are spaced to cost under 0.5% of the time, and no step waits for the network.
        name: Identifies the training across restarts. Each training of a command needs its own.
        environ: The rank's environment variables.

    Returns:
        The kept state. Call its `restore` before the first training step.

    Raises:
        UsageError: `mode` is unknown, `every` is negative, or `name` is already in use in this process.
    """
    if every is not None and every < 0:
        raise UsageError(f"`every` is {every}", "pass a positive number of steps, or None")
    automatic.note_keep()
    check_libraries()
    if has_old_torch():
        check_version("torch")
        mode = "off"
    modules = [model] if isinstance(model, torch.nn.Module) else list(model)
    optimizers: list[Any] = list(optimizer) if _is_several(optimizer) else [optimizer]
    sources = _find_sources(modules, optimizers, extra or {}, tensors, manager, sync)
    modes = _modes(mode, environ)
    require_unused(environ, name)
    uses_torchft = manager is not None or sync is not None or managers.has_manager()
    is_journaled = mode != "off" and not uses_torchft and automatic.applies(collectives.replica().size)
    kept = _create(sources, modes, every or None, name, environ, is_journaled, uses_torchft)
    if sync is not None:
        kept.in_flight = functools.partial(in_flight, sync)
    if manager is not None and kept.active:
        kept.watch(manager)
    return kept


def _find_sources(
    modules: list[torch.nn.Module],
    optimizers: list[Any],
    extra: Mapping[str, Any],
    tensors: Callable[[], Mapping[str, torch.Tensor]],
    manager: Any,
    sync: Any,
) -> TrainingState:
    parts = {key: Values(part) if is_plain_dict(part) else as_stateful(part) for key, part in extra.items()}
    if manager is not None:
        parts["torchft"] = ManagerPart(manager)
    if sync is not None:
        parts["sync"] = SyncPart(sync)
        optimizers = [*optimizers, *(fragment.outer_optimizer for fragment in fragments(sync))]
        tensors = sync_tensors(sync, tensors)
    return parallelism.find_sources(modules, optimizers, parts, tensors)


def _modes(mode: str | None, environ: Mapping[str, str]) -> frozenset[str]:
    chosen = (environ.get(env.KEEPER_MODE) or "off") if mode is None else mode
    if chosen not in env.KEEPER_MODES:
        raise UsageError(f"unknown keeper mode {chosen!r}", f"use {', '.join(env.KEEPER_MODES)}")
    return env.KEEPER_MODES[chosen]


class StoreSetup(NamedTuple):
    """What decides the stores of a training. `modes` and `every` are what the user has asked for."""

    modes: frozenset[str]
    every: int | None
    ranks: int
    group_size: int  # 1 without a process group
    has_keeper: bool
    has_requested_keeper: bool  # for a sharded state, in a run that had none
    is_sharded: bool
    ddp_wrappers: int | None  # None if just-in-time checkpoints cannot hold the state
    uses_deepspeed: bool
    uses_torchft: bool
    has_imported_torchft: bool
    obstacle: str  # why the keeper cannot hold the state


def choose_stores(setup: StoreSetup) -> tuple[frozenset[str], bool, SnapshotPolicy]:
    """Returns the keeper's modes, whether there are just-in-time checkpoints, and how snapshots are taken.

    Unless `every` is given, requested snapshots are taken at every step if they are the only store. Otherwise they are
    spaced by their cost, for which the ranks must meet. Several ranks under DDP or without a process group cannot, and
    use snapshot_store.py's `UNAGREED_INTERVAL`.
    """
    # A single rank has no survivors, but can write its state after an exception, at a stop and at the end.
    writes_alone = setup.group_size == 1 and not setup.modes and not setup.has_imported_torchft
    has_jit = setup.ddp_wrappers is not None and (setup.ddp_wrappers > 0 or writes_alone)

    modes = setup.modes
    if modes and setup.uses_deepspeed:  # its parameters are views of flat buffers, which cannot move
        modes = frozenset({SNAPSHOT})
    is_requested = SNAPSHOT in modes or setup.every is not None
    if setup.obstacle or not setup.has_keeper:
        modes = frozenset()
    elif setup.has_requested_keeper:
        modes = frozenset({SNAPSHOT})

    has_group = setup.group_size == setup.ranks
    has_survivors = bool(setup.ddp_wrappers) and setup.ranks > 1
    is_only_store = modes == {SNAPSHOT} and not (has_survivors or setup.uses_torchft)
    default_every = 1 if is_requested and is_only_store and has_group else None
    # Other ranks may be independent of each other, or make different numbers of updates.
    can_meet = has_group and (setup.ranks == 1 or setup.is_sharded or setup.uses_torchft)
    return modes, has_jit, SnapshotPolicy(setup.every or default_every, is_requested, can_meet)


def _create(
    sources: TrainingState,
    modes: frozenset[str],
    every: int | None,
    name: str,
    environ: Mapping[str, str],
    is_journaled: bool,
    uses_torchft: bool,
) -> Kept:
    """Creates the stores that protect the state. `modes` are the ones that the user has asked for."""
    is_sharded = is_journaled and parallelism.is_sharded(sources)
    needs_keeper = is_sharded and not environ.get(env.KEEPER)
    if needs_keeper:
        environ = with_keeper(environ)
    wrappers = parallelism.replicating_wrappers(sources) if is_journaled and LIVE not in modes else None
    uses_deepspeed = parallelism.uses_deepspeed(sources)
    why = parallelism.unsupported(sources) if uses_deepspeed and (modes or needs_keeper) else ""
    setup = StoreSetup(
        modes=modes,
        every=every,
        ranks=int(environ.get("WORLD_SIZE", "1")),
        group_size=collectives.replica().size,
        has_keeper=bool(environ.get(env.KEEPER)),
        has_requested_keeper=needs_keeper,
        is_sharded=is_sharded,
        ddp_wrappers=None if wrappers is None else len(wrappers),
        uses_deepspeed=uses_deepspeed,
        uses_torchft=uses_torchft,
        has_imported_torchft="torchft" in sys.modules,
        obstacle=why,
    )
    modes, has_jit, policy = choose_stores(setup)
    debug(f"stores: keeper={sorted(modes)}, jit={has_jit}, {policy}, because of {setup}")

    training = open_training(lambda: _describe(name, sources)) if is_journaled and (modes or has_jit) else None
    jit = JitStore(sources, Catalog(training), wrappers or [], strict=True) if training and has_jit else None
    kept = Kept(sources, modes, policy, environ, name, training, jit)

    if (modes or jit) and not uses_torchft:  # a peer's state has no generators
        seeds.restores_state()
    if why:
        warn("no_snapshots", f"snapshots are off: {why}")
        protection.update(kept.owner, reason=f"snapshots are off: {why}", remedy=MORE_CHECKPOINTS)
    elif jit is not None and wrappers:
        watch_jit(jit, kept.owner)
    elif has_old_torch():
        protection.update(kept.owner, reason="this torch is too old for `keep`", remedy="use a newer one")
    elif not modes and not uses_torchft:
        protection.update(kept.owner, reason=NO_KEEPER, remedy=USE_KEEPER)
    return kept


def watch_jit(jit: JitStore, owner: Hashable, remedy: str = USE_KEEPER) -> None:
    """Counts `jit` as protection of `owner`'s state, until it turns itself off."""
    protection.update(owner, jit=True)
    jit.on_off.append(lambda reason: protection.update(owner, jit=False, reason=reason, remedy=remedy))


def _describe(name: str, sources: TrainingState) -> Given:
    has_loaded = any(optimizer.state for optimizer in sources.optimizers)
    # A script that has loaded its checkpoint may have built its optimizer from the values in it.
    settings = {} if has_loaded else optimizer_settings(sources)
    return Given(name, sources.modules, settings, has_loaded=has_loaded)


def _is_several(optimizer: Any) -> TypeGuard[Iterable[Any]]:
    return isinstance(optimizer, Iterable) and not isinstance(optimizer, torch.optim.Optimizer)


def with_keeper(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Has the run start its keepers. Returns `environ` with this node's keeper, if all ranks got one. A collective."""
    path = request_keeper()
    all_ranks_have_one = all(collectives.replica().gather(path))
    if path is not None and all_ranks_have_one:
        return {**environ, env.KEEPER: path}
    warn("no_snapshots", "the training state is sharded and there is no keeper: a restart uses the last checkpoint")
    return environ
