"""Prepares a Python process of a rank's command for a preset.

Any such process may turn out to be the training, so the arguments are edited here and not by the agent. That also puts
them behind every launcher and wrapper script.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
import time
from collections.abc import Sequence
from typing import Any

from slurm_ft import env
from slurm_ft.core.preset import OWN_ARGS, REHEARSAL, Preset, find_checkpoint
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import exits, observer
from slurm_ft.train.runtime import progress, refusal, restoring
from slurm_ft.train.runtime.monitors import own_saves
from slurm_ft.train.runtime.stopping.ending import succeeded
from slurm_ft.train.single_replica.presets import arguments, ending, files, resume
from slurm_ft.train.single_replica.presets.activity import PauseActivity
from slurm_ft.train.single_replica.presets.journal import Journal, ProcessStart
from slurm_ft.train.single_replica.presets.resume_check import ResumeOptions
from slurm_ft.train.single_replica.presets.watcher import Watcher, describe_protection
from slurm_ft.train.world import volatile
from slurm_ft.train.world.identity import digest
from slurm_ft.util.coherence import refresh_names
from slurm_ft.util.kept_files import empty_if_linked

OWN_FOLDERS = ("preset", "preserved", "holdings", "secret")
"""What slurm-ft writes to these parts of the run folder is no checkpoint, whatever the pattern."""
START_TIMEOUT = 3600.0
"""Seconds that a rank waits for rank 0 to choose the checkpoint. Rank 0's wrapper may have work of its own."""


def prepare(command: Sequence[str], identity: str) -> list[str]:
    """Installs the hooks, and returns the command to run.

    `command` is the Python command line from the script, `-m` or `-c` on. `identity` is that of world/processes.py.
    """
    preset, options = _settings()
    length = 2 if command[0] in ("-m", "-c") else 1
    program = list(command[:length])
    given = list(command[length:])
    rank = int(os.environ["RANK"])
    journal = Journal(os.environ[env.RUN], os.environ[env.REPLICA])
    journal.refresh()
    name = digest([volatile.mask(os.path.basename(word) if length == 1 else word) for word in program])
    this = ProcessStart(os.environ[env.ATTEMPT], name, int(os.environ["WORLD_SIZE"]))
    words = [os.getcwd(), *arguments.without_rank(given)]
    this.command = digest([volatile.mask(word) for word in words])
    this.exact_command = digest(words)
    start = _lead(preset, journal, this, identity) if rank == 0 else _follow(journal, this)

    checkpoint = journal.checkpoints.get(start.resumes) if start else None
    edited = given
    if checkpoint is not None:
        if rank != 0:  # rank 0 may have put kept files back
            refresh_names(journal.files(checkpoint))
        added = arguments.resume_args(preset, checkpoint.path, checkpoint.values)
        edited = arguments.merge(preset, given, added)
        restoring.note_resume()  # the watcher verifies it
        shown = shlex.join(word for word in added if word != OWN_ARGS)
        progress.send("resume_arguments", text=shown)
        how = f", with {shown}" if shown else ""
        print(f"slurm-ft: the program is to load step {checkpoint.step} from {checkpoint.path}{how}", file=sys.stderr)
    watcher = Watcher(preset, journal, this, arguments.total_steps(preset, given), options) if rank == 0 else None
    _Hooks(preset, journal, this, start, watcher).install()
    describe_protection()
    if preset.caveat and rank == 0:
        warn("preset_caveat", f"preset `{preset.name}`: {preset.caveat}")
    return [*program, *edited]


def _settings() -> tuple[Preset, ResumeOptions]:
    fields: dict[str, Any] = json.loads(os.environ[env.PRESET])
    options = ResumeOptions(
        require_protection=fields.pop("require_protection", False),
        rehearse=fields.pop("rehearse", False),
        force_resume=fields.pop("force_resume", False),
    )
    fields.update({name: tuple(value) for name, value in fields.items() if isinstance(value, list)})
    return Preset(**fields), options


