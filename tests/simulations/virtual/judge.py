"""What must hold for the training state of keep_loop.py, whatever the faults.

- All restored pieces are of one instant.
- After faults on one node, the loss is within the statement of protection at that time.
- Whatever the log or `slurm-ft stop` calls saved is in storage, and the next job finds it.
- Only a fault destroys the last copy of a state, or the copy that would outlast the loss of a node.
- A request to stop is not lost.
- The network test blames only nodes whose link has been dead.
- A state is given up only after kills have ended two resumes from it.
- Once the faults are over, the protection is as good as before.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from slurm_ft.core.events import Event, Kind
from slurm_ft.keeper.neighbor_choice import MAX_PROBE_INTERVAL
from slurm_ft.observe import results
from slurm_ft.observe.event_text import describe_jit
from slurm_ft.observe.ledger import ledger_of
from tests.simulations.virtual.copies import Copies
from tests.simulations.virtual.kernel import MAX_LATENCY, Process, this_process

if TYPE_CHECKING:
    from tests.simulations.virtual.keep_loop import KeepLoop

UPDATES_AFTER_FAULT = 3
"""A fault is over once it has ended, and all ranks have made this many updates."""
RECOVERY_SECONDS = 10.0
"""The time of training after which the protection must have recovered from a fault."""
SIGTERM_PATIENCE = 15.0
"""How long agents wait for the controller to explain a SIGTERM. Then their ranks end as if they had failed."""


class Mark(NamedTuple):
    step: int
    attempt: int


class Kept(NamedTuple):
    """The steps of two complete states: one that a restart can reach, and one that outlasts the loss of any node."""

    usable: int = 0
    safe: int = 0


@dataclass
class Fault:
    """`host` is the node whose memory it endangers, or "". `rank` is set if it only kills that rank."""

    kind: str
    seconds: float = 0.0
    host: str = ""
    rank: str = ""
    isolates_head: bool = False
    strikes_head: bool = False  # in any way
    at: float = 0.0  # on the clock of the event log
    statement: Event | None = None
    is_active: bool = False
    updates: int = 0  # since its end
    resumed_at: float = math.inf  # the time of the first of those
    reported_updates: int = 0  # those under a controller, which alone can revise the statement
    is_past: bool = False  # the statement had caught up with it when the next fault struck

    @property
    def may_stop_copies(self) -> bool:
        """On a full disk, a new keeper cannot publish its address."""
        return bool(self.host and not self.rank) or self.kind == "full-disk"


class Judge:
    def __init__(self, loop: KeepLoop) -> None:
        self._loop = loop
        self._cluster = loop.cluster
        self._kernel = loop.cluster.kernel
        self.faults: list[Fault] = []  # those that are not over
        self._unreported: list[Fault] = []  # those that are over, but that the statement may not reflect yet
        self.resumes: list[int] = []
        """The step from which each attempt has started."""
        self._attempt = 0
        self._restored = Mark(0, 0)
        self._saved_at_stop: list[int] = []  # the steps, if the attempt was stopped
        self._promised = 0  # the step of the script's checkpoint that the last job has named at its end
        self._ranks: list[Process] = []  # those that have restored it
        self._steps: dict[str, int] = {}  # the last update of each rank of the attempt
        self._kept = Kept()  # what must not be dropped
        self._could_overwrite = False
        self._quiet_since = -math.inf  # when training went on after the last fault of a node
        self._checked_lines: set[tuple[float, str]] = set()
        self._attempt_has_lacked_memory = False
        self._earlier_lines = 0  # those of the kernel's history before the attempt
        self._killed_resumes: set[int] = set()  # the attempts since the last update in which a rank was killed
        self._has_updated = False  # in this attempt
        self.is_stop_requested = False

    # The ranks

    def restored(self, attempt: int, step: int, marks: set[Mark]) -> None:
        assert len(marks) == 1, f"the restored state is of several instants: {sorted(marks)}"
        (mark,) = marks
        assert mark.step == step, f"the state of step {mark.step} is called that of step {step}"
        if attempt == self._attempt:
            assert mark == self._restored, f"the ranks restore {mark} and {self._restored}"
            self._ranks.append(this_process())
        if attempt <= self._attempt:
            return
        self._kernel.trace(f"attempt {attempt} starts from {mark}")
        is_given_up = self._is_rightly_given_up()
        kept = 0 if is_given_up else self._kept.usable
        assert step >= kept, f"attempt {attempt} starts from step {step}, although step {kept} was complete"
        assert step >= self._promised, f"attempt {attempt} starts from step {step}, not from the last checkpoint"
        if is_given_up:
            self._killed_resumes.clear()
        else:
            self._check_loss(step)
        self._has_updated = False
        self.resumes.append(step)
        self._attempt = attempt
        self._restored = mark
        self._saved_at_stop = []
        self._steps = dict.fromkeys(map(str, range(self._cluster.spec.replica.ranks)), step)
        self._kept = Kept(kept)
        self._ranks = [this_process()]
        self._attempt_has_lacked_memory = any(fault.kind == "no-memory" for fault in self.faults)
        self._earlier_lines = len(self._kernel.history)

    def updated(self, mark: Mark) -> None:
        if mark.attempt != self._attempt:
            return
        self._steps[os.environ["RANK"]] = mark.step
        if min(self._steps.values()) < mark.step:
            return
        if mark.step > self._restored.step + 1:  # the first update counts only once its step is complete
            self._has_updated = True
            self._killed_resumes.clear()
        for fault in self.faults:
            if not fault.is_active:
                fault.updates += 1
                fault.resumed_at = min(fault.resumed_at, self._kernel.now)
            if fault.may_stop_copies and not fault.is_active:
                self._quiet_since = max(self._quiet_since, fault.resumed_at)
        for fault in (*self._unreported, *self.faults):
            fault.reported_updates += not fault.is_active and self._has_controller()
        ended = [*self._unreported, *filter(self._is_over, self.faults)]
        self._unreported = [fault for fault in ended if fault.reported_updates < UPDATES_AFTER_FAULT]
        self.faults = [fault for fault in self.faults if not self._is_over(fault)]
        self._check_protection()

    def _is_rightly_given_up(self) -> bool:
        """Two resumes that are killed before their first update look as if the state did not fit in memory."""
        given_up = self._cluster.events(Kind.STATE_GIVEN_UP, step=self._restored.step)
        return len(self._killed_resumes) >= 2 and bool(given_up)

    def _is_over(self, fault: Fault) -> bool:
        """If snapshots are spaced, only the next one replaces a lost copy."""
        interval = _interval(self._statement()) or 0.0
        return fault.updates >= UPDATES_AFTER_FAULT and self._kernel.now - fault.resumed_at >= interval

    # The statement of protection

    def _statement(self) -> Event | None:
        return next(reversed(self._cluster.events(Kind.PROTECTION)), None)

    def _has_controller(self) -> bool:
        newest = self._cluster.events(Kind.CONTROLLER_STARTED)[-1]
        controller = self._kernel.processes[newest.data["pid"]]
        return controller.alive and not controller.stopped

    def _statement_for(self, fault: Fault) -> Event | None:
        """Ranks do not wait for the controller when they report what an earlier fault has cost."""
        if fault.statement is None or fault is self.faults[0]:
            return fault.statement
        in_flight = [each for each in self._cluster.events(Kind.PROTECTION) if 0 <= each.t - fault.at <= MAX_LATENCY]
        return in_flight[-1] if in_flight else fault.statement

    def _check_loss(self, step: int) -> None:
        harmful = [fault for fault in (*self._unreported, *self.faults) if fault.host]
        if len({fault.host for fault in harmful}) > 1:
            harmful = [fault for fault in harmful if not fault.is_past]
        is_two_nodes = len(harmful) > 1 and any(fault.isolates_head for fault in harmful)
        if not self.faults or is_two_nodes or len({fault.host for fault in harmful}) > 1:
            return
        statement = self._statement_for((harmful or self.faults)[-1])
        attempt_lines = self._kernel.history[self._earlier_lines :]
        is_withdrawn = any("the final state cannot be saved" in line for line in attempt_lines)
        if statement is None or is_withdrawn:
            return
        ranks = {fault.rank for fault in harmful}
        is_one_rank = len(ranks) <= 1 and "" not in ranks
        loss = statement.data["failed_rank" if is_one_rank else "failed_node"]
        if step in self._saved_at_stop:  # ranks train on after that checkpoint, until the controller ends them
            return
        reached = min(self._steps.values())
        problem = f"step {reached} is undone to step {step}, although: {statement.data['lines'][0]}"
        freezes = [fault.seconds for fault in self.faults if fault.kind == "freeze controller"]
        is_unanswered = self._cluster.slurm.job.grace_ends and sum(freezes) >= SIGTERM_PATIENCE
        if loss == "nothing" or (loss == "since_snapshot" and not harmful and not is_unanswered):
            assert step >= reached, problem
        elif loss == "since_snapshot" and "at most one update" in statement.data["lines"][0]:
            assert step >= max(self._steps.values()) - 1, problem
        elif loss == "since_snapshot" and (interval := _interval(statement)):
            # Ranks agree on the step of the next snapshot in advance, so the time of a freeze does not count.
            assert (reached - step - 1) * self._loop.script.step_seconds <= interval, problem

    def _check_protection(self) -> None:
        statement = self._statement()
        if statement is None or self._attempt_has_lacked_memory:
            return
        advice = "; ".join(statement.data["advice"])
        assert not re.search("are off|is unavailable", advice), f"a fault has ended the protection: {advice}"
        has_had_time = not self.faults and self._kernel.now - self._quiet_since > RECOVERY_SECONDS
        has_neighbor = self._cluster.spec.hosts - len(self._cluster.network.dead) > 1
        if has_had_time and has_neighbor and self._loop.script.every_step:
            assert "cannot be copied" not in advice, f"the copies stay off: {advice}"

    # Faults

    @contextlib.contextmanager
    def injecting(self, fault: Fault) -> Iterator[None]:
        """Wraps the start of a fault. If it `is_active`, the caller resets that at its end."""
        self.check()
        fault.at = self._cluster.now
        fault.statement = self._statement()
        for earlier in (*self._unreported, *self.faults):
            earlier.is_past = earlier.reported_updates > 1  # the first may have been under way
        self.faults.append(fault)
        if fault.kind == "kill rank" and not self._has_updated:
            self._killed_resumes.add(self._attempt)
        self._attempt_has_lacked_memory |= fault.kind == "no-memory"
        yield
        if fault.host:
            self._kept = self._find_kept(min if self._loop.script.has_snapshots else max, self._doubtful_hosts())

    # The copies

    def check(self) -> None:
        """Call it often."""
        is_done = bool(self._cluster.events(Kind.STEP_ENDING, then="DONE"))
        if is_done and not self._cluster.is_job_lost:  # if it restarts after all, `restored` checks the step
            return
        self._check_log()
        self._check_stop()
        if self._cluster.is_job_lost:  # only storage is left, and no statement about ranks or nodes applies
            self._kept = self._find_kept(max, set(self._cluster.hosts))._replace(safe=0)
            for fault in self.faults:
                fault.statement = None
            return
        if self._is_rightly_given_up():  # it moves to set-aside/
            return
        copies = self._copies()
        found = self._find_kept(max, copies=copies)
        may_overwrite = self._may_overwrite_newest(found)
        if may_overwrite and not self._could_overwrite:
            self._kept = Kept(*map(min, self._kept, self._find_kept(min, copies=copies)))
        self._could_overwrite = may_overwrite
        # A restart drops an older state, while the one that it resumes is yet to be copied or stored.
        is_training = len(self._ranks) == len(self._steps) and all(rank.alive for rank in self._ranks)
        kept = self._kept if is_training else self._kept._replace(safe=0)
        assert found.usable >= kept.usable, f"the last copy of step {kept.usable} is dropped; {found.usable} remains"
        assert found.safe >= kept.safe, f"the last second copy of step {kept.safe} is dropped; {found.safe} remains"
        # While copies fail, ranks keep the last snapshot that is on two nodes, and overwrite the later one.
        doubtful = self._doubtful_hosts()
        if not self._loop.script.has_snapshots:
            self._kept = self._find_kept(max, doubtful, copies) if doubtful else found
        elif not doubtful and not may_overwrite and self._have_copies_recovered():
            self._kept = found

    def _have_copies_recovered(self) -> bool:
        is_quiet = not any(fault.may_stop_copies for fault in self.faults)
        return is_quiet and self._kernel.now - self._quiet_since > MAX_PROBE_INTERVAL

    def _may_overwrite_newest(self, found: Kept) -> bool:
        """Returns whether the ranks may keep the older of two snapshots, although there is no fault.

        They do while they have no neighbor. And no meeting precedes the final state, so they may not know that a spaced
        snapshot has just become complete.
        """
        script = self._loop.script
        statement = self._statement()
        copies_fail = statement is not None and "cannot be copied" in "; ".join(statement.data["advice"])
        saves_final_state = script.steps in self._steps.values() and found.safe < script.steps
        return script.has_snapshots and not script.every_step and (copies_fail or saves_final_state)

    def _doubtful_hosts(self) -> set[str]:
        if any(fault.isolates_head for fault in self.faults):
            return set(self._cluster.hosts)
        return {fault.host for fault in self.faults if fault.host and not fault.rank}

    def _copies(self) -> Copies:
        # A keeper that was unreachable may have later steps than training has reached again.
        return Copies(self._loop, up_to=max(self._steps.values(), default=0))

    def _find_kept(
        self, choose: Callable[[list[int]], int], unreachable: Set[str] = frozenset(), copies: Copies | None = None
    ) -> Kept:
        copies = copies or self._copies()
        each_node = [{host} for host in self._cluster.hosts]
        safe = copies.step_after(each_node, choose) if self._loop.script.is_sharded else 0
        return Kept(copies.step_after([unreachable], choose), safe)

    def _check_stop(self) -> None:
        if self.is_stop_requested and not self._cluster.paths.stop.exists():
            self.is_stop_requested = False
            events = self._cluster.events
            assert events(Kind.STOP_REQUESTED) or events(Kind.RUN_ENDED), "the request to stop is in no file"

    # What is called saved

    def _check_log(self) -> None:
        """Checks the new lines of the job log. Ranks delete a state at the earliest when they have a later one."""
        ends = [*self._cluster.events(Kind.JIT_ENDED), *self._cluster.events(Kind.JIT_STORED)]
        for event in ends:
            line = describe_jit(event.data)
            if " saved (" in line and (event.t, line) not in self._checked_lines:
                self._checked_lines.add((event.t, line))
                self._check_stored(event.data["step"], line)

    def _check_stored(self, step: int, claim: str) -> None:
        stored = Copies(self._loop).newest_stored
        assert step <= stored, f"storage has step {stored}, but: {claim}"

    def _check_written(self, step: int, claim: str) -> None:
        """Checks each rank's file in the script's checkpoint, whose path ends the claim."""
        folder = Path(claim.rpartition(": ")[2])
        for rank in range(self._cluster.spec.replica.ranks):
            file = folder / str(rank)
            assert file.exists() and json.loads(file.read_text())[0] == step, f"{file} is missing, but: {claim}"

    def job_ended(self) -> None:
        self.check()
        for event in self._cluster.events(Kind.NETWORK_TESTED):
            assert self._cluster.network.dead_links.keys() >= set(event.data.get("hosts", ())), event.data["what"]
        if self._cluster.events(Kind.RUN_ENDED, code=0):
            assert min(self._steps.values()) == self._loop.script.steps, "the run succeeds before its last step"
            return
        self._saved_at_stop += [each.data.get("step") for each in self._cluster.events(Kind.SAVE_ENDED, complete=True)]
        for line in results.stop_lines(ledger_of(self._cluster.paths)):
            for step in re.findall(r"\(training step (\d+)\)", line):
                if line.startswith("last checkpoint"):  # the next job may have to list it in saved.json first
                    self._check_written(int(step), line)
                    self._promised = int(step)
                else:
                    self._check_stored(int(step), line)


def _interval(statement: Event | None) -> float | None:
    """Returns the seconds between two snapshots that a statement promises."""
    found = re.search(r"every (\d+) (s|min) or sooner", statement.data["lines"][0]) if statement else None
    return found and int(found[1]) * (60 if found[2] == "min" else 1)
