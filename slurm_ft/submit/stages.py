"""Keeps a requeued or chained job with its runs, although its script may compute another folder each time.

If the folder is not the one in the job's record (run_folder/job_record.py), the job warns, and then:

- If the folder and the command differ only in dates, hexadecimal IDs, `version_N` or the job ID, it continues in the
  earlier folder. The program gets its new arguments, so it may not find checkpoints that it manages alone.
- If they differ otherwise and the earlier run has saved, it ends, and names the `--run-dir` that continues the run.
- If nothing was saved or the earlier folder is gone, it starts over, and does not requeue itself again.

If the new folder already has a run, the job uses that folder.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.controller.earlier_jobs import previous_spec, recorded_checkpoints
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError
from slurm_ft.head.requeue import FINISHED
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.run_folder import job_record, lease
from slurm_ft.run_folder.jit_dir import stored_checkpoints
from slurm_ft.run_folder.job_record import ScriptStage
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.world import volatile

STABLE_FOLDER = "use a --run-dir on a shared file system that stays the same in every job"
OWN_FOLDERS = "give each training its own fixed --run-dir"


@dataclass
class StageChoice:
    """The job's `stages`, among which `own` is that of this command."""

    stages: list[ScriptStage]
    own: ScriptStage
    warning: str = ""
    may_requeue: bool = True

    def record(self, paths: RunPaths, environ: Mapping[str, str]) -> None:
        self.own.folder = str(paths.root)
        job_record.write_own(self.stages, environ)


def choose(asked: str, run_dir: str, spec: RunSpec, environ: Mapping[str, str]) -> StageChoice:
    """Matches a command with the stages of the job's earlier incarnations.

    `asked` is its folder, and `run_dir` the option as given. Raises RunFolderError if saved progress would be lost.
    """
    new = _describe(os.path.abspath(asked), run_dir, spec, environ)
    stages = job_record.read_own(environ)
    for known in stages:
        if new.asked in (known.asked, known.root):
            known.incarnation = new.incarnation
            return StageChoice(stages, known)

    reached = (index + 1 for index, stage in enumerate(stages) if stage.incarnation == new.incarnation)
    position = max(reached, default=0)
    # A script may skip the stages that it has finished, so a new folder is only suspect while one is unfinished.
    has_work_left = position < len(stages) and not _has_finished(stages[-1])
    candidates = [stage for stage in stages[position:] if stage.program == new.program]
    if not has_work_left or not candidates:
        stages.insert(position, new)
        return StageChoice(stages, new)

    same = [stage for stage in candidates if _is_same_command(stage, new)]
    unfinished = [stage for stage in same if not _has_finished(stage)]
    if len(same) > 1 and unfinished:
        raise ambiguity(unfinished[-1].folder)
    if same:
        return _follow_changed_folder(stages, same[0], new, is_same_command=True)
    return _follow_changed_folder(stages, candidates[0], new, is_same_command=False)


def _follow_changed_folder(
    stages: list[ScriptStage], earlier: ScriptStage, new: ScriptStage, is_same_command: bool
) -> StageChoice:
    """Puts `new` in the place of the stage whose folder it has changed, by the rules at the top of this module."""
    index = stages.index(earlier)
    changed = f"this job's run folder has changed from {earlier.root} to {new.asked}"
    has_own_run = os.path.exists(RunPaths(new.asked).events)
    if has_own_run:
        stages[index] = new
        return StageChoice(stages, new, changed)
    if is_same_command and os.path.exists(RunPaths(earlier.root).spec):
        stages[index] = replace(new, root=earlier.root)
        return StageChoice(stages, stages[index], f"{changed}; the run continues in the earlier one ({STABLE_FOLDER})")
    has_finished = _has_finished(earlier)
    if not has_finished and _has_saved(earlier):
        raise RunFolderError(
            f"{changed}, so the progress that it has saved would be lost",
            f"to continue, submit it again with --run-dir {earlier.root}",
        )
    stages[index] = new
    if has_finished:
        return StageChoice(stages, new, changed)
    warning = f"{changed}, so the run starts over, and will not requeue itself again ({STABLE_FOLDER})"
    return StageChoice(stages, new, warning, may_requeue=False)


def ambiguity(unfinished: str) -> RunFolderError:
    """Returns the error for a command that fits several runs, of which the one in `unfinished` has work left.

    Their order does not tell such runs apart, because a script may skip those that it has finished.
    """
    return RunFolderError(
        "this command fits several runs of the script, so it could resume the wrong one",
        f"{OWN_FOLDERS}, and submit it again; the unfinished one continues with --run-dir {unfinished}",
    )


def stable_words(spec: RunSpec, *context: str) -> list[str]:
    """Returns `context` and the command, without what is new in every job."""
    command = spec.replica.command
    arguments = strip_launcher(command) if detect_launcher(command) else ()  # it names nodes and ports
    return [volatile.mask(word) for word in (*context, *(arguments or command))]


def _describe(asked: str, run_dir: str, spec: RunSpec, environ: Mapping[str, str]) -> ScriptStage:
    program = volatile.mask(program_of(spec.replica.command))
    words = stable_words(spec, run_dir, os.getcwd())
    return ScriptStage(asked, asked, asked, job_record.incarnation(environ), program, words)


def _is_same_command(earlier: ScriptStage, new: ScriptStage) -> bool:
    """Returns whether they differ only in dates, random IDs and the job's ID, however short that is."""
    old_job = re.compile(rf"(?<!\d){re.escape(earlier.incarnation.partition('.')[0])}(?!\d)")
    new_job = new.incarnation.partition(".")[0]
    pairs = zip(earlier.words, new.words, strict=True)
    return len(earlier.words) == len(new.words) and all(word in (old, old_job.sub(new_job, old)) for old, word in pairs)


def _has_finished(stage: ScriptStage) -> bool:
    claim = lease.newest_if_readable(RunPaths(stage.folder).lease)
    return claim is not None and claim.ended in FINISHED


def _has_saved(stage: ScriptStage) -> bool:
    paths = RunPaths(stage.folder)
    spec = previous_spec(paths)
    return spec is not None and bool(recorded_checkpoints(paths) or stored_checkpoints(paths, spec))
