"""When a `titan` replica writes checkpoints and the final model, and which checkpoint it resumes from.

Replicas are equal after a committed sync step, so one writes for all: the first in the quorum, of those with the fewest
failed writes. The formats are in saves.py (slurm-ft's) and dcp.py (torchtitan's).
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import shutil
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from torch.distributed.checkpoint import CheckpointException

from slurm_ft.errors import RunFailed, UsageError
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches import object_collectives
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torchft_internals import ManagerView, fragments
from slurm_ft.train.recovery import resume, stamp
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.resume import Recovery, Store
from slurm_ft.train.recovery.saver import NOT_FINITE, interval_steps
from slurm_ft.train.recovery.saver import saver as request_saver
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.recovery.write_progress import watched, watched_folder
from slurm_ft.train.replicas import final_save
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.guards.pickles import require_private
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.stopping import pause
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State, local_shard
from slurm_ft.train.titan import description, saves, verification
from slurm_ft.train.titan.dcp import INITIAL_HINT, Checkpointer
from slurm_ft.train.titan.finish_marker import is_finished, mark_finished
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.util import private
from slurm_ft.util.debug_log import debug
from slurm_ft.util.files import write_atomic
from slurm_ft.util.io_thread import IOThread

logger = logging.getLogger(__name__)

KEEP_SAVES = 2


def _checkpoint(step: int, path: str = "") -> Candidate:
    """Without a path torchtitan locates the checkpoint; step -1 then means the initial weights, if any."""
    return Candidate(DISK, step, path=path)


class _Loaded(NamedTuple):
    """A checkpoint that awaits verification. `skipped` has the name prefixes of the tensors that were not loaded."""

    path: str
    stamp: str
    skipped: tuple[str, ...]


class WriteError(OSError):
    """Is raised in all ranks of the replica."""


class TitanStorage:
    """The checkpoints of one rank. All ranks of a replica call each method together."""

    def __init__(self, trainer: TitanReplica) -> None:
        object_collectives.sign_all()  # torchtitan also saves from threads of its own
        self._trainer = trainer
        self._config = trainer.config.checkpoint
        self._info = trainer.info
        self._saver = request_saver(KEEP_SAVES)
        self._dcp_folder = os.path.join(trainer.config.dump_folder, self._config.folder)
        if "://" in self._config.folder:
            self._dcp_folder = self._config.folder
        command = repr((sys.argv[1:], self._config.load_step, self._config.exclude_from_loading))
        self._marker = self._info.titan_folder / "commands" / f"{zlib.crc32(command.encode()):08x}"
        if self._config.load_step >= 0 or self._config.exclude_from_loading:
            self._marker.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):  # its time is that of the first start
                self._marker.touch(exist_ok=False)
        self._conditions = verification.conditions(trainer)
        self._description = self._describe() if self._info.rank == 0 else None
        self._rejected: Candidate | None = None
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
            self._checkpointer(folder="final")  # torchtitan may refuse to export them, and must say so before training

    def _describe(self) -> description.Description:
        last = last_save(self._info.run)
        if last and last.path:
            description.warn_of_other_torchtitan(last.path)
        return description.describe(self._trainer.config, self._trainer.tokenizer, last.path if last else "")

    # -- resume

    def recovery(self) -> Recovery:
        """Returns one that has chosen the newest checkpoint. Step -1 stands for the initial weights, if any."""
        self._rejected = None
        remedy = "restore that checkpoint from a backup, or move it away to train without it"
        recovery = Recovery(None)
        recovery.offer(Store(self._candidates, self._load, self._reject, can_reload=True, remedy=remedy))
        recovery.choose(not_before=-1)
        return recovery

    def _candidates(self) -> list[Candidate]:
        rejected = self._rejected
        found = self._trainer.group.broadcast(lambda: self._fallback_for(rejected) if rejected else self._find_newest())
        return [found] if found else []

    def _reject(self, point: Candidate, why: str) -> None:
        """The checkpoint stays in place, because other replicas may be reading it. They fall back in the same way."""
        self._rejected = point

    def _find_newest(self) -> Candidate:
        points = []  # of several checkpoints of one step, the first is loaded
        if self._config.load_step >= 0:
            if "://" in self._dcp_folder:
                return _checkpoint(self._config.load_step)
            points += self._roll_back(self._config.load_step)
        if (last := last_save(self._info.run)) and last.path:
            points.append(_checkpoint(last.step, last.path))
        if self._config.enable:
            points.append(_checkpoint(self._trainer.checkpointer.newest_step()))
        debug(f"checkpoints: {[resume.describe(each) for each in points]}; step -1 stands for the initial weights")
        return resume.newest(points) or _checkpoint(-1)

    def _roll_back(self, step: int) -> list[Candidate]:
        """Sets aside the later checkpoints of earlier commands: resuming and retention would prefer them to new ones.
        Returns the checkpoint of `step`, unless retention has deleted it since."""
        parents = (self._info.titan_folder / "saves", Path(self._dcp_folder))
        folders = [folder for parent in parents for folder in parent.glob("step-*") if folder.name[5:].isdigit()]
        steps = {folder: int(folder.name[5:]) for folder in folders}
        if step not in steps.values() and all(map(self._predates_command, folders)):
            hint = f"there are checkpoints of the steps {sorted(set(steps.values()))}"
            raise UsageError(f"checkpoint.load_step: there is no checkpoint of step {step}", hint)
        models = Path(self._trainer.config.dump_folder).glob("final/step-*")  # which `export` would prefer too
        steps |= {folder: int(folder.name[5:]) for folder in models if folder.name[5:].isdigit()}
        for folder, its_step in steps.items():
            if its_step > step and self._predates_command(folder):
                aside = folder.parent / f"abandoned-{self._marker.name}"
                aside.mkdir(exist_ok=True)
                with contextlib.suppress(FileNotFoundError):  # another replica was first
                    logger.warning("rolling back to step %d: moved %s", step, folder.rename(aside / folder.name))
        return [_checkpoint(step, str(folder)) for folder in folders if steps[folder] == step > 0][:1]

    def _predates_command(self, checkpoint: Path) -> bool:
        """Returns whether the checkpoint is older than this command line's first start. `load_step` and
        `exclude_from_loading` apply to those only, because restarts and requeues repeat the command line."""
        try:
            return checkpoint.stat().st_mtime <= self._marker.stat().st_mtime
        except FileNotFoundError:
            return True

    def _excluded(self, point: Candidate) -> list[str]:
        names: list[str] = self._config.exclude_from_loading
        folder = Path(point.path or f"{self._dcp_folder}/step-{point.step}")
        applies = bool(names) and self._trainer.group.broadcast(lambda: self._predates_command(folder))
        return names if applies else []

    def _load(self, point: Candidate) -> Candidate:
        """Returns it with the step that was loaded, which is 0 if there was nothing to load."""
        loaded = self._load_unverified(point)
        if loaded is None:
            return point._replace(step=0)
        if mismatch := self._verify(loaded):
            raise InvalidState(mismatch)
        return point._replace(step=self._trainer.step, path=loaded.path)

    def _fallback_for(self, point: Candidate) -> Candidate | None:
        """Returns the next older checkpoint. There is none if the user has chosen what to load."""
        if point.step == self._config.load_step or self._config.exclude_from_loading:
            return None
        folders = (self._info.titan_folder / "saves").glob("step-*")
        complete = [folder for folder in folders if saves.is_complete(folder, self._info.ranks)]
        points = [_checkpoint(int(folder.name[5:]), str(folder)) for folder in complete]
        if self._config.enable:
            points.append(_checkpoint(self._trainer.checkpointer.newest_step(before=point.step)))
        return resume.newest((older for older in points if older.step < point.step), not_before=1)

    def _load_unverified(self, point: Candidate) -> _Loaded | None:
        """The optimizer's hyperparameters remain those of the config."""
        trainer = self._trainer
        excluded = self._excluded(point)
        if not point.path and not self._config.enable:
            return None
        configured = trainer.state.hyperparameters()
        for fragment in fragments(trainer.sync):
            for entry in fragment.outer_optimizer.state.values():
                local_shard(entry["momentum_buffer"]).zero_()
        folder = Path(point.path)
        is_own_format = bool(point.path) and folder.is_dir() and not (folder / ".metadata").exists()
        loaded = self._load_own(folder, excluded) if is_own_format else self._load_dcp(point, excluded)
        trainer.state.load_hyperparameters(configured)
        return loaded

    def _load_own(self, folder: Path, excluded: list[str]) -> _Loaded:
        group = self._trainer.group
        state = saves.read(folder, self._info.rank, self._info.ranks)
        has_fragments = group.all(saves.restore(self._trainer, state, folder, excluded))
        skipped = () if has_fragments else (verification.SHARED, verification.OUTER)
        skipped_parts = ["optimizer."] if "optimizer" in excluded else []  # this format always loads the model
        text = group.broadcast(lambda: str(state.get(stamp.KEY, "")))
        return _Loaded(str(folder), text, (*skipped, *skipped_parts))

    def _load_dcp(self, point: Candidate, excluded: list[str]) -> _Loaded | None:
        trainer = self._trainer
        checkpointer = trainer.checkpointer if self._config.enable else self._checkpointer()
        checkpointer.exclude_from_loading = excluded
        path = point.path or checkpointer.path_of(point.step)
        if point.step >= 0 and "://" not in path:  # and not `initial_load_path`, which the user has named
            trainer.group.broadcast(lambda: require_private(Path(path)))
        initial = self._config.initial_load_path if point.step < 0 else ""
        if initial and "://" not in initial and not os.path.isdir(initial):
            raise UsageError(f"checkpoint.initial_load_path: there is no folder {initial}", INITIAL_HINT)
        if point.path:
            checkpointer.load_from(point.path)
        elif not checkpointer.load(step=point.step):
            return None
        if trainer.manager is not None and trainer.step:  # so that a replica without this state heals
            syncs = max(trainer.step // trainer.interval, 1)
            trainer.manager.load_state_dict({"step": syncs, "batches_committed": syncs * trainer.replicas})
        return _Loaded(checkpointer.loaded_path, checkpointer.loaded_stamp, tuple(f"{name}." for name in excluded))

    def _verify(self, loaded: _Loaded) -> str:
        """Returns how the loaded tensors differ from the saved ones, or "". Stops a restart with another config."""
        trainer = self._trainer
        if not trainer.step:  # these are initial weights, which may be cast or converted
            return ""
        saved = Stamp.from_json(loaded.stamp, loaded.path)
        if saved is None:
            return ""
        tensors = verification.tensors(
            trainer, with_shared=any(n.startswith(verification.SHARED) for n in saved.tensors)
        )
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith(loaded.skipped)}
        if names := saved.differences(tensors, trainer.group):
            return stamp.describe_mismatch(names, loaded.path)
        trainer.group.broadcast(lambda: saved.require_no(saved.changes(self._conditions), loaded.path))
        return ""

    def _stamp(self, own_format: bool) -> str:
        tensors = verification.tensors(self._trainer, with_shared=own_format)
        return Stamp.take(tensors, self._conditions, self._trainer.group, keeps_one_copy=not own_format).to_json()

    def _checkpointer(self, **changes: Any) -> Checkpointer:
        """Returns an enabled checkpointer, for a config that has its own turned off."""
        trainer = self._trainer
        adapter = self._trainer.config.model_spec.state_dict_adapter
        return Checkpointer(
            dataclasses.replace(self._config, enable=True, keep_latest_k=0, async_mode="disabled", **changes),
            model_parts=trainer.model_parts,
            optimizers=trainer.optimizers,
            lr_schedulers=trainer.lr_schedulers,
            sd_adapter=adapter(trainer.model_config, trainer.config.hf_assets_path) if adapter else None,
            base_folder=trainer.config.dump_folder,
            **upstream.checkpointed(trainer),
        )

    # -- periodic and requested checkpoints

    def publish_size(self) -> None:
        """Tells the controller, which leaves time for the first checkpoint before the job's time limit."""
        sizes = self._trainer.group.collect(saves.size(saves.capture(self._trainer)))
        if self._info.rank == 0 and self._info.run:
            path = RunPaths(self._info.run).sharded_save_bytes
            thread = IOThread("slurm-ft save size")
            thread.post(lambda: linked_files.write(path, str(sum(sizes))))
            thread.close()

    def save_if_due(self, steps: range) -> None:
        """Saves if the controller has requested it, or if a checkpoint interval ended within the committed `steps`."""
        trainer = self._trainer
        config = self._config
        saver = self._saver
        request, is_writer = self._assignment()
        every = interval_steps()
        if not is_writer:
            if request:
                self._begin(request)(wrote=False)
            return
        interval_ended = every is not None and any(step % every == 0 for step in steps)
        slurm_ft_due = saver is not None and (bool(request) or interval_ended)
        is_first = config.enable_first_step_checkpoint and 1 in steps
        torchtitan_due = self._enabled and (is_first or any(step % config.interval == 0 for step in steps))
        if not slurm_ft_due and not torchtitan_due:
            return
        report_phase("checkpoint")
        self.wait()  # at most one copy of the state is in host memory
        finish = self._begin(request, folder=str(self._own_folder()) if slurm_ft_due else "")
        state = saves.capture(trainer)
        if trainer.group.any(not all_finite(state)):
            logger.error("step %d is not saved: %s", trainer.step, NOT_FINITE)
            finish(wrote=False, error=NOT_FINITE)
        else:
            writes = [self._start_dcp()] if torchtitan_due else []
            writes += [self._start_own(saves.stage(state))] if slurm_ft_due else []
            self._writer = threading.Thread(target=self._complete, args=(writes, finish), name="checkpoint-writer")
            self._writer.start()
        report_phase("train")
        pause.hold(request, trainer.step)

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
        return bool(self._config.enable and not self._config.load_only)

    @property
    def requested(self) -> str:
        """The ID of the request that the run is waiting for, as far as this rank knows, or ""."""
        return self._saver.requested if self._saver else ""

    def _assignment(self) -> tuple[str, bool]:
        """Returns the request to answer after this commit, or "", and whether this replica is the one that writes."""
        manager = self._trainer.manager
        saver = self._saver
        if manager is None:
            return self._request(), True
        if manager.agreement.request:
            return manager.agreement.request, manager.agreement.writer == self._info.replica
        periodic = self._trainer.group.broadcast(lambda: saver.periodic) if saver else ""
        if manager.agreement.writer is not None:
            return periodic, manager.agreement.writer == self._info.replica
        return periodic, manager.participating_rank() == 0

    def _request(self) -> str:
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
        error = ""
        try:
            if takes_part:
                action()
        except Exception as failure:
            error = describe(failure)
        if error := self._writers.first_error(error):
            raise WriteError(error)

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
        """torchtitan writes with the user's umask, and a resume refuses pickles that others could have written."""
        if self._info.rank == 0 and "://" not in path:
            private.forbid_foreign_writes(Path(path))

    def _add_description(self, path: str) -> None:
        if self._description and "://" not in path:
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
        if trainer.manager is not None and not trainer.manager.committed and not final_save.has_handover():
            trainer.manager.start_quorum(allow_heal=False)  # it resumed at the last step, and needs an order of writers
        is_writer = trainer.group.broadcast_patiently(self._wait_for_turn)
        if not is_writer:
            return
        report_phase("checkpoint")
        try:
            self._write_final()
        except (WriteError, CheckpointException, RunFailed):  # all ranks get these
            report_phase("train")
            can_hand_over = trainer.manager is not None and final_save.has_handover()
            if not can_hand_over or trainer.group.broadcast_patiently(lambda: self._wait_for_turn("fail")):
                raise
            return
        mark_finished(self._info, trainer.config.training.steps)
        report_phase("train")

    def _wait_for_turn(self, awaited: str = "write") -> bool:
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
            path, error = self._save_last_state(state) if self._saver else ("", "")
            if path:  # as an ordinary checkpoint, so that a restart repeats only the export
                finish_state = self._begin(request="")
                finish_state(path)
            model = self._export()
        except (Exception, CheckpointException) as failure:
            finish(wrote=False, error=describe(failure))
            raise
        if error:
            finish(wrote=False, error=f"the final model is in {model}, but its training state was not saved: {error}")
        else:
            finish(path, model=model)
        logger.info("the final model is in %s", model)

    def _save_last_state(self, state: State) -> tuple[str, str]:
        """Returns its path, or why any rank has failed. The model is far smaller, and may still fit. A collective."""
        try:
            return self._start_own(state)(), ""
        except OSError as failure:
            return "", describe(failure)

    def _export(self) -> str:
        checkpointer = self._trainer.checkpointer if self._enabled else self._checkpointer(folder="final")
        path = _absolute(checkpointer.path_of(self._trainer.step))
        if "://" in path:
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
    return path if "://" in path else os.path.abspath(path)
