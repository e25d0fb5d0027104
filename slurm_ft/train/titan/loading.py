"""Chooses the checkpoint that a `titan` replica resumes from, loads it and verifies it.

The formats are in saves.py (slurm-ft's) and dcp.py (torchtitan's).
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.recovery import resume, stamp
from slurm_ft.train.recovery.candidate import DISK, Candidate, describe
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.resume import Recovery, Store
from slurm_ft.train.recovery.stamp import Stamp
from slurm_ft.train.runtime.guards.pickles import require_private
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local_shard
from slurm_ft.train.titan import saves, verification
from slurm_ft.train.titan.dcp import INITIAL_HINT, enabled_checkpointer, is_remote
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.rollback import TitanRollback
from slurm_ft.util import lookup
from slurm_ft.util.debug_log import debug

INITIAL_WEIGHTS = -1
"""The step that stands for the config's initial weights, if it has any."""


def _checkpoint(step: int, path: str = "") -> Candidate:
    """Returns a candidate on disk. Without a path, torchtitan locates it."""
    return Candidate(DISK, step, path=path)


class _Loaded(NamedTuple):
    """A checkpoint that awaits verification. `skipped` has the name prefixes of the tensors that were not loaded."""

    path: str
    stamp: str
    skipped: tuple[str, ...]


