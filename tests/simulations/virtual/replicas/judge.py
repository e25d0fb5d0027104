"""Checks that replicas have one history and one final model. Only exemptions.py excuses a violation."""

import contextlib
from functools import partial
from itertools import pairwise

from slurm_ft.core.events import Kind
from slurm_ft.core.results import NO_RESULT
from slurm_ft.core.run_end import FIRST_UNFINISHED
from slurm_ft.core.transitions import EXIT_SIGTERM
from slurm_ft.errors import EXIT_TRY_AGAIN
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas import exemptions
from tests.simulations.virtual.replicas.history import UNTRAINED, Attempt

HANG_MARGIN = 14.0
"""Seconds for a collective's timeout, for noticing a wait, and for the next quorum."""
LINK_STALL = 180.0
"""Two minutes, and two more setups if the link fails when only some members have finished an all-reduce."""
MAX_STALL = 400.0
"""Seconds within which a run commits again or ends. It exceeds ten hang timeouts, which a lone replica gets."""
AWAITED = 20.0
"""Seconds for which peers wait for the copy of a checkpoint, and for the skew after a shared pause."""


class Judge:
    """Sees the truth, and not what the controller knows. `exempted` has the name of each exemption that was needed."""

    def __init__(self, training):
        self.training = training
        self.cluster = training.cluster
        self.faults = []
        self.failed_writes = []  # their attempts
        self.hung_writers = set()  # the processes whose write waits for a hung mount
        self._model_began = 0.0
        self.exempted = set()
        self.committed_at = {UNTRAINED: 0.0}  # by state
        self.attempts = {}  # by their ranks
        self._kernel = training.cluster.kernel
        self._killed = set()
        self.overruled = set()
        self._dropped = []

    @property
    def living(self):
        return [attempt for attempt in self.attempts.values() if not attempt.has_ended]

    @property
    def _holders(self):
        """A replica that has finished binds only its own session."""
        session = self.cluster.sessions[-1]
        era = self.training.rollbacks.era
        attempts = [each for each in self.attempts.values() if each.witnesses[0].era == era]
        return [each for each in attempts if not each.has_ended or (each.has_finished and each.session == session)]

    def require_exemption(self, violation, candidates, *case):
        name = next((each.__name__ for each in candidates if each(self, *case)), None)
        self._kernel.trace(f"JUDGE: {violation}: {name}")
        assert name, violation
        self.exempted.add(name)

    # What happens

    @contextlib.contextmanager
    def injecting(self, fault):
        fault.at = self.cluster.now
        self.faults.append(fault)
        yield

    def struck(self, kind, host, victims):
        fault = self.faults[-1]
        fault.host = host
        fault.strikes_head |= fault.isolates_head or any(map(self._runs_head, victims))
        if kind.startswith("kill"):
            self._killed.update(victims)
        if kind == "kill node":
            for attempt in self.attempts.values():
                if attempt.has_finished and self._has_unreported_exit(attempt, host):
                    attempt.has_finished = False
                    attempt.was_killed = True

    def _runs_head(self, process):
        has_controller = bool(self._kernel.living("controller", host=process.host))
        return has_controller and process.role in ("controller", "join", "heir")

    def has_killed(self, process):
        return process in self._killed

    def was_struck(self, attempt):
        return not self._killed.isdisjoint(attempt.processes)

    def _has_unreported_exit(self, attempt, host):
        """If its node dies then, nobody can tell that a rank has finished, and was not killed."""
        exits = self.cluster.events(Kind.RANK_DONE, attempt.replica, attempt=attempt.number)
        reported = {attempt.host_of_rank[event.data["rank"]] for event in exits}
        return host in attempt.hosts and host not in reported

    def started(self, witness):
        self.training.rollbacks.follow()
        attempt = self.attempts.setdefault(witness.ranks, Attempt(witness.ranks, self.cluster.sessions[-1]))
        attempt.witnesses.append(witness)
        witness.process.on_exit.append(partial(self._on_exit, attempt, witness.process))

    def committed(self, witness):
        """A step has one result: no replica that lives or has finished holds another."""
        attempt = self.attempts[witness.ranks]
        new = witness.state
        self.committed_at.setdefault(new, self._kernel.now)
        if attempt.state != new or attempt.has_ended:  # another rank has yet to commit
            return
        attempt.committed_at[new] = self._kernel.now
        self._kernel.trace(f"{attempt} commits {new}")
        is_void = self.training.rollbacks.is_abandoned(new)
        for holder in () if is_void else self._holders:
            held = holder.state
            if held.step >= new.step and not held.includes(new) and self.overruled.isdisjoint({held, new}):
                older, newer = sorted([holder, attempt], key=lambda each: each.state.at(new.step).quorum.at)
                violation = f"{attempt} commits {new}, although {holder} holds {held}"
                self.require_exemption(violation, exemptions.SECOND_RESULT, older, newer)
                self.overruled.add(older.state)

    def writes(self, witness, folder, began):
        attempt = self.attempts[witness.ranks]
        self._kernel.trace(f"{attempt} has written {witness.state} to {folder.rpartition('/')[2]}")
        before = self.training.disk.get(folder, witness.state)
        if folder == self.training.final_path and before != witness.state:
            violation = f"the final model of {before} is replaced by {witness.state}"
            assert began > self._model_began or self.training.script.has_own_manager, f"a stale writer: {violation}"
            self.require_exemption(violation, exemptions.REPLACED_MODEL, before, witness.state)
        if folder == self.training.final_path:
            self._model_began = began

    def _on_exit(self, attempt, process):
        """Notes the end of the last holder of a state, unless a fault has killed it."""
        if attempt.has_finished and process.code != 0:  # after another of its ranks had exited
            attempt.has_finished = False
            attempt.was_killed = process in self._killed
        if attempt.has_ended:
            return
        attempt.ended_at = self._kernel.now
        attempt.has_finished = process.code == 0 and not process.witness.is_interrupted
        attempt.was_killed = process in self._killed
        state = attempt.state
        others = [other for other in self._holders if other is not attempt]
        # The ranks of a replica share their vote, so the others follow one that has committed.
        held = [witness.state for other in others for witness in other.witnesses]
        copies = [UNTRAINED, *self.training.disk.values(), *held]
        if not attempt.was_killed and state not in self.overruled and not any(c.includes(state) for c in copies):
            self._dropped.append((attempt, state.step - max(copy.step for copy in copies)))

    # The verdict

    def check_progress(self):
        stalled = self._kernel.now - max(self.committed_at.values())
        script = self.training.script
        # A checkpoint and the final model may both follow the last commit.
        limit = max(MAX_STALL + script.longest_pause, 2 * script.write_seconds + HANG_MARGIN)
        if stalled >= limit and self._is_in_outage():
            limit += self.cluster.spec.policy.outage_timeout
        assert stalled < limit, "the run neither commits nor ends"

    def _is_in_outage(self):
        """Returns whether a link is dead, and the controller has said that it waits for the outage timeout."""
        texts = (event.data["text"] for event in self.cluster.events(Kind.NOTE))
        return bool(self.training.links.dead) and any("keep their state and retry" in text for text in texts)

    def _check_bystanders(self):
        """A single kill makes no other replica crash, and neither does a delay."""
        if [fault.kind for fault in self.faults] not in ([], ["kill rank"], ["kill peers"]):
            return
        for attempt in self.attempts.values():
            has_trained = bool(attempt.committed_at)  # the peers may finish during a joiner's transfer
            has_crashed = any(process.code == 1 for process in attempt.processes) and not self.was_stopped(attempt)
            was_struck = self.was_struck(attempt) or exemptions.has_hung(self, attempt)
            is_planned = self.training.script.export_fails and attempt.replica == 0
            assert not (has_trained and has_crashed) or was_struck or is_planned, f"{attempt} crashes without a fault"

    def was_stopped(self, attempt):
        """Returns whether it was stopped in order. A rank may notice its sibling's SIGTERM before its own."""
        reasons = ("peers_finished", "leave", "nodes_lost")
        stops = self.cluster.all_events(Kind.STEP_ENDING, attempt.replica)
        times = [stop.t - UNIX_TIME for stop in stops if stop.data["reason_code"] in reasons]
        return any(attempt.started_at <= at <= attempt.ended_at for at in times)

    def _check_healthy_run(self, code):
        """Pauses and slow copies restart no replica. Within the promised limits, they cost no heal and no batch."""
        script = self.training.script
        if not script.is_healthy or self.faults:
            return
        events = self.cluster.events
        assert not events(Kind.RANK_FAILED), f"a healthy run has a failure: {events(Kind.RANK_FAILED)[0].data}"
        unannounced = [delay.seconds for delay in script.delays if not delay.phase] or [0.0]
        copy_seconds = script.write_seconds if script.save_every else 0.0
        if max(unannounced) - min(unannounced) + copy_seconds > AWAITED:
            return
        assert code == 0, f"a healthy run exits with {code}"
        complete = [state.step for state in self.committed_at if len(_members(state)) == script.replicas]
        if not complete:  # the training was shorter than the start of a replica
            return
        assert complete == list(range(complete[0], script.steps + 1)), f"only steps {complete} have all replicas"
        heals = [event for event in events(Kind.PHASE, source="peer") if event.data["source_step"] >= complete[0]]
        failed = [event for event in events(Kind.COMMIT, committed=False) if event.data["step"] >= complete[0]]
        assert not heals and not failed, f"a healthy run has a heal or a failed vote: {(heals + failed)[0]}"
        assert script.has_own_manager or self.training.exported, "replica 0 of a healthy run has no export"

    def _check_export(self, final):
        """In a successful run, replica 0 has exported the final model, or the last line says that it has not."""
        exported = self.training.exported
        if exported is None:
            script = self.training.script
            may_lack_job = script.is_shared and bool(self.cluster.events(Kind.REPLICA_VACATED, 0))
            assert self.faults or script.delays or may_lack_job, "replica 0 has not reached its export"
            assert FIRST_UNFINISHED in self._last_line, "the run does not say that the export is missing"
        else:
            assert exported == final, f"replica 0 has exported {exported}, but the final model is that of {final}"

    def _check_repetition(self, final):
        """The last line says so if the result is not what the first replica to finish has held."""
        finished = [attempt for attempt in self.attempts.values() if attempt.has_finished]
        # After the SIGTERM of a joined job, the controller cannot tell the end of the training from an early exit.
        finished = [attempt for attempt in finished if not exemptions.left_with_job_at(self, attempt)]
        reported = [each for each in finished if self.cluster.events(Kind.RANK_DONE, each.replica, attempt=each.number)]
        first = min(reported or finished, key=lambda attempt: attempt.ended_at)
        if first.state != final and "own_writer_repeats" in self.exempted:
            assert "again, without the peers" in self._last_line, "the run does not say that steps were repeated"

    @property
    def _last_line(self):
        return self.cluster.events(Kind.RUN_ENDED)[0].data["why"]

    def _check_wait_for_hang(self):
        """Without other faults, replicas that suffice for a quorum go on long before a stalled one is restarted."""
        script = self.training.script
        is_promised = script.min_wait < script.hang_after and not script.default_timeouts and not self.faults
        if not is_promised:
            return
        step = script.delays[0].step
        held = next(state for state in self.committed_at if state.step == step)
        holders = {attempt.replica for attempt in self.attempts.values() if held in attempt.committed_at}
        stalled = {delay.replica for delay in script.delays}
        have_trained = all(self.cluster.events(Kind.COMMIT, each, attempt=1, step=step - 4) for each in stalled)
        if have_trained and len(holders - stalled) >= script.min_replicas:
            times = sorted(at for state, at in self.committed_at.items() if state.step >= step)
            stall = max(later - earlier for earlier, later in pairwise(times[:4]))
            limit = len(stalled) * script.min_wait + HANG_MARGIN  # one may stall after the other
            assert stall < limit, f"a stalled replica has stopped the others for {stall:.0f} s"

    def _check_silent_link(self, code):
        """With the default timeouts, one silent link costs only its own node, and stops the others only briefly."""
        script = self.training.script
        is_only_fault = [fault.kind for fault in self.faults] == ["link-silent"] and not script.delays
        has_enough = script.replicas > max(2, script.min_replicas)
        if script.default_timeouts and is_only_fault and has_enough and not script.connect_seconds:
            blamed = {event.data["host"] for event in self.cluster.events(Kind.RANK_FAILED, link=True)}
            assert blamed <= {self.faults[0].host}, f"the run blames {blamed}"
            assert code == 0 or NO_RESULT in self._last_line, f"the run exits with {code}"
            assert max(self.stalls()) < LINK_STALL, f"a silent link has stopped the run for {max(self.stalls()):.0f} s"

    def stalls(self):
        """Returns the seconds between the commits."""
        return [later - earlier for earlier, later in pairwise(sorted(self.committed_at.values()))]

    def _check_comparisons(self):
        """Faults never look like a divergence or a drift."""
        if self.training.script.corruptions:
            return
        drifts = [event for event in self.cluster.events(Kind.NOTE) if "drifted" in event.data["text"]]
        findings = self.cluster.events(Kind.WEIGHTS) + drifts
        assert not findings, f"the weights are taken for different: {findings[0].data}"

    def check_end(self, code):
        rollbacks = self.training.rollbacks
        rollbacks.check_end(code)
        self._check_comparisons()
        self._check_silent_link(code)
        self._check_wait_for_hang()
        self._check_bystanders()
        self._check_healthy_run(code)
        for attempt, lost_steps in self._dropped:
            if attempt.was_killed or self._has_lost_to_rival(attempt.state):  # a kill may follow its first exit
                continue
            if rollbacks.is_abandoned(attempt.state) or rollbacks.has_ended(attempt):
                continue
            violation = f"{attempt} has ended at {attempt.ended_at:.1f} as the last holder of {attempt.state}"
            with self.cluster.showing(attempt.session):
                self.require_exemption(violation, exemptions.DROPPED_STATE, attempt, lost_steps)
        final = self.training.model
        if code == 0:
            assert final is not None, "the run exits with code 0, and has no final model"
            assert final.step == self.training.script.steps, f"the final model is that of {final}"
            if self.training.script.has_own_manager:
                self._check_repetition(final)
            else:
                self._check_export(final)
        elif not self._explains(code):
            violation = f"the run fails: {self.cluster.events(Kind.RUN_ENDED)[0].data}"
            self.require_exemption(violation, exemptions.FAILED_RUN)

    def _has_lost_to_rival(self, state):
        """Of two results that an exemption has allowed, only one can stay. Either may, if no step is lost."""
        saved = (each for each in self.training.disk.values() if each.step >= state.step)
        return any(each.includes(rival) and not state.includes(rival) for each in saved for rival in self.overruled)

    def _explains(self, code):
        """Returns whether the faults are a reason for this exit code."""
        if self.training.script.is_shared and code == EXIT_TRY_AGAIN:  # array_judge.py checks why no job is left
            return True
        if self.training.script.poisoned and "the loss has risen" in self._last_line:
            return "the training has ended" in self._last_line or self.training.rollbacks.era > 0
        kinds = {fault.kind for fault in self.faults}
        has_dead_link = any("link" in kind for kind in kinds)
        if (
            self.training.script.has_own_fault
            or exemptions.no_writer_left(self)
            or ("stop" in kinds and code == EXIT_SIGTERM)
        ):
            return True
        if NO_RESULT in self._last_line:
            return self._has_lost_own_writer()
        if code == EXIT_TRY_AGAIN:
            return has_dead_link or not kinds.isdisjoint({"kill node", "freeze node", "cut", "time-limit"})
        return has_dead_link and "the replicas cannot communicate" in self._last_line

    def _has_lost_own_writer(self):
        """Returns whether the script writes its own result, and its writer has failed or can get no quorum."""
        script = self.training.script
        attempts = [each for each in self.attempts.values() if each.replica == 0]
        has_failed = any(each.was_killed or exemptions.failure_of(self, each) for each in attempts)
        has_never_trained = not any(each.committed_at for each in attempts)
        needs_peers = max(script.min_replicas, script.min_replica_size) > 1
        return script.has_own_manager and (has_failed or has_never_trained or needs_peers)


def _members(state):
    return state.quorum.requests if state.quorum else ()