def _lead(preset: Preset, journal: Journal, this: ProcessStart, identity: str) -> ProcessStart:
    """Chooses the checkpoint for all ranks."""
    try:
        this.training = resume.find_training(journal, this, identity)
        checkpoint = resume.choose(preset, journal, this.training)
    except resume.CannotResume as error:
        refusal.refuse(*error.args)
    this.resumes = checkpoint.id if checkpoint else ""
    journal.write(this)
    return this


def _follow(journal: Journal, this: ProcessStart) -> ProcessStart | None:
    """Waits for rank 0's choice, unless this program has never written a checkpoint."""

    def has_checkpoints(start: ProcessStart) -> bool:
        return start.program == this.program and bool(journal.of_training(start.training))

    def find_leader() -> ProcessStart | None:
        for start in _counterparts(journal, this):
            is_same = start.command == this.command
            # A training needs all ranks, so its arguments need not match. Any other process may run in rank 0 alone.
            if (not start.outcome) if has_checkpoints(start) else is_same:
                return start
        return None

    if not any(map(has_checkpoints, journal.starts.values())):
        return None
    if not ending.wait_until(find_leader, START_TIMEOUT):
        sys.exit("slurm-ft: rank 0 has not started this program, so the checkpoint to resume from is unknown")
    return find_leader()


def _counterparts(journal: Journal, this: ProcessStart) -> list[ProcessStart]:
    """Returns the processes in which rank 0 has started the same program in this attempt, the latest first."""
    journal.refresh()
    key = this.attempt, this.program, this.ranks
    return [start for start in reversed(journal.starts.values()) if (start.attempt, start.program, start.ranks) == key]


