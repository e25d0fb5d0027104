"""Decides after each commit whether a checkpoint is due, and has a thread write it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches import object_collectives
from slurm_ft.train.recovery import diverged_states
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.saver import NOT_FINITE, interval_steps
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.stopping import pause
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.titan import saves, verification
from slurm_ft.train.titan.dcp import enabled_checkpointer
from slurm_ft.train.titan.loading import CheckpointLoader
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.storage.final_model import FinalModelSave
from slurm_ft.train.titan.storage.requests import SaveRequests
from slurm_ft.train.titan.storage.writer import CheckpointWriter
from slurm_ft.util.io_thread import IOThread

logger = logging.getLogger(__package__)


class TitanStorage:
    """Writes the checkpoints of one rank. All ranks of a replica call each method together.

    Attributes:
        loader: Resumes from them.
        failed_writes: How many writes of this rank have failed.
    """

    def __init__(self, trainer: TitanReplica) -> None:
        object_collectives.sign_all()  # torchtitan also saves from threads of its own
        self._trainer = trainer
        self._config = trainer.config.checkpointer
        self._info = trainer.info
        self._requests = SaveRequests(trainer)
        conditions = verification.conditions(trainer)
        self.loader = CheckpointLoader(trainer, conditions)
        self._writer = CheckpointWriter(trainer, conditions)
        self._thread: threading.Thread | None = None
        self.failed_writes = 0
        protection.update(folder=trainer.config.dump_folder)
        if self._writer.has_dcp:
            protection.update(own_checkpoints=True, own_interval=f"{self._config.interval} steps")
        parameters = (each for part in trainer.engine.model_parts for each in part.parameters())
        has_frozen_weights = not all(each.requires_grad for each in parameters)
        if self._config.last_save_in_hf and has_frozen_weights and not self._config.enable:
            # torchtitan may refuse to export them, and must say so before training.
            enabled_checkpointer(trainer, folder="final")

    def publish_size(self) -> None:
        """Tells the controller the size of a checkpoint, so that it leaves time for the first before the time limit."""
        sizes = self._trainer.group.collect(saves.size(saves.capture(self._trainer)))
        if self._info.rank == 0 and self._info.run:
            path = RunPaths(self._info.run).sharded_save_bytes
            thread = IOThread("slurm-ft save size")
            thread.post(lambda: linked_files.write(path, str(sum(sizes))))
            thread.close()

    def save_if_due(self, steps: range) -> None:
        """Saves if the controller has requested it, or if a checkpoint interval ended within the committed `steps`."""
        request, is_writer = self._requests.assignment()
        every = interval_steps()
        if diverged_writers(request):
            self._save_diverged(request)
            return
        if not is_writer:
            if request:
                finish = self._requests.begin(request)
                finish(wrote=False)
            return
        interval_ended = every is not None and _has_multiple(steps, every)
        own_is_due = self._requests.is_in_run and (bool(request) or interval_ended)
        dcp_is_due = self._dcp_is_due(steps)
        if not own_is_due and not dcp_is_due:
            return
        report_phase("checkpoint")
        self._start_saving(request, own_format=own_is_due, dcp_format=dcp_is_due)
        report_phase("train")
        pause.hold(request, self._trainer.step)

    def _save_diverged(self, request: str) -> None:
        """Saves this replica's state apart from the run's checkpoints, if the request names it."""
        folder = diverged_states.folder_for(request, self._trainer.step)
        if folder is None:
            finish = self._requests.begin(request)
            finish(wrote=False)
            return
        report_phase("checkpoint")
        self.wait()
        finish = self._requests.begin(request, folder=str(folder))
        self._complete([self._writer.start_own(saves.capture(self._trainer), folder=folder)], finish)
        report_phase("train")

    def _dcp_is_due(self, steps: range) -> bool:
        """Returns whether torchtitan's config asks for a checkpoint at one of these training steps."""
        if not self._writer.has_dcp:
            return False
        if self._config.enable_first_step_checkpoint and 1 in steps:
            return True
        return _has_multiple(steps, self._config.interval)

    def _start_saving(self, request: str, own_format: bool, dcp_format: bool) -> None:
        """Copies the state, and starts a thread that writes it in these formats. Skips a state that is not finite."""
        trainer = self._trainer
        self.wait()  # at most one copy of the state is in host memory
        finish = self._requests.begin(request, folder=str(self._writer.own_folder()) if own_format else "")
        state = saves.capture(trainer)
        if trainer.group.any(not all_finite(state)):
            logger.error("step %d is not saved: %s", trainer.step, NOT_FINITE)
            finish(wrote=False, error=NOT_FINITE)
            return
        writes = []
        if dcp_format:
            writes.append(self._writer.start_dcp())
        if own_format:
            writes.append(self._writer.start_own(saves.stage(state)))
        self._thread = threading.Thread(target=self._complete, args=(writes, finish), name="checkpoint-writer")
        self._thread.start()

    def _complete(self, writes: list[Callable[[], str]], finish: Callable[..., None]) -> None:
        """Runs all writes, and reports the result of the last one. Training continues meanwhile."""
        for write in writes:
            try:
                path = write()
                error = ""
            except (Exception, CheckpointException) as failure:  # a failed checkpoint does not end the training
                path = ""
                error = describe(failure)
                self.failed_writes += 1
                logger.error("the checkpoint failed: %s", error)
        finish(path, wrote=not error, error=error)

    @property
    def requested(self) -> str:
        """The ID of the request that the run is waiting for, as far as this rank knows, or ""."""
        return self._requests.requested

    def wait(self) -> None:
        """Waits for the checkpoint that is being written."""
        if self._thread is not None:
            self._thread.join()

    def finish(self) -> None:
        """Returns when the final model is on disk. The replicas that do not write it stay to replace the writer."""
        report_phase("checkpoint")
        self.wait()
        report_phase("train")
        FinalModelSave(self._trainer, self._writer, self._requests).run()


def _has_multiple(steps: range, interval: int) -> bool:
    return any(step % interval == 0 for step in steps)
