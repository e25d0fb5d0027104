"""Runs torchtitan's trainer as one replica of a torchft training.

It extends the stock trainer, because the one in torchtitan's torchft experiment ignores parts of the config, such as
the chunked loss and the overrides. The package config/ prepares its config.

This file has the loop. step_counter.py aligns and rolls back the training step, reports.py logs, and storage/ saves.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
from torchtitan.distributed import utils as dist_utils

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.recovery.resume import Recovery
from slurm_ft.train.replicas.manager import TornStateError
from slurm_ft.train.runtime.progress import report, report_phase, report_retry
from slurm_ft.train.titan.constant_batch import ConstantBatch
from slurm_ft.train.titan.data import MicroBatchLoader
from slurm_ft.train.titan.finish_marker import is_finished
from slurm_ft.train.titan.ft_manager import FTManager
from slurm_ft.train.titan.kept_state import KeptState
from slurm_ft.train.titan.local_step import LocalStep
from slurm_ft.train.titan.per_step import OwnBatches, PerStep
from slurm_ft.train.titan.replica import STORAGE_TIMEOUT, TitanReplica
from slurm_ft.train.titan.reports import Reports
from slurm_ft.train.titan.save_agreement import EarlySync, SaveProposal, early_step
from slurm_ft.train.titan.semi_sync import connect
from slurm_ft.train.titan.start import LateStart, StartMode, peers_are_ahead, probe_peers
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.titan.storage import TitanStorage
from slurm_ft.train.titan.sync import Contribution, SyncManager
from slurm_ft.util.debug_log import debug

logger = logging.getLogger(__name__)

SYNC_RETRY_DELAY = 1.0
"""Seconds that LocalSGD waits before it repeats a sync step whose retries have all failed."""


def _call_profiler(method: Callable[..., object], *arguments: Any) -> None:
    """Calls a method of the profiler, and turns an OSError into a warning.

    All replicas write their profiles at the same step, so a full disk would end every holder of the state.
    """
    try:
        method(*arguments)
    except OSError as error:
        logger.warning("a profile was not written: %s", error)


class Trainer(TitanReplica):
    """torchtitan's trainer with a fault-tolerant training loop.

    A failed sync step is retried with the remaining replicas (local_sgd.py). If that fails too, the interval is
    repeated. So every training step of a successful run is committed, and a run with too few replicas waits instead of
    advancing. A replica that starts late requests a quorum after one training step. One that starts after the run has
    finished exits.

    All ranks of the replica must take the same path through the loop. So whatever depends on time, files or the
    Lighthouse is decided by rank 0 and broadcast.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(upstream.Trainer.Config):  # type: ignore[misc]
        fault_tolerance: FTManager.Config = field(default_factory=FTManager.Config)

    def __init__(self, config: Config) -> None:
        self._data_ended = False
        self._warm = False  # whether a step has committed, so that compilation is over
        super().__init__(config)
        self._late_start = LateStart()
        self._step_counter = StepCounter(self)
        self._reports = Reports(self, self._late_start)
        self._early: EarlySync | None = None  # set during a sync step that a checkpoint request has brought forward
        self._kept_state: KeptState
        if self.manager is not None:
            self.manager.register_state_dict_fn("titan", self.state.load_state_dict, self.state.state_dict)
            self.manager.attach(self.model_parts, self.dataloader, self.device, self._contribution, lambda: self.step)
        self._storage = TitanStorage(self)
        upstream.wrap_metrics_log(self.metrics_processor, self._reports.log_metrics)

    def _step_function(self) -> Callable[[Any], None]:
        """Returns the function that runs a training step in the configured mode."""
        stock: Callable[[Any], None] = super().train_step
        if self.manager is None:
            return stock
        tolerance = self.config.fault_tolerance
        local = LocalStep(self, stock)
        if tolerance.semi_sync_method is not None:
            return local.train
        workload = ConstantBatch if tolerance.constant_batch else OwnBatches
        return PerStep(self, self.manager, local, lambda: self._kept_state.kept.begin(), workload).train

    # -- start

    def _start_mode(self) -> StartMode:
        """Waits until it is clear how this replica starts."""
        if self.manager is None:
            return StartMode.TOGETHER
        peer_step = self.manager.peer_step()
        steps = self.config.training.steps
        gather_seconds = self.config.fault_tolerance.gather_s
        start = self.group.broadcast(lambda: probe_peers(self.info, steps, gather_seconds, peer_step))
        self._late_start.peer_sync_step = start.peer_sync_step
        return start.mode

    def _peers_are_ahead(self) -> bool:
        """Returns whether peers have committed since this replica's restored state.

        Its local work is then lost, and it should heal at once.
        """
        manager = self.manager
        if manager is None:
            return False
        return self.group.broadcast(lambda: peers_are_ahead(manager.current_step()))

    def _join_at_next_sync(self) -> None:
        """Schedules a sync step after one training step, since the heal would discard a whole interval anyway."""
        if self.sync is not None:
            SyncView(self.sync).skip_to_sync()

    # -- loop

    def train(self) -> None:
        """Trains until the last step is committed, or until another replica has finished the run."""
        start = self._start_mode()
        if start == StartMode.OVER:
            logger.info("another replica has finished the run; nothing is left to do")
            return
        with contextlib.ExitStack() as stack:
            self.sync = stack.enter_context(connect(self))
            self._run_step = self._step_function()
            self._kept_state = KeptState(self)
            start = self._restore(start)
            self.dataloader.open()  # before peers wait for this replica
            self._warn_of_idle_replicas()
            logger.info("training starts at step %d, %s", self.step + 1, start.value)
            profiler = self._start_profiler(stack)
            if start == StartMode.LATE:
                self._join_at_next_sync()
            finished = self._loop(start, profiler)
        if finished:
            self._finish()
        self._storage.wait()
        self.group.barrier()  # rank 0 serves the replica's store, and must not leave first

    def _warn_of_idle_replicas(self) -> None:
        loader = self.dataloader
        if isinstance(loader, MicroBatchLoader) and loader.micro_batches < self.replicas:
            text = "the global batch has work for only %d of %d replicas; raise training.%s to use all"
            logger.warning(text, loader.micro_batches, self.replicas, upstream.GLOBAL_BATCH)

    def _start_profiler(self, stack: contextlib.ExitStack) -> Any:
        """Returns torchtitan's profiler, which runs until `stack` closes."""
        leaf = f"replica_{self.info.replica}" if self.info.fault_tolerant else ""
        folder = self.config.dump_folder
        profiler = self.config.profiler.build(global_step=self.step, base_folder=folder, leaf_folder=leaf)
        _call_profiler(profiler.__enter__)
        stack.push(lambda *exception: _call_profiler(profiler.__exit__, *exception))
        return profiler

    def _restore(self, start: StartMode) -> StartMode:
        """Loads the kept state or a checkpoint, unless a peer will heal this replica. Returns how it then starts."""
        recovery = self._storage.loader.recovery()
        if self._kept_state.restore(recovery.step):
            continues_interval = start == StartMode.LATE and not self._peers_are_ahead()
            return StartMode.TOGETHER if continues_interval else start
        # A late replica heals from a peer, except in the first sync step: there it needs the initial weights.
        if start == StartMode.TOGETHER or recovery.step <= 0:
            self._load(recovery)
        else:
            debug("the checkpoint is not loaded, because a peer is training and will heal this replica")
        return start

    def _load(self, recovery: Recovery) -> None:
        """Overwrites the state with the chosen checkpoint, if any, and sets the counters and schedules to its step."""
        self._kept_state.kept.begin()  # the live state is inconsistent while a checkpoint is loaded into it
        self._kept_state.pending = False
        loaded = recovery.restore()
        if loaded is None or not loaded.step:
            return
        logger.info("resumed from the checkpoint of step %d", self.step)
        recovery.report()
        self._step_counter.enter_interval()
        self.resume_token_count()
        self.set_schedules(self.step)
        self._step_counter.note_checkpoint_loaded()

    def _resume(self) -> bool:
        """Loads the newest checkpoint when no peer could heal this replica. Returns whether there was one."""
        recovery = self._storage.loader.recovery()
        if recovery.step < max(self.step, 1):
            return False
        self._load(recovery)
        return True

    def should_continue_training(self) -> bool:
        return bool(super().should_continue_training()) and not self._data_ended

    def _loop(self, start: StartMode, profiler: Any) -> bool:
        """Runs the training loop. Returns whether this replica holds the final model."""
        batches = self.batch_generator(self.dataloader)
        self._late_start.is_pending = start == StartMode.LATE
        while self.should_continue_training():
            self.step += 1
            self.gc_handler.run(self.step)
            try:
                if self._kept_state.pending:
                    self._kept_state.finish_pending()
                else:
                    self.train_step(batches)
            except upstream.DataloaderExhaustedError:
                hint = "give it more data, or set dataloader.infinite"
                raise UsageError(f"the dataset has no batch for step {self.step}", hint) from None
            except TornStateError:
                if not is_finished(self.info, self.config.training.steps):
                    raise
                logger.info("another replica has finished the run during this one's state transfer")
                return False
            has_synced = self._finish_step()
            if has_synced:
                if self._peers_finished():
                    logger.info("another replica has finished the run; this one stops at step %d", self.step)
                    return False
                if self.manager is not None and self.manager.committed:
                    self._late_start.is_pending = False  # only a commit shows whether there was a donor
            self._kept_state.commit()
            if self._kept_state.pending:
                self.step -= 1  # the loop counts it again
            _call_profiler(profiler.step)
        return True

    def _handle_commit(self, manager: SyncManager) -> bool:
        """Makes the current step the one to roll back to. Returns whether a checkpoint has replaced the state."""
        late = self._late_start
        late.found_no_donor = late.is_pending and self.group.broadcast(lambda: not self.heal_count())
        resumed = False
        if late.found_no_donor:
            resumed = self._resume()
        if not resumed and not manager.data_ended:
            # If peers were ahead but did not heal this replica, they have restarted too. Peers that were never seen
            # in a second quorum are assumed to be in their first interval.
            all_restarted = late.found_no_donor and late.peer_sync_step >= manager.current_step()
            self._step_counter.align(all_restarted)
            self.step = min(self.step, self.config.training.steps)
            self._step_counter.enter_interval()
        self._step_counter.note_commit()
        return resumed

    def _handle_failed_commit(self) -> None:
        is_local_sgd = self.sync is not None and not fragments(self.sync)
        if is_local_sgd:
            self._schedule_sync_again()
        else:
            self._step_counter.roll_back()

    def _schedule_sync_again(self) -> None:
        """Makes the loop repeat the sync step without training further, because LocalSGD keeps its local weights."""
        logger.warning("step %d was not committed; retrying its sync step", self.step)
        SyncView(self.sync).local_step = self.interval - 1
        self._kept_state.pending = True
        report_retry()
        time.sleep(SYNC_RETRY_DELAY)

    def _peers_finished(self) -> bool:
        """Returns whether the peers have finished the run.

        It checks only after a failed commit, or if a late replica found no donor.
        """
        manager = self.manager
        assert manager is not None
        if manager.committed and not self._late_start.found_no_donor:
            return False
        steps = self.config.training.steps
        return self.group.broadcast(lambda: is_finished(self.info, steps))

    def train_step(self, data_iterator: Any) -> None:
        """Runs and reports one training step, including its sync step if one is due."""
        self._reports.last_loss = None
        # Attributes the next commit to this training step.
        report(self.step, total_steps=self.config.training.steps)
        self._early = None
        began = time.monotonic()
        averages_gradients = self.manager is not None and self.sync is None  # an idle replica then adds zeros
        if averages_gradients or not self.is_idle():
            self._run_step(data_iterator)
        elif self.manager is not None and len(fragments(self.sync)) <= 1:  # other fragments hold earlier work
            self.manager.contributes = False
        self._sync_if_last()
        self._sync_if_asked(time.monotonic() - began)
        heals = self.heal_count()
        healed = heals > self.heals_seen
        self.heals_seen = heals
        # After a heal, the step is the donor's, but the loss belongs to the replaced weights.
        has_own_loss = not healed and not self._late_start.is_pending
        report(self.step, self._reports.last_loss if has_own_loss else None, phase="train")

    def _sync_if_last(self) -> None:
        """Synchronizes early if the training steps or the data end inside an interval."""
        if self.manager is None or self._step_counter.has_voted:
            return
        if self.step >= self.config.training.steps or not self.has_data():
            self._step_counter.sync_now()

    def _sync_if_asked(self, step_seconds: float) -> None:
        """Synchronizes early if a stop, the time limit or `slurm-ft save` is waiting for a checkpoint."""
        may_sync_early = self.sync is not None and not self._step_counter.has_voted and not self._late_start.is_pending
        if not may_sync_early:
            return
        end = early_step(self.step, self.committed_step, self.interval, SyncView(self.sync).delay, step_seconds)
        step = self.group.broadcast(lambda: end if self._storage.requested else None)
        if step:
            logger.info("a checkpoint was requested; synchronizing early at step %d", self.step)
            self._early = EarlySync(step, max(len(fragments(self.sync)) - 1, 0))
            self._step_counter.sync_now()

    def _contribution(self) -> Contribution:
        """Returns what this replica adds to the current sync step. All its ranks must call this together."""
        joining = self._late_start.is_pending or self._step_counter.was_healed
        of_ranks = self.group.gather((self._storage.requested, self._storage.failed_writes))
        requests, failed_writes = zip(*of_ranks, strict=True)
        proposal = SaveProposal(requests[0], joining, self._early, max(failed_writes))
        position = self.dataloader.position()  # before outlook() reads ahead
        return Contribution(self.outlook(), proposal, position)

    def _finish_step(self) -> bool:
        """Handles the commit or rollback after a training step. Returns whether the step included a sync step."""
        manager = self.manager
        if manager is None:
            self.dataloader.commit({0: self.dataloader.position()})
            self._after_commit(self.dataloader.plan({0: self.outlook()}))
            return False
        if not self._step_counter.has_voted:
            return False
        self._step_counter.note_vote()
        # A donor may send its scheduler before or after stepping it, so both paths derive the schedule from the step.
        if not manager.committed:
            self._handle_failed_commit()
            self.set_schedules(self.step)
            return True
        resumed = self._handle_commit(manager)
        self.set_schedules(self.step)
        early = manager.agreement.early
        if early and early.remaining:  # the checkpoint needs the other fragments synchronized too
            self._early = EarlySync(early.step, early.remaining - 1)
            self._step_counter.sync_now()
            return self._finish_step()
        self._reports.log_checksum()
        if not resumed:
            self._after_commit(manager.data_ended)
        return True

    def _after_commit(self, data_ended: bool) -> None:
        """Reports the progress, and saves and validates if that is due. The first call also sets the timeouts."""
        if not self._warm:
            self._warm = True
            self._set_training_timeouts()
            self._storage.publish_size()
        self._data_ended = data_ended
        replica = self.manager.replica if self.manager else 0
        report(tokens=self.dataloader.tokens[replica])
        if not self.should_continue_training():
            return
        job_may_end = self.manager is not None and self.manager.agreement.request  # after the requested checkpoint
        if job_may_end or self._reports.has_new_quorum:
            self._reports.report_batches(self._data_ended)
        self._storage.save_if_due(self._step_counter.last_interval)
        self._validate_if_due()
        if self.dataloader.backlog:
            self.dataloader.open()
            self.group.barrier()  # the model's collectives would time out sooner

    def _set_training_timeouts(self) -> None:
        """Gives the model's collectives their timeout for the time after compilation."""
        timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
        if self.sync is None and self.replicas > 1:
            # These collectives queue behind those between replicas, so one hung peer would end all healthy ranks.
            timeout = max(timeout, STORAGE_TIMEOUT)
            logger.info("comm.train_timeout_seconds is raised to %d; --hang-after applies", timeout.total_seconds())
        dist_utils.set_pg_timeouts(timeout, self.parallel_dims)

    def _validate_if_due(self) -> None:
        if not upstream.validates(self.config):
            return
        if any(map(self.validator.should_validate, self._step_counter.last_interval)):
            report_phase("eval")
            self.validator.validate(self.model_parts, self.step)
            for module in self.fsdp_modules():
                module.reshard()  # without a backward pass some stay gathered, and peers and checkpoints need shards
            report_phase("train")

    # -- end

    def _finish(self) -> None:
        """Returns to the weights that all replicas share, validates them if that is due, and finishes the saves."""
        if self.step < self.config.training.steps:
            logger.warning("the dataset ended at step %d of %d", self.step, self.config.training.steps)
        self._reports.report_batches(self._data_ended)
        self._kept_state.kept.begin()
        for fragment in fragments(self.sync):
            fragment.restore_parameters()  # with several fragments, only the shared weights are equal on all replicas
        self._validate_if_due()
        self._storage.finish()
        self._kept_state.kept.close()

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)
