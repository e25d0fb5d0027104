"""Runs torchtitan's trainer as one replica of a torchft training.

It extends the stock trainer, because the one in torchtitan's torchft experiment ignores parts of the config, such as
the chunked loss and the overrides. The package config/ prepares its config.

This file has the loop. Its parts are:

    modes.py          how each mode runs a training step, and what it repeats after a failed vote
    step_counter.py   counts, aligns and rolls back the training step
    early_syncs.py    sync steps before the end of an interval
    restorer.py       loads the kept state or a checkpoint
    reports.py        logs
    storage/          saves
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
from torchtitan.distributed import utils as dist_utils

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import ManagerView, fragments
from slurm_ft.train.replicas.manager import TornStateError
from slurm_ft.train.runtime.progress import report, report_phase
from slurm_ft.train.titan.data import MicroBatchLoader
from slurm_ft.train.titan.early_syncs import EarlySyncs
from slurm_ft.train.titan.ft_manager import FTManager
from slurm_ft.train.titan.kept_state import KeptState
from slurm_ft.train.titan.modes import Mode, choose_mode
from slurm_ft.train.titan.replica import STORAGE_TIMEOUT, TitanReplica
from slurm_ft.train.titan.reports import Reports
from slurm_ft.train.titan.restorer import Restorer
from slurm_ft.train.titan.save_agreement import SaveProposal
from slurm_ft.train.titan.semi_sync import connect
from slurm_ft.train.titan.start import LateStart, Start, StartMode, is_finished, probe_peers
from slurm_ft.train.titan.step_counter import StepCounter
from slurm_ft.train.titan.storage import TitanStorage
from slurm_ft.train.titan.sync import Contribution, SyncManager

logger = logging.getLogger(__name__)


class _Vote(NamedTuple):
    """The result of a sync step.

    Attributes:
        committed: Whether it has committed.
        found_no_donor: Whether it was the first commit of a late replica, and did not heal it.
        resumed: Whether a checkpoint has then replaced the state.
    """

    committed: bool
    found_no_donor: bool = False
    resumed: bool = False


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
    class Config(upstream.Trainer.Config):
        fault_tolerance: FTManager.Config = field(default_factory=FTManager.Config)

    # These need torchft's DiLoCo or LocalSGD, so `_connect` creates them.
    _mode: Mode
    _kept_state: KeptState
    _restorer: Restorer

    def __init__(self, config: Config) -> None:
        self._data_ended = False
        self._warm = False  # whether a step has committed, so that compilation is over
        super().__init__(config)
        self._late_start = LateStart()
        self._step_counter = StepCounter(self)
        self._reports = Reports(self, self._late_start)
        if self.manager is not None:
            self.manager.register_state_dict_fn("titan", self.state.load_state_dict, self.state.state_dict)
            self.manager.register_state_dict_fn("rollbacks", self.rollbacks.require_same, self.rollbacks.count)
            ManagerView(self.manager).transport.frozen_tensors = self.state.frozen_shards
            engine = self.engine
            self.manager.attach(
                engine.model_parts, self.dataloader, engine.device, self._contribution, lambda: self.step
            )
        self._storage = TitanStorage(self)
        self._early_syncs = EarlySyncs(self, self._step_counter, self._storage)
        upstream.wrap_metrics_log(self.metrics_processor, self._reports.log_metrics)

    def train(self) -> None:
        """Trains until the last step is committed, or until another replica has finished the run."""
        probed = self._probe_start()
        if probed.mode == StartMode.OVER:
            logger.info("another replica has finished the run; nothing is left to do")
            return
        with contextlib.ExitStack() as stack:
            self._connect(stack)
            start = self._restorer.restore_at_start(probed.mode)
            self.dataloader.open()  # before peers wait for this replica
            self._warn_of_idle_replicas()
            logger.info("training starts at step %d, %s", self.step + 1, start.value)
            profiler = self._start_profiler(stack)
            if start == StartMode.LATE:
                self._start_late(probed.peer_sync_step)
            finished = self._loop(profiler)
        if finished:
            self._finish()
        self._storage.wait()
        self.group.barrier()  # rank 0 serves the replica's store, and must not leave first

    # -- start

    def _probe_start(self) -> Start:
        """Waits until it is clear how this replica starts."""
        if self.manager is None:
            return Start(StartMode.TOGETHER)
        peer_step = self.manager.peer_step()
        steps = self.config.training.steps
        gather_seconds = self.config.fault_tolerance.gather_s
        return self.group.broadcast(lambda: probe_peers(self.info, steps, gather_seconds, peer_step))

    def _connect(self, stack: contextlib.ExitStack) -> None:
        """Enters DiLoCo or LocalSGD, if configured, until `stack` closes. Creates the parts that depend on it."""
        counter = self._step_counter
        self.sync = stack.enter_context(connect(self))
        self._mode = choose_mode(self, counter, super().train_step, lambda: self._kept_state.invalidate())
        self._kept_state = KeptState(self, counter)
        self._restorer = Restorer(self, counter, self._storage, self._kept_state)

    def _start_late(self, peer_sync_step: int) -> None:
        self._step_counter.sync_after_next_step()  # the heal would discard a whole interval anyway
        self._late_start.begin(peer_sync_step)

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

    # -- loop

    def should_continue_training(self) -> bool:
        return bool(super().should_continue_training()) and not self._data_ended

    def _loop(self, profiler: Any) -> bool:
        """Runs the training loop. Returns whether this replica holds the final model."""
        batches = self.microbatch_generator(self.dataloader)
        while self.should_continue_training():
            self._step_counter.enter_step()
            try:
                self._train_or_repeat_sync(batches)
            except TornStateError:
                if not is_finished(self.info, self.config.training.steps):
                    raise
                logger.info("another replica has finished the run during this one's state transfer")
                return False
            vote = self._finish_step()
            if vote is not None:
                if self._peers_finished(vote):
                    logger.info("another replica has finished the run; this one stops at step %d", self.step)
                    return False
                if vote.committed:
                    self._late_start.end()  # only a commit shows whether there was a donor
            self._kept_state.commit()
            self._step_counter.leave_step()
            _call_profiler(profiler.step)
        return True

    def _train_or_repeat_sync(self, batches: Any) -> None:
        try:
            if self._step_counter.is_sync_pending:
                self._step_counter.run_pending_sync()
            else:
                self.train_step(batches)
        except upstream.DataloaderExhaustedError:
            hint = "give it more data, or set dataloader.infinite"
            raise UsageError(f"the dataset has no batch for step {self.step}", hint) from None

    def train_step(self, data_iterator: Any) -> None:
        """Runs and reports one training step, including its sync step if one is due."""
        self._reports.begin_step()
        # Attributes the next commit to this training step.
        report(self.step, total_steps=self.config.training.steps)
        self._early_syncs.begin_step()
        began = time.monotonic()
        self._mode.run_step(data_iterator)
        self._early_syncs.sync_if_last()
        if not self._late_start.is_pending:
            self._early_syncs.sync_if_asked(time.monotonic() - began)
        healed = self.heal_count() > self.heals_seen
        self._step_counter.note_heals()
        # After a heal, the step is the donor's, but the loss belongs to the replaced weights.
        has_own_loss = not healed and not self._late_start.is_pending
        report(self.step, self._reports.last_loss if has_own_loss else None, phase="train")

    def _contribution(self) -> Contribution:
        """Returns what this replica adds to the current sync step. All its ranks must call this together."""
        joining = self._late_start.is_pending or self._step_counter.was_healed
        of_ranks = self.group.gather((self._storage.requested, joining, self._storage.failed_writes))
        requests, joins, failed_writes = zip(*of_ranks, strict=True)
        proposal = SaveProposal(requests[0], any(joins), self._early_syncs.proposal, max(failed_writes))
        position = self.dataloader.end_step()  # before outlook() reads ahead
        return Contribution(self.info.replica, self.outlook(), proposal, position)

    # -- after a training step

    def _finish_step(self) -> _Vote | None:
        """Handles the commit or rollback after a training step. Returns its last vote, or None without a sync step."""
        manager = self.manager
        if manager is None:
            self.dataloader.commit({0: self.dataloader.end_step()})
            self._after_commit(self.dataloader.plan({0: self.outlook()}))
            return None
        if not self._step_counter.has_voted:
            return None
        vote = self._handle_votes(manager)
        if vote.committed:
            self._reports.log_checksum()
            if not vote.resumed:
                self._after_commit(manager.data_ended)
        return vote

    def _handle_votes(self, manager: SyncManager) -> _Vote:
        """Handles the vote of this training step, and those that an early sync step adds. Returns the last."""
        while True:
            self._step_counter.note_vote()
            if manager.committed:
                vote = self._handle_commit(manager)
            else:
                self._mode.on_failed_vote()
                vote = _Vote(committed=False)
            # A donor may send its scheduler before or after stepping it, so the schedule is derived from the step.
            self.set_schedules(self.step)
            early = manager.agreement.early if vote.committed else None
            if early is None or not early.remaining:
                return vote
            self._early_syncs.sync_next_fragment(early)  # the checkpoint needs all fragments synchronized

    def _handle_commit(self, manager: SyncManager) -> _Vote:
        """Continues from the step of this commit or from a newer checkpoint, and makes it the one to roll back to."""
        found_no_donor = self._late_start.is_pending and self.group.broadcast(lambda: not self.heal_count())
        resumed = False
        if found_no_donor:
            resumed = self._restorer.resume_without_donor()
        if not resumed and not manager.data_ended:
            # If peers were ahead but did not heal this replica, they have restarted too. Peers that were never seen
            # in a second quorum are assumed to be in their first interval.
            all_restarted = found_no_donor and self._late_start.peers_had_reached(manager.current_step())
            self._step_counter.follow_commit(all_restarted)
        self._step_counter.note_commit()
        return _Vote(committed=True, found_no_donor=found_no_donor, resumed=resumed)

    def _peers_finished(self, vote: _Vote) -> bool:
        """Returns whether the peers have finished the run. Only a failed vote or a missing donor can mean that."""
        if vote.committed and not vote.found_no_donor:
            return False
        steps = self.config.training.steps
        return self.group.broadcast(lambda: is_finished(self.info, steps))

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
        dist_utils.set_pg_timeouts(timeout, self.engine.parallelism_context)

    def _validate_if_due(self) -> None:
        if not upstream.validates(self.config):
            return
        if any(map(self.validator.should_validate, self._step_counter.last_interval)):
            report_phase("eval")
            self.validator.validate(self.engine.model_parts, self.step)
            for module in self.fsdp_modules():
                module.reshard()  # without a backward pass some stay gathered, and peers and checkpoints need shards
            report_phase("train")

    # -- end

    def _finish(self) -> None:
        """Returns to the weights that all replicas share, validates them if that is due, and finishes the saves."""
        if self.step < self.config.training.steps:
            logger.warning("the dataset ended at step %d of %d", self.step, self.config.training.steps)
        self._reports.report_batches(self._data_ended)
        self._kept_state.invalidate()
        for fragment in fragments(self.sync):
            fragment.restore_parameters()  # with several fragments, only the shared weights are equal on all replicas
        self._validate_if_due()
        self._storage.finish()
        self._kept_state.close()

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)
