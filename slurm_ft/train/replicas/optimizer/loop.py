"""The loop of `ReplicatedOptimizer.steps`: the resume, the step counter, the reports and the checkpoints."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol, SupportsIndex

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import read_submission
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torch_internals import fsdp_meshes, has_shards
from slurm_ft.train.recovery import last_save
from slurm_ft.train.recovery.on_save import on_save_by_default
from slurm_ft.train.recovery.saver import DEFAULT_INTERVAL, local_saver
from slurm_ft.train.replicas.optimizer import checkpoint_folder, early_end
from slurm_ft.train.replicas.optimizer.checkpoint_folder import CheckpointFolder
from slurm_ft.train.replicas.optimizer.data_order import DataOrderCheck
from slurm_ft.train.replicas.optimizer.partial_states import is_scheduler
from slurm_ft.train.replicas.optimizer.step import NonFiniteSource, Step
from slurm_ft.train.replicas.optimizer.unsaved_state import BestFiles, StrayWeights
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.rng import seed_all
from slurm_ft.util import lookup
from slurm_ft.util.storage import retry

KEPT_CHECKPOINTS = 2
MAX_IDLE_ITERATIONS = 20
"""A script may skip a batch before its step. If it skips so many in a row, the loop would never end."""

_trained_runs: set[Path] = set()
"""The run folders in which a loop of this process has trained."""


class Optimizer(Protocol):
    """The part of ReplicatedOptimizer that a loop uses."""

    sync: Step

    def save(self, *, blocking: bool = True, final: bool = False) -> str: ...

    def load(self, path: str) -> None: ...


class Loop:
    """Yields the step numbers of one training, and does its bookkeeping between the iterations.

    `rank` is the data parallel rank across replicas, for seeding. It is derived from the model by default.
    """

    def __init__(self, optimizer: Optimizer, total: int, seed: int | None, rank: int | None) -> None:
        if not isinstance(total, SupportsIndex) or total < 0:
            raise UsageError(f"optimizer.steps: the total is {total!r}", "give a whole number of training steps")
        if rank is not None and seed is None:
            raise UsageError("optimizer.steps: `rank` only selects a seed", "pass `seed` too, or remove `rank`")
        self._run = RankInfo.from_environ().run
        is_retried = env.MESH_RANK in os.environ  # a mesh calls the function again in the same process
        if self._run in _trained_runs and not is_retried:
            raise UsageError(
                "optimizer.steps() would resume this training from the checkpoint of the previous one",
                "submit each training as a run of its own",
            )
        self._optimizer = optimizer
        self._total = int(total)
        self._seed = seed
        self._rank = rank
        if seed is not None and rank is None:
            self._rank = _data_parallel_rank(optimizer.sync.state.model)
        self._last_save: last_save.LastSave | None = None
        self._has_resumed = False  # and not the script itself
        self._idle_iterations = 0  # in a row, without a vote
        self._bad_batches = 0  # at the current step
        self._data_order = DataOrderCheck(optimizer.sync)
        self._stray_weights: StrayWeights | None = None

    def resume(self) -> None:
        """Loads the run's newest checkpoint, unless the script has done that, or its state is as new."""
        self._optimizer.sync.state.load_dicts({})
        loaded_step = self._optimizer.sync.manager.current_step()
        has_chosen = loaded_step > 0 and last_save.offered_step is not None
        found = last_save.last_save()
        # Rank 0 decides, because a peer may complete another checkpoint meanwhile.
        last, has_chosen = collectives.replica().broadcast(lambda: (found, has_chosen))
        self._last_save = last
        if last is None or has_chosen or last.step <= loaded_step:
            return
        is_loadable = "://" in last.path or lookup.is_file(Path(last.path, ".metadata"))
        if is_loadable:
            self._optimizer.load(last.path)
            self._has_resumed = True
        elif not loaded_step:
            raise UsageError(
                f"the training would start over: the checkpoint of step {last.step} is in the script's own format",
                "load `last_save().path` before optimizer.steps(), including the optimizer's state_dict()",
            )

    def iterate(
        self, folder: CheckpointFolder, best_files: BestFiles, save_after_early_end: Callable[[], None]
    ) -> Iterator[int]:
        """Yields the remaining steps, and then saves the final model."""
        self._prepare(folder)
        early_end.watch(self._optimizer.sync, save_after_early_end)
        best_files.begin(self._has_resumed)
        try:
            yield from self._remaining_steps(best_files)
        finally:
            progress.update = None
            best_files.end()
        self._optimizer.save(final=True)

    def _prepare(self, folder: CheckpointFolder) -> None:
        """Checks the resumed state, and completes it with what the script has created since."""
        sync = self._optimizer.sync
        saver = local_saver()
        saves_here = saver is not None and saver.used_by_script
        has_own_saves = collectives.replica().any(saves_here)  # the script may save in rank 0 alone
        if self._run is not None and (not has_own_saves or RankInfo.from_environ().replicas > 1):
            self._stray_weights = StrayWeights(sync.state)
        if not has_own_saves:
            optimizer = self._optimizer
            on_save_by_default(lambda step: optimizer.save(blocking=False), DEFAULT_INTERVAL, KEPT_CHECKPOINTS)
        self._refuse_abandoned_state()
        self._refuse_old_result(folder)
        self._watch_schedule()
        if sync.state.ended_total != self._total:  # the user has extended the training
            sync.state.ended_total = None
        if collectives.replica().rank == 0:
            progress.send("loop", has_left=False)
        sync.complete_preview()
        sync.state.restore_schedulers()

    def _remaining_steps(self, best_files: BestFiles) -> Iterator[int]:
        sync = self._optimizer.sync
        saver = local_saver()
        while (step := sync.current_step()) < self._total:
            if sync.state.ended_total == self._total:  # it has loaded the final model of a loop with a `break`
                warn("ended_early", f"the training has already ended at step {step}; to train on, change its total")
                break
            if self._seed is not None:
                # A failed step gets the same batch again, unless that was the cause.
                key = step, self._rank, self._bad_batches + self._idle_iterations
                seed_all(self._seed, "step", *key, device=sync.state.device())
                self._data_order.on_seeded()
            votes = sync.manager.syncs
            sync.order.on_iteration()
            best_files.on_iteration()

            # A checkpoint in the middle of the body would miss its rest, such as a scheduler's step.
            with saver.runner.postponing() if saver else contextlib.nullcontext():
                sync.begin_iteration()
                progress.update = step + 1
                buffers = StepBuffers(sync.state.model) if sync.is_skipped else None
                yield step
                has_jumped = sync.current_step() > step + 1  # to a peer's buffers
                if buffers is not None and not has_jumped and not sync.global_batch:
                    buffers.assign(buffers.before)

            self._end_iteration(step, votes)

    def _watch_schedule(self) -> None:
        """Has the first rates after a resume checked. A finished training may well go on with a new schedule."""
        sync = self._optimizer.sync
        if self._run is None or self._last_save is None or sync.state.ended_total is not None:
            return
        if any(map(is_scheduler, sync.state.parts().values())):  # it continues, even if a new cycle begins here
            return
        if not retry(read_submission, RunPaths(self._run)).force_resume:
            sync.state.rates.watch_resume(sync.manager.current_step())

    def _refuse_abandoned_state(self) -> None:
        sync = self._optimizer.sync
        step = sync.manager.current_step()
        if sync.state.rollbacks.have_abandoned(step, sync.state.loaded_rollbacks):
            refusal.refuse(
                f"the script has loaded a state of step {step} from before a rollback, which that would undo",
                "load `last_save().path`, or move the script's later checkpoints away",
            )

    def _refuse_old_result(self, folder: CheckpointFolder) -> None:
        """Ends the run if there is nothing to train, and the loaded model would pass for the result of this script."""
        sync = self._optimizer.sync
        step = sync.manager.current_step()
        has_steps_left = step < self._total and sync.state.ended_total != self._total
        if has_steps_left or not step:
            return
        if self._last_save is not None:
            assert self._run is not None
            checkpoint_folder.refuse_changed_run(self._run, self._last_save)
            return
        # A script's own checkpoint may be of the last step, if the job has ended before its final model.
        is_final_model = sync.state.ended_total is not None
        is_model_of_other_training = is_final_model and not folder.has_loaded_one
        if step > self._total or is_model_of_other_training:
            checkpoint_folder.refuse_loaded_model(step, self._total)

    def _end_iteration(self, step: int, votes_before: int) -> None:
        """Counts and reports the iteration that began at `step`. Raises UsageError if the loop makes no steps."""
        sync = self._optimizer.sync
        if sync.is_concluded:  # the script has averaged the gradients, and then skipped optimizer.step()
            sync.finish()
        if sync.manager.syncs == votes_before:
            self._idle_iterations += 1
        else:
            self._idle_iterations = 0
        if self._idle_iterations == MAX_IDLE_ITERATIONS:
            raise UsageError(
                f"the loop has not called the ReplicatedOptimizer's step() in {self._idle_iterations} iterations",
                "each iteration is one training step, so accumulate gradients in an inner loop",
            )
        self._data_order.end_iteration(step)
        next_step = sync.current_step()
        if next_step != step:
            self._bad_batches = 0
            if self._stray_weights is not None:
                self._stray_weights.after_step()
        elif sync.nonfinite >= NonFiniteSource.IN_REPLICA:
            self._bad_batches += 1
        if self._run is not None:
            _trained_runs.add(self._run)
        progress.report(step=next_step, total_steps=self._total)


def _data_parallel_rank(model: torch.nn.Module) -> int:
    """Returns a number that is equal in exactly those ranks of all replicas that must train the same batches."""
    info = RankInfo.from_environ().in_group()
    groups = [mesh.mesh.flatten().tolist() for mesh in fsdp_meshes(model)]
    for module in model.modules():
        is_ddp = isinstance(module, DistributedDataParallel)
        # A smaller group of FSDP1 may be one dimension of its hybrid sharding.
        is_whole_fsdp1 = isinstance(module, FullyShardedDataParallel) and module.world_size == info.ranks
        if is_ddp or is_whole_fsdp1:
            groups.append(dist.get_process_group_ranks(module.process_group))
    if not groups and info.ranks > 1 and has_shards(model):
        raise UsageError(
            "optimizer.steps cannot tell which ranks of this model need the same seed",
            "pass `rank=global_rank(data_parallel_group)`",
        )
    members = max(groups, key=len, default=[info.rank])
    return info.replica * len(members) + members.index(info.rank)
