"""Resuming in a run folder that an earlier job has used (docs/restarts.md).

Submitting only checks the new spec. The head installs it once it holds the lease, because until then the earlier job
may still read `run.json`. The controller records what changed, and warns if the training starts over.
It only predicts where the ranks will resume; they decide that in train/recovery/resume.py.

Starting over is no error, because a program may keep checkpoints that slurm-ft cannot see. A folder with an unrelated
training is refused before the queue where possible. With plain sbatch, on Kubernetes, and for a command that the script
computes, it is refused at the job's start.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace
from typing import Any, NamedTuple

from slurm_ft import optional
from slurm_ft.controller.history import History
from slurm_ft.controller.spec_changes import changes, data_position, program_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.jit_dir import jit_checkpoints, jit_directory
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.saved import entries
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_json, write_json


def previous_spec(paths: RunPaths) -> RunSpec | None:
    """Returns the spec of the last job that started here, if any. Raises UsageError for a damaged file."""
    if not os.path.exists(paths.spec):
        return None
    file = paths.previous_spec if os.path.exists(paths.previous_spec) else paths.spec
    spec = RunSpec.from_json(read_json(file))
    return spec if log_size(paths.events) else None


def check_same_training(paths: RunPaths, spec: RunSpec) -> None:
    """Raises RunFolderError if the folder has an evidently unrelated training, or a state that `spec` ignores."""
    previous = previous_spec(paths)
    if previous is None or spec.force_resume:
        return
    old = program_of(previous.replica.command)
    new = program_of(spec.replica.command)
    if old != new:
        raise RunFolderError(
            f"the run folder `{paths.root}` holds another run: it ran `{old}`, and this is `{new}`",
            "add --force-resume to resume from its checkpoint anyway, or use a new --run-dir to start from step 0",
        )
    drops_hooks = previous.replica.hooks and not spec.replica.hooks
    if drops_hooks and _needs_hooks_to_resume(paths, previous):
        raise RunFolderError(
            f"the run folder `{paths.root}` has a training state that only the hooks can resume",
            "drop --no-hooks, or use a new --run-dir; with --force-resume the program may overwrite its checkpoints",
        )


def _needs_hooks_to_resume(paths: RunPaths, previous: RunSpec) -> bool:
    """Returns whether a preset or an adapter has a state here. A script's own `keep` still resumes without hooks."""
    if previous.replica.preset.is_set:
        return bool(recorded_checkpoints(paths))
    directory = jit_directory(paths, previous)
    for entry in filter(None, map(optional.read_journal_entry, lookup.glob(directory, "*/*"))):
        has_files = any(not each.path.startswith("step:") for each in entry.checkpoints)
        if has_files:
            return True
        belongs_to_adapter = entry.directories is not None or "output_dir" in entry.outputs
        if belongs_to_adapter and jit_checkpoints(directory):
            return True
    return False


def install_spec(paths: RunPaths, spec: RunSpec) -> None:
    """Replaces `run.json`, and keeps the previous spec until a controller has recorded the changes. Needs the lease."""
    current = RunSpec.from_json(read_json(paths.spec))
    spec = replace(spec, on_event=spec.on_event or current.on_event)
    if current.to_json() != spec.to_json():
        if previous := previous_spec(paths):
            write_json(paths.previous_spec, previous.to_json(), 0o600)
        write_json(paths.spec, spec.to_json(), 0o600)


def recorded_checkpoints(paths: RunPaths) -> list[dict[str, Any]]:
    """Returns the entries of `saved.json`, newest first."""
    try:
        saves = entries(read_json(paths.saved), paths.root)
        return [{**save, "step": int(save["step"])} for save in reversed(saves)]
    except (RunFolderError, KeyError, TypeError, ValueError):
        return []


class _ResumePoint(NamedTuple):
    """A checkpoint's training step, and its path if that is known."""

    step: int
    path: str


def _newest_for(replica: int, recorded: list[dict[str, Any]]) -> _ResumePoint | None:
    """Returns what `last_save()` finds in this replica. Independent replicas have their own checkpoints.

    An added replica has none and starts from step 0, unless the run has a checkpoint from a job with a single replica.
    """
    for save in recorded:
        part = save["parts"].get(str(replica)) if "parts" in save else (save["step"], save.get("path", ""))
        if not part:
            continue
        point = _ResumePoint(part[0], part[1])
        if not point.path or os.path.exists(refreshed(point.path)):
            return point
    return None