class CheckpointLoader:
    """Loads checkpoints into one rank. All ranks of a replica call each method together."""

    def __init__(self, trainer: TitanReplica, conditions: dict[str, str]) -> None:
        """`conditions` are the data and the settings with which this start trains (verification.py)."""
        self._trainer = trainer
        self._config = trainer.config.checkpointer
        self._info = trainer.info
        self._conditions = conditions
        self._dcp_folder: str = self._config.folder
        if not is_remote(self._dcp_folder):
            self._dcp_folder = os.path.join(trainer.config.dump_folder, self._dcp_folder)
        self._rollback = TitanRollback(trainer, self._dcp_folder)
        self._rejected: Candidate | None = None

    def recovery(self) -> Recovery:
        """Returns a Recovery that has chosen the newest checkpoint, or else INITIAL_WEIGHTS."""
        self._rejected = None
        remedy = "restore that checkpoint from a backup, or move it away to train without it"
        recovery = Recovery(None)
        recovery.offer(Store(self._candidates, self._load, self._reject, can_reload=True, remedy=remedy))
        recovery.choose(not_before=INITIAL_WEIGHTS)
        return recovery

    # -- choosing

    def _candidates(self) -> list[Candidate]:
        found = self._trainer.group.broadcast(self._find)
        return [found] if found else []

    def _reject(self, point: Candidate, why: str) -> None:
        """Makes the next search look for an older checkpoint.

        This one stays in place, because other replicas may be reading it. They fall back in the same way.
        """
        self._rejected = point

    def _find(self) -> Candidate | None:
        if self._rejected is not None:
            return self._fallback_for(self._rejected)
        return self._find_newest()

    def _find_newest(self) -> Candidate:
        points = []  # of several checkpoints of one step, the first is loaded
        load_step = self._config.load_step
        self._rollback.apply()
        if load_step >= 0 and is_remote(self._dcp_folder):
            return _checkpoint(load_step)
        if load_step > 0 and (folder := self._rollback.folder_of(load_step)):
            points.append(_checkpoint(load_step, str(folder)))
        last = last_save(self._info.run)
        if last and last.path:
            points.append(_checkpoint(last.step, last.path))
        if self._config.enable:
            points.append(_checkpoint(self._trainer.engine.checkpointer.newest_step()))
        debug(f"checkpoints: {[describe(each) for each in points]}; step -1 stands for the initial weights")
        return resume.newest(points) or _checkpoint(INITIAL_WEIGHTS)

    def _fallback_for(self, point: Candidate) -> Candidate | None:
        """Returns the next older checkpoint. There is none if the user has chosen what to load."""
        if point.step == self._config.load_step or self._config.exclude_from_loading:
            return None
        points = []
        for folder, step in saves.step_folders(self._info.titan_folder / "saves").items():
            if saves.is_complete(folder, self._info.ranks):
                points.append(_checkpoint(step, str(folder)))
        if self._config.enable:
            points.append(_checkpoint(self._trainer.engine.checkpointer.newest_step(before=point.step)))
        return resume.newest((older for older in points if older.step < point.step), not_before=1)

    # -- loading

    def _load(self, point: Candidate) -> Candidate:
        """Loads and verifies a checkpoint. Returns it with the step that was loaded, which is 0 if there was none."""
        loaded = self._load_unverified(point)
        if loaded is None:
            return point._replace(step=0)
        self._verify(loaded)
        return point._replace(step=self._trainer.step, path=loaded.path)

    def _load_unverified(self, point: Candidate) -> _Loaded | None:
        """Loads a checkpoint of either format. The optimizer's hyperparameters remain those of the config."""
        trainer = self._trainer
        excluded = self._excluded(point)
        if not point.path and not self._config.enable:
            return None
        configured = trainer.state.hyperparameters()
        for fragment in fragments(trainer.sync):
            for entry in fragment.outer_optimizer.state.values():
                local_shard(entry["momentum_buffer"]).zero_()
        loaded: _Loaded | None
        if point.path and _has_own_format(Path(point.path)):
            loaded = self._load_own(Path(point.path), excluded)
        else:
            loaded = self._load_dcp(point, excluded)
        trainer.state.load_hyperparameters(configured)
        return loaded

    def _excluded(self, point: Candidate) -> list[str]:
        """Returns the parts of the state that are not loaded from this checkpoint."""
        names: list[str] = self._config.exclude_from_loading
        if not names:
            return []
        folder = Path(point.path or f"{self._dcp_folder}/step-{point.step}")
        applies = self._trainer.group.broadcast(lambda: self._rollback.predates_command(folder))
        return names if applies else []

    def _load_own(self, folder: Path, excluded: list[str]) -> _Loaded:
        group = self._trainer.group
        state = saves.read(folder, self._info.rank, self._info.ranks)
        has_fragments = group.all(saves.restore(self._trainer, state, folder, excluded))
        skipped = [] if has_fragments else [verification.SHARED, verification.OUTER]
        if "optimizer" in excluded:  # this format always loads the model
            skipped.append("optimizer.")
        stamp_text = group.broadcast(lambda: str(state.get(stamp.KEY, "")))
        return _Loaded(str(folder), stamp_text, tuple(skipped))

    def _load_dcp(self, point: Candidate, excluded: list[str]) -> _Loaded | None:
        trainer = self._trainer
        checkpointer = trainer.engine.checkpointer if self._config.enable else enabled_checkpointer(trainer)
        checkpointer.exclude_from_loading = excluded
        path = point.path or checkpointer.path_of(point.step)
        if point.step == INITIAL_WEIGHTS:
            self._require_initial_folder()  # the user has named it, so it need not be private
        elif not is_remote(path):
            trainer.group.broadcast(lambda: require_private(Path(path)))
        if point.path:
            checkpointer.load_from(point.path)
        elif not checkpointer.load(step=point.step):
            return None
        if trainer.manager is not None and trainer.step:  # so that a replica without this state heals
            syncs = max(trainer.step // trainer.interval, 1)
            trainer.manager.load_state_dict({"step": syncs, "batches_committed": syncs * trainer.replicas})
        return _Loaded(checkpointer.loaded_path, checkpointer.loaded_stamp, tuple(f"{name}." for name in excluded))

    def _require_initial_folder(self) -> None:
        path = self._config.initial_load_path
        if not path or is_remote(path):
            return
        if not os.path.isdir(path):
            raise UsageError(f"checkpoint.initial_load_path: there is no folder {path}", INITIAL_HINT)

    def _verify(self, loaded: _Loaded) -> None:
        """Raises InvalidState if the loaded tensors differ from the saved ones. Stops a restart with another config."""
        trainer = self._trainer
        if not trainer.step:  # these are initial weights, which may be cast or converted
            return
        saved = Stamp.from_json(loaded.stamp, loaded.path)
        if saved is None:
            return
        with_shared = any(name.startswith(verification.SHARED) for name in saved.tensors)
        tensors = verification.tensors(trainer, with_shared)
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith(loaded.skipped)}
        if names := saved.differences(tensors, trainer.group):
            raise InvalidState(stamp.describe_mismatch(names, loaded.path))
        trainer.group.broadcast(lambda: saved.require_no(saved.changes(self._conditions), loaded.path))


def _has_own_format(folder: Path) -> bool:
    return lookup.is_dir(folder) and not lookup.exists(folder / ".metadata")
