"""Starts, replaces and reports the keepers' writes, of which each training has one at a time."""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.controller.checkpoints.held_states import Survey, Write
from slurm_ft.controller.checkpoints.stored_states import StoredStates
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.write_behind import copy_lone_pieces
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.util.units import format_bytes

HAS_RANKS = RANKS_RUN | {State.BROKEN, State.CLEARING, State.ENDING}


def describe(manifest: Manifest) -> str:
    return f"the state of step {manifest.step} ({format_bytes(manifest.size)})"


@dataclass(frozen=True)
class Urgency:
    """Decides which states are written, by how near the end of the job is. The two flags are independent.

    Attributes:
        is_hurried: The job may end before the ranks have saved. The snapshots of running ranks are stored too, and a
            newer snapshot does not displace a write.
        is_last_chance: The run is ending, and last_write.py takes over from the background. Each survey repeats the
            writes that have ended, failures are left for that module to report, and no time is spent on copies.
    """

    is_hurried: bool = False
    is_last_chance: bool = False

    def exempt_attempts(self, state: RunState) -> dict[int, int]:
        """Returns the attempt of each replica whose snapshots are not to be stored yet."""
        if self.is_hurried:
            return {}
        # The final state of a replica that has succeeded is needed only if the run fails after all.
        in_use = HAS_RANKS if self.is_last_chance else HAS_RANKS | {State.FINISHED, State.DONE}
        return {each.id: each.attempt for each in state.replicas if each.state in in_use}

    def keeps(self, write: Write, manifest: Manifest, state: RunState) -> bool:
        """Returns whether a training's latest write stays, although storage lacks that training's `manifest`."""
        if write.manifest.name == manifest.name:
            return write.is_running or not self.is_last_chance
        if not self.is_hurried or not write.manifest.is_sharded:
            return False
        # When time is short, an older snapshot that gets stored is worth more than a newer one that might not.
        replica = state.replicas[write.manifest.replica]
        has_successors = replica.state in HAS_RANKS and replica.attempt == write.manifest.attempt
        return write.is_running or has_successors


class KeeperWrites:
    """Owns the writes, and tells the user how they have ended.

    Attributes:
        latest: The latest write of each training.
    """

    def __init__(self, supervisor: Supervisor, keepers: Keepers, remote: RemoteKeepers, states: StoredStates) -> None:
        self._supervisor = supervisor
        self._keepers = keepers
        self._remote = remote
        self._states = states
        self._warned: set[str] = set()  # names of states
        self.latest: dict[str, Write] = {}

    def start(self, manifest: Manifest, found: Survey, hosts: list[str], urgency: Urgency) -> None:
        """Starts to write a state in place of its training's latest write, unless that must stay."""
        previous = self.latest.get(manifest.training)
        if previous is not None:
            if urgency.keeps(previous, manifest, self._supervisor.state):
                return
            if previous.manifest.name != manifest.name:
                previous.cancel()
        needs_copy = not manifest.is_sharded and self._keepers.copies > 1  # a snapshot has its own
        if needs_copy and not urgency.is_last_chance:
            copy_lone_pieces(self._remote, found.holdings, manifest, hosts)
        self.latest[manifest.training] = Write(self._remote, found.holdings, manifest, urgency.is_last_chance)

    def forget_failed(self) -> None:
        self.latest = {training: write for training, write in self.latest.items() if not write.error}

    def take_ended(self) -> list[Write]:
        """Returns the writes that have ended, each only once."""
        ended = [write for write in self.latest.values() if not write.is_running and not write.is_reported]
        for write in ended:
            write.is_reported = True
        return ended

    def report_success(self, write: Write, urgency: Urgency) -> None:
        written = f"the keepers have written {describe(write.manifest)} to {write.place}"
        is_precaution = urgency.is_hurried and not write.is_last_chance
        if is_precaution and self._states.lacks_last_steps(write.manifest):
            # The job may be killed before the last write can say so.
            self._supervisor.note(f"{written}; unless the ranks still save, any later steps will be repeated")
        else:
            self._supervisor.record(Kind.NOTE, **notes.routine(written))
        self._states.record_stored(write.manifest)

    def report_failure(self, write: Write) -> None:
        """Warns once for each state."""
        if write.manifest.name not in self._warned:
            self._warned.add(write.manifest.name)
            state = describe(write.manifest)
            self._supervisor.note(f"warning: {state} is only in memory, because it cannot be written: {write.error}")