class Resume:
    """What a new job inherits from earlier ones. `notes` has the messages for the user, and is empty for a new run."""

    def __init__(self, paths: RunPaths, spec: RunSpec, history: History) -> None:
        self._trained = history.trained
        self._reached = history.step_reached
        self._recorded = recorded_checkpoints(paths)
        self._checkpoints = [_newest_for(replica, self._recorded) for replica in range(spec.replicas)]
        self._unchecked = set(range(spec.replicas))
        self._jit_directory = ""
        self.notes = self._add_jit_checkpoints(paths, spec, history) + self._starting_point()
        with contextlib.suppress(SlurmFTError):  # a damaged file must not keep the run from resuming
            self.notes += self._spec_changes(previous_spec(paths), spec)

    def _spec_changes(self, previous: RunSpec | None, spec: RunSpec) -> list[str]:
        if previous is None:
            return []
        notes = [f"changed: {change}" for change in changes(previous, spec)]
        if notes and self._has_progress:
            notes.append(f"data position: {data_position(previous, spec)}")
        return notes

    @property
    def _has_progress(self) -> bool:
        return bool(self._trained or self._recorded)

    def _add_jit_checkpoints(self, paths: RunPaths, spec: RunSpec, history: History) -> list[str]:
        """Prefers the just-in-time checkpoints that are newer. Returns a warning if this job cannot find them."""
        for replica, ordinary in enumerate(self._checkpoints):
            saved = history.jit.current.get(replica)
            if saved is None:
                continue
            step = saved.data["step"]
            if ordinary and ordinary.step >= step:
                continue
            directory = jit_directory(paths, spec)
            if not self._jit_directory and not jit_checkpoints(directory):
                return [f"warning: the just-in-time checkpoint of step {step} is not in {directory}: check --jit-dir"]
            self._jit_directory = str(directory)
            self._checkpoints[replica] = _ResumePoint(step, self._jit_directory)
        return []

    def _starting_point(self) -> list[str]:
        """Returns the notes that say where this job is expected to resume."""
        notes = []
        if self._recorded:
            newest = self._recorded[0]
            if newest.get("path") and not os.path.exists(newest["path"]):
                notes.append(f"warning: the checkpoint of step {newest['step']} is missing: {newest['path']}")
        available = {point for point in self._checkpoints if point is not None}
        if available:
            oldest = min(available)
            notes.append(self._describe(oldest))
            if len(available) > 1:
                notes.append(f"each replica has its own checkpoint, of step {oldest.step} to {max(available).step}")
            lacking = [str(replica) for replica, own in enumerate(self._checkpoints) if own is None]
            if lacking:
                notes.append(f"warning: these replicas have no checkpoint and start from step 0: {', '.join(lacking)}")
        elif self._has_progress:
            progress = f"had reached step {self._reached}" if self._reached else "has trained before"
            notes.append(
                f"warning: the run {progress}, but slurm-ft has no checkpoint of it: "
                "it starts from step 0 unless the program loads a checkpoint of its own"
            )
        return notes

    def _describe(self, point: _ResumePoint) -> str:
        is_jit = bool(point.path) and point.path == self._jit_directory
        kind = "just-in-time checkpoint" if is_jit else "checkpoint"
        note = f"resuming from the {kind} of step {point.step}"
        if self._reached > point.step:
            note += f" (the run had reached step {self._reached})"
        if point.path:
            note += f": {point.path}"
        return note

    def check_start(self, replica: int, step: int | None, loaded: bool | None = None) -> str | None:
        """Returns a warning, once per job, if a replica's first sign of progress shows that it has not resumed.

        A program that reports no `step` is judged by whether it has `loaded` anything with torch.load.
        """
        if replica not in self._unchecked:
            return None
        # If an earlier job has reported steps, this one will too, and a step says more than a call of torch.load.
        if step is None and (loaded is None or self._reached):
            return None
        self._unchecked.remove(replica)
        problem = self._problem_at_start(self._checkpoints[replica], step, loaded)
        if problem is None:
            return None
        self._unchecked.clear()
        subject = f"replica {replica}" if len(self._checkpoints) > 1 else "this job"
        return f"warning: {subject} {problem}"

    def _problem_at_start(self, checkpoint: _ResumePoint | None, step: int | None, loaded: bool | None) -> str | None:
        if step is None:
            if self._has_progress and not loaded:
                return "trains without having called torch.load: it has probably started from step 0"
        elif checkpoint is not None:
            if step < checkpoint.step:
                return f"is at step {step}: the program has not loaded the checkpoint of step {checkpoint.step}"
        elif step < self._reached:
            return f"is back at step {step}, and the run had reached step {self._reached}"
        return None
