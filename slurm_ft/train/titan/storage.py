"""When and how a `titan` replica writes checkpoints and the final model. loading.py resumes from them.

Replicas are equal after a committed sync step, so one writes for all: the first in the quorum, of those with the fewest
failed writes. The formats are in saves.py (slurm-ft's) and dcp.py (torchtitan's).
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.errors import RunFailed
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches import object_collectives
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery import stamp
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.saver import NOT_FINITE, interval_steps
from slurm_ft.train.recovery.saver import saver as request_saver
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.recovery.write_progress import watched, watched_folder
from slurm_ft.train.replicas import final_save
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.stopping import pause
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State
from slurm_ft.train.titan import description, saves, verification
from slurm_ft.train.titan.dcp import Checkpointer, enabled_checkpointer, is_remote
from slurm_ft.train.titan.finish_marker import is_finished, mark_finished
from slurm_ft.train.titan.loading import CheckpointLoader
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.rollback import Rollback
from slurm_ft.util import private
from slurm_ft.util.files import write_atomic
from slurm_ft.util.io_thread import IOThread

logger = logging.getLogger(__name__)

KEEP_SAVES = 2


class _Assignment(NamedTuple):
    """What a replica does about checkpoints after a commit. `request` is the ID of the one to answer, or ""."""

    request: str
    is_writer: bool


class _LastSave(NamedTuple):
    """Where the last training state is, or why a rank has failed to write it. Outside a run, it has neither."""

    path: str = ""
    error: str | None = None


class WriteError(OSError):
    """A rank has failed to write its part of a checkpoint. All ranks of the replica raise it."""


class TitanStorage:
    """Writes the checkpoints of one rank. All ranks of a replica call each method together.

    Attributes:
        loader: Resumes from them.
        failed_writes: How many writes of this rank have failed.
    """

    def __init__(self, trainer: TitanReplica) -> None:
        object_collectives.sign_all()  # torchtitan also saves from threads of its own
        self._trainer = trainer
        self._config = trainer.config.checkpoint
        self._info = trainer.info
        self._saver = request_saver(KEEP_SAVES)
        rollback = Rollback(trainer)
        self._conditions = verification.conditions(trainer)
        self.loader = CheckpointLoader(trainer, rollback, self._conditions)
        self._description = self._describe() if self._info.rank == 0 else None
        self._writer: threading.Thread | None = None
        self._writers = collectives.new_group(collectives.LONG_WAIT)  # for whichever thread is writing
        self._writers.barrier()  # groups must connect in the same order in all ranks
        self._final_began = 0.0
        self.failed_writes = 0
        protection.update(folder=trainer.config.dump_folder)
        if self._enabled:
            protection.update(own_checkpoints=True, own_interval=f"{self._config.interval} steps")
        has_frozen_weights = not all(each.requires_grad for part in trainer.model_parts for each in part.parameters())
        if self._config.last_save_in_hf and has_frozen_weights and not self._config.enable:
            # torchtitan may refuse to export them, and must say so before training.
            enabled_checkpointer(trainer, folder="final")

    def _describe(self) -> description.Description:
        last = last_save(self._info.run)
        resumed = last.path if last else ""
        if resumed:
            description.warn_of_other_torchtitan(resumed)
        return description.describe(self._trainer.config, self._trainer.tokenizer, resumed)

    def _stamp(self, own_format: bool) -> str:
        """Returns the JSON by which a resume verifies a checkpoint of the current state."""
        tensors = verification.tensors(self._trainer, with_shared=own_format)
        return Stamp.take(tensors, self._conditions, self._trainer.group, keeps_one_copy=not own_format).to_json()

    # -- periodic and requested checkpoints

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
        request, is_writer = self._assignment()
        every = interval_steps()
        if not is_writer:
            if request:
                finish = self._begin(request)
                finish(wrote=False)
            return
        interval_ended = every is not None and _has_multiple(steps, every)
        own_is_due = self._saver is not None and (bool(request) or interval_ended)
        dcp_is_due = self._dcp_is_due(steps)
        if not own_is_due and not dcp_is_due:
            return
        report_phase("checkpoint")
        self._start_saving(request, own_format=own_is_due, dcp_format=dcp_is_due)
        report_phase("train")
        pause.hold(request, self._trainer.step)

    def _dcp_is_due(self, steps: range) -> bool:
        """Returns whether torchtitan's config asks for a checkpoint at one of these training steps."""
        if not self._enabled:
            return False
        if self._config.enable_first_step_checkpoint and 1 in steps:
            return True
        return _has_multiple(steps, self._config.interval)

    def _start_saving(self, request: str, own_format: bool, dcp_format: bool) -> None:
        """Copies the state, and starts a thread that writes it in these formats. Skips a state that is not finite."""
        trainer = self._trainer
        self.wait()  # at most one copy of the state is in host memory
        finish = self._begin(request, folder=str(self._own_folder()) if own_format else "")
        state = saves.capture(trainer)
        if trainer.group.any(not all_finite(state)):
            logger.error("step %d is not saved: %s", trainer.step, NOT_FINITE)
            finish(wrote=False, error=NOT_FINITE)
            return
        writes = []
        if dcp_format:
            writes.append(self._start_dcp())
        if own_format:
            writes.append(self._start_own(saves.stage(state)))
        self._writer = threading.Thread(target=self._complete, args=(writes, finish), name="checkpoint-writer")
        self._writer.start()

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
    def _enabled(self) -> bool:
        """Whether the config has torchtitan write its own checkpoints."""
        return bool(self._config.enable and not self._config.load_only)

    @property
    def requested(self) -> str:
        """The ID of the request that the run is waiting for, as far as this rank knows, or ""."""
        return self._saver.requested if self._saver else ""

    def _assignment(self) -> _Assignment:
        """Returns the request to answer after this commit, and whether this replica is the one that writes."""
        manager = self._trainer.manager
        saver = self._saver
        if manager is None:
            return _Assignment(self._request(), is_writer=True)
        request = manager.agreement.request
        writer = manager.agreement.writer
        if request:
            return _Assignment(request, writer == self._info.replica)
        periodic = self._trainer.group.broadcast(lambda: saver.periodic) if saver else ""
        if writer is None:
            return _Assignment(periodic, manager.participating_rank() == 0)
        return _Assignment(periodic, writer == self._info.replica)

    def _request(self) -> str:
        """Returns the ID of the request that rank 0 has yet to answer, or ""."""
        saver = self._saver
        return self._trainer.group.broadcast(lambda: saver.waiting) if saver else ""

    def _begin(self, request: str, final: bool = False, folder: str = "") -> Callable[..., None]:
        """Reports the start of a checkpoint. Returns the function that reports its result."""
        if self._saver is None:
            return lambda *args, **kwargs: None
        return self._saver.begin(self._trainer.step, request, final, titan_folder=folder).finish

    def _own_folder(self) -> Path:
        return (self._info.titan_folder / "saves" / f"step-{self._trainer.step}").absolute()

    def _start_own(self, state: State) -> Callable[[], str]:
        """Prepares a checkpoint in slurm-ft's format. The returned function writes it, and returns its path."""
        info = self._info
        folder = self._own_folder()
        state = state | saves.layout(self._trainer) | {stamp.KEY: self._stamp(own_format=True)}
        if self._description:
            state[description.KEY] = self._description.to_bytes()
        draft = self._new_draft(folder)

        def write() -> str:
            with self._publishing(draft, folder):
                self._together(lambda: saves.write(draft.path, info.rank, info.ranks, state))
            return str(folder)

        return write

    def _new_draft(self, folder: Path) -> Draft:
        return self._trainer.group.broadcast(lambda: Draft(folder.parent, self._trainer.step, self._final_began))

    @contextlib.contextmanager
    def _publishing(self, draft: Draft, folder: Path) -> Iterator[None]:
        """Creates the draft's directory, and publishes it as `folder` after the block, which must end `_together`."""
        is_first = self._info.rank == 0
        try:
            self._together(watched()(lambda: draft.path.mkdir(parents=True)), takes_part=is_first)
            yield
            self._together(lambda: draft.publish_as(folder), takes_part=is_first)
        finally:
            if is_first:
                draft.remove()  # it may be what fills the disk

    def _together(self, action: Callable[[], None], takes_part: bool = True) -> None:
        """Runs an action in the ranks that take part. Raises WriteError in all ranks if it fails in any."""
        error = ""
        try:
            if takes_part:
                action()
        except Exception as failure:
            error = describe(failure)
        first_error = self._writers.first_error(error)
        if first_error:
            raise WriteError(first_error)

    def _start_dcp(self) -> Callable[[], str]:
        """Starts torchtitan's checkpoint. The returned function waits for it, and returns its path or raises."""
        checkpointer = self._trainer.checkpointer
        step = self._trainer.step
        path = _absolute(checkpointer.path_of(step))
        stamp_text = self._stamp(own_format=False)
        error: BaseException | None = None
        try:
            checkpointer.save_stamped(step, stamp_text)
        except (OSError, CheckpointException) as failure:
            error = failure
        future = checkpointer.save_future
        checkpointer.save_future = None
        if future is None:  # at once, because a restart may find the checkpoint from now on
            self._protect(path)

        def result() -> str:
            if error is not None:
                raise error
            if future is not None:
                future.result()
                self._protect(path)
            self._add_description(path)
            return path

        return result

    def _protect(self, path: str) -> None:
        """Takes the write permission for a checkpoint from other users.

        torchtitan writes with the user's umask, and a resume refuses pickles that others could have written.
        """
        if self._info.rank == 0 and not is_remote(path):
            private.forbid_foreign_writes(Path(path))

    def _add_description(self, path: str) -> None:
        if self._description and not is_remote(path):
            write_atomic(Path(path, description.FILE), self._description.to_bytes(), 0o644, sync=True)

    def wait(self) -> None:
        """Waits for the checkpoint that is being written."""
        if self._writer is not None:
            self._writer.join()

    # -- final model

    def finish(self) -> None:
        """Returns when the final model is on disk. The replicas that do not write it stay to replace the writer."""
        trainer = self._trainer
        report_phase("checkpoint")
        self.wait()
        report_phase("train")
        self._order_writers()
        is_writer = trainer.group.broadcast_patiently(self._wait_for_turn)
        if not is_writer:
            return
        report_phase("checkpoint")
        try:
            self._write_final()
        except (WriteError, CheckpointException, RunFailed):  # all ranks get these
            report_phase("train")
            if not self._hand_over():
                raise
            return
        mark_finished(self._info, trainer.config.training.steps)
        report_phase("train")

    def _order_writers(self) -> None:
        """Requests a quorum if the replica has resumed at the last step, and nothing else decides who writes."""
        manager = self._trainer.manager
        if manager is None or manager.committed:
            return
        if not final_save.has_handover():
            manager.start_quorum(allow_heal=False)

    def _hand_over(self) -> bool:
        """Leaves the final model to the other replicas after a failed write. Returns False if this one must fail."""
        if self._trainer.manager is None or not final_save.has_handover():
            return False
        must_fail = self._trainer.group.broadcast_patiently(lambda: self._wait_for_turn("fail"))
        return not must_fail

    def _wait_for_turn(self, awaited: str = "write") -> bool:
        """Returns True when it is this replica's turn to write or to fail, and False if that is no longer needed."""
        manager = self._trainer.manager
        if manager is None:
            return True
        quorum = manager.last_quorum
        return final_save.wait_for_turn(
            id="",
            step=manager.current_step(),
            member=ManagerView(manager).replica_id,
            ahead=quorum.replica_ids[: manager.participating_rank()] if quorum else None,
            is_written=lambda: is_finished(self._info, self._trainer.config.training.steps),
            awaited=awaited,
        )

    def _write_final(self) -> None:
        trainer = self._trainer
        self._final_began = time.time()  # a writer that has hung in the state must not then replace a peer's model
        finish = self._begin(self._request(), final=True)
        state = saves.capture(trainer)
        if trainer.group.any(not all_finite(state)):
            finish(wrote=False, error=NOT_FINITE)
            raise RunFailed(f"no final model: {NOT_FINITE} at step {trainer.step}", "resume with a lower --lr")
        try:
            saved = self._save_last_state(state)
            model = self._export()
        except (Exception, CheckpointException) as failure:
            finish(wrote=False, error=describe(failure))
            raise
        if saved.error is None:
            finish(saved.path, model=model)
        else:
            error = f"the final model is in {model}, but its training state was not saved: {saved.error}"
            finish(wrote=False, error=error)
        logger.info("the final model is in %s", model)

    def _save_last_state(self, state: State) -> _LastSave:
        """Writes the training state as an ordinary checkpoint, so that a restart repeats only the export.

        It returns a failure instead of raising it, because the model is far smaller, and may still fit.
        """
        if not self._saver:
            return _LastSave()
        try:
            write = self._start_own(state)
            path = write()
        except OSError as failure:
            return _LastSave(error=describe(failure))
        finish = self._begin(request="")
        finish(path)
        return _LastSave(path)

    def _export(self) -> str:
        """Writes the final model, and returns its path."""
        trainer = self._trainer
        checkpointer = trainer.checkpointer if self._enabled else enabled_checkpointer(trainer, folder="final")
        path = _absolute(checkpointer.path_of(trainer.step))
        if is_remote(path):
            self._write_model(checkpointer, path)
        else:
            draft = self._new_draft(Path(path))
            watching = watched_folder(draft.path) if self._info.rank == 0 else contextlib.nullcontext()
            with self._publishing(draft, Path(path)), watching:
                self._write_model(checkpointer, str(draft.path))
        return path

    def _write_model(self, checkpointer: Checkpointer, path: str) -> None:
        checkpointer.destination = path
        checkpointer.save_stamped(self._trainer.step, self._stamp(own_format=False), last_step=True)
        self._trainer.group.barrier()
        self._together(lambda: self._complete_model(path))

    def _complete_model(self, path: str) -> None:
        self._protect(path)
        if not self._config.last_save_in_hf:
            self._add_description(path)
        elif self._description:
            shutil.rmtree(Path(path, "sharded"), ignore_errors=True)  # the ranks' files, which torchtitan has merged
            self._description.write_assets(Path(path), self._config.export_dtype)


def _absolute(path: str) -> str:
    return path if is_remote(path) else os.path.abspath(path)


def _has_multiple(steps: range, interval: int) -> bool:
    return any(step % interval == 0 for step in steps)