class _Hooks:
    """The hooks of one process. `leader` is rank 0's process, once it is known. Only rank 0 has a `watcher`."""

    def __init__(
        self, preset: Preset, journal: Journal, this: ProcessStart, leader: ProcessStart | None, watcher: Watcher | None
    ) -> None:
        self._preset = preset
        self._journal = journal
        self._this = this
        self._leader = leader
        self._own_watcher = watcher
        self._pid = os.getpid()
        self._rank = int(os.environ["RANK"])
        self._surroundings = os.path.join(os.getcwd(), ""), os.path.join(os.environ[env.RUN], "")
        self._own_folders = tuple(os.path.join(os.environ[env.RUN], name, "") for name in OWN_FOLDERS)
        # The preset's `files` may lie beside a checkpoint, and be overwritten for the next.
        self._side_files = tuple(name.replace("../", "") for name in preset.files)
        self._reported_steps = 0
        self._updates = 0
        self._activity = PauseActivity(self._on_pause)

    @property
    def _watcher(self) -> Watcher | None:
        """None in a forked child, such as a writer in the background, which may hold a copy of the watcher's lock."""
        return self._own_watcher if os.getpid() == self._pid else None

    def install(self) -> None:
        observer.before_save.subscribe(self._before_save)
        observer.before_write.subscribe(self._before_open)
        if self._watcher:
            observer.before_update.subscribe(self._before_update, first=True)  # the verdict precedes "stepped"
            observer.after_update.subscribe(self._after_update)
            observer.after_load.subscribe(self._watcher.check.after_load)
            own_saves.SaveWatcher(self._on_save, is_expected=self._is_matched).watch()
            observer.before_rename.subscribe(self._before_rename)
            observer.audit_event("os.mkdir").subscribe(self._before_mkdir)
        observer.after_update.subscribe(self._on_step)
        progress.step_reported.subscribe(self._on_reported_step)
        succeeded.subscribe(self._end)
        exits.before_direct_exit(self._end)

    # Steps

    def _before_update(self, optimizer: Any, step: int) -> None:
        if self._watcher:
            self._watcher.check.before_update(optimizer, step)

    def _after_update(self, steps: int) -> None:
        if self._watcher:
            self._watcher.check.after_update()

    def _on_reported_step(self, step: int) -> None:
        if step:
            self._reported_steps += 1
            self._on_step(self._reported_steps)

    def _on_step(self, steps: int) -> None:
        """Follows an optimizer's step or a report. Whichever of the two has counted more `steps` decides."""
        if steps <= self._updates or os.getpid() != self._pid:
            return
        if not self._updates:
            self._activity.start()
            self._confirm_leader()
            progress.send("resume_arguments", text="")
        self._updates += 1
        self._activity.on_step(time.monotonic())
        if self._watcher:
            self._watcher.on_step(self._updates)
            self._rehearse(self._watcher)

    def _rehearse(self, watcher: Watcher) -> None:
        if watcher.check.wants_rehearsal and watcher.newest and not watcher.is_writing and not watcher.was_asked:
            watcher.close()
            self._this.rehearsed = True
            self._journal.write(self._this)
            ending.hold("rehearsal", f"{REHEARSAL} {watcher.newest.step}")

    def _confirm_leader(self) -> None:
        """Rank 0 has taken part in the first step, so its latest process is the one that this rank trains with."""
        latest = [] if self._rank == 0 else _counterparts(self._journal, self._this)[:1]
        for start in latest:
            if start.resumes != (self._leader.resumes if self._leader else ""):
                cause = f"rank {self._rank} has not got the same resume arguments as rank 0"
                refusal.refuse(cause, "start the program with the same arguments in all ranks")
            self._leader = start

    def _on_pause(self) -> str:
        if self._watcher and self._watcher.is_writing:
            self._watcher.settle(moved_on=False)
        return "checkpoint" if self._watcher and self._watcher.is_writing else "eval"

    def _end(self) -> None:
        if os.getpid() != self._pid or self._leader is None:
            return
        self._activity.stop()
        leader = self._leader
        self._leader = None  # an exit handler may call os._exit()
        if self._watcher:
            ending.end_in_first_rank(self._journal, leader, self._watcher)
        else:
            ending.end_in_other_rank(self._journal, leader, self._rank)

    # Files

    def _find(self, path: str) -> tuple[str, dict[str, str]] | None:
        """Ignores a match in the path of the working directory, which may be called `step_1` for other reasons."""
        if path.startswith(self._own_folders) or files.KEPT_BESIDE in path or files.SET_ASIDE in path:
            return None
        found = find_checkpoint(self._preset.checkpoints, path)
        is_around = found and any(folder.startswith(f"{found[0]}/") for folder in self._surroundings)
        return None if is_around else found

    def _before_write(self, file: Any, is_state: bool, in_place: bool = False, is_mkdir: bool = False) -> None:
        """Only a file with state shows that a write begins."""
        path = os.path.abspath(os.fsdecode(file))
        found = self._find(path)
        if found and self._watcher and (is_state or path == found[0]):
            self._watcher.before_write(*found, target=path, is_mkdir=is_mkdir)
        if in_place and (found or find_checkpoint(self._side_files, path)):
            empty_if_linked(path)

    def _before_save(self, file: Any, saved: Any) -> None:
        path = observer.path_of(file)
        with contextlib.suppress(OSError):
            if path:
                self._before_write(path, is_state=True, in_place=observer.is_path(file))

    def _is_matched(self, path: str) -> bool:
        return bool(self._find(path) or find_checkpoint(self._side_files, path))

    def _on_save(self, save: own_saves.OwnSave) -> None:
        if self._watcher and not self._is_matched(save.path):
            self._watcher.on_stray_save(save)

    def _before_open(self, path: str, flags: int) -> None:
        if flags & (os.O_TRUNC | os.O_EXCL):
            self._before_write(path, own_saves.is_checkpoint_name(path), in_place=bool(flags & os.O_TRUNC))

    def _before_mkdir(self, folder: Any, mode: int, dir_fd: int) -> None:
        self._before_write(folder, is_state=False, is_mkdir=True)

    def _before_rename(self, source: str, target: str) -> None:
        self._before_write(target, is_state=own_saves.is_checkpoint_name(target))
