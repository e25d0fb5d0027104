"""Detects network links that fail between replicas whose processes live.

After a communication error, each replica asks what to do until it is told to continue (train/replicas/failed_syncs.py).
If a first try has failed quickly, that is the answer at once. Otherwise an inquiry (link_inquiry.py) holds all members
of the quorum and has pairs of them tested. The replicas at fault are removed (core/link_blame.py), or else there is an
outage, during which each retry of the sync step leads to another inquiry.

Only the consequences are events. A new controller lets the replicas continue, and counts their next failures.
"""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.controller.detect.failed_quorums import (
    Attempts,
    FailureCounts,
    Release,
    Releases,
    Series,
    UnawareMembers,
    are_present,
)
from slurm_ft.controller.detect.link_inquiry import Inquiry, NextStep, PairTests, RoundStarted, SearchFinished
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import link_blame, notes, vote_errors
from slurm_ft.core.actions import SaveAndStop
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.link_blame import Evidence, has_committed
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RunState
from slurm_ft.core.timeouts import torchft_defaults
from slurm_ft.wire.protocol import Abort, SyncAdvice, SyncFailed

MIN_TEST_TIMEOUT = 10.0
CONNECT_SHARE = 0.25
"""The share of a test's timeout within which a pair must connect at first."""
REPORT_TIMEOUTS = 6
"""An inquiry waits this many test timeouts for a member. One may notice an error long after another."""
ABORT_AFTER = 3.0
"""Seconds after which the collectives of the members that have not noticed a failure are aborted."""
FIRST_REPORT_TIMEOUT = ABORT_AFTER + 2.0
"""Seconds for which a first failure waits for all members. One that stays away is slow or hung, and needs no test.
Every hang within a collective costs its peers this time."""
RETRY_PAUSE = 5.0
"""Seconds between an inquiry that finds an outage and the next try."""
REGROUP_PAUSE = 1.5
"""Seconds within which the Lighthouse reads a note and exits."""


class LinkMonitor:
    """Answers the replicas whose sync step has failed. Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker, hangs: HangDetector) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._test_timeout = max(MIN_TEST_TIMEOUT, torchft_defaults(policy)["process_group"])
        self._connect_timeout = max(MIN_TEST_TIMEOUT, CONNECT_SHARE * self._test_timeout)
        self._counts = FailureCounts()
        self._releases = Releases()
        self._outage = _LinkOutage(policy, supervisor, training)
        self._inquiry: Inquiry | None = None
        self._unaware: UnawareMembers | None = None  # of the latest failed quorum

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    def advise(self, replica: int, report: SyncFailed, now: float) -> SyncAdvice:
        """Handles a replica's report, which it repeats while it waits, and returns what it is to do next."""
        quorum_id = report["quorum_id"]
        advice = SyncAdvice(type="sync_advice", quorum_id=quorum_id, proceed=False)
        if self._stays(replica, report["attempt"]):
            self._on_report(replica, report, now)
            self.check(now)
        if not self._stays(replica, report["attempt"]):  # it must not spoil another quorum before it is stopped
            return advice
        if release := self._releases.get(quorum_id):
            advice["proceed"] = now >= release.at
            advice["link_failed"] = release.link_failed
        elif self._inquiry:
            test = self._inquiry.tests.test_for(replica)
            if test:
                advice["test"] = test
        return advice

    def take_blocked(self, now: float) -> dict[int, Abort]:
        """Returns, once, the members that still wait in a failed quorum, each with the command that releases it.

        NCCL does not notice that a peer has given up. Left to their own timeouts, the members would miss each other's
        retries, and no series of failures would have the same members.
        """
        unaware = self._unaware
        if unaware is None or now < unaware.abort_at:
            return {}
        self._unaware = None
        self._supervisor.flush_all_commits()
        blocked = unaware.blocked(self._state)
        # A replica keeps its ID when it restarts, and may be healing in a later quorum by now.
        return {
            number: Abort(type="abort", member=name, quorum_id=unaware.quorum_id)
            for number, name in self._training.progress.members.items()
            if number in blocked
        }

    def check(self, now: float) -> None:
        """Advances the inquiry and the outage, if there are any."""
        if self._state.stop and self._state.bad_links:
            _end_trials(self._supervisor)
        if self._inquiry is None and not self._outage.is_ongoing:
            return
        self._supervisor.flush_all_commits()
        self._outage.end_if_committed()
        if self._state.stop:
            self._prepare_stop()
        elif self._inquiry:
            if not self._inquiry.may_await_hung_member:
                self._hangs.reset_timers(now)
            self._advance(self._inquiry, now)

    def _stays(self, replica: int, attempt: int) -> bool:
        """Returns whether this attempt still runs, and is not about to be stopped."""
        return self._state.running.get(replica) == attempt and replica not in self._state.cut_off

    # Reports

    def _on_report(self, replica: int, report: SyncFailed, now: float) -> None:
        quorum_id = report["quorum_id"]
        if not report["error"]:
            self._on_refusal(report)
        elif self._inquiry_into(quorum_id) is None and self._releases.get(quorum_id) is None:
            self._on_failed_quorum(report, now)
        if self._unaware:
            self._unaware.on_report(replica, quorum_id)
        if inquiry := self._inquiry_into(quorum_id):
            inquiry.record(replica, report, now)

    def _inquiry_into(self, quorum_id: int) -> Inquiry | None:
        if self._inquiry and self._inquiry.quorum_id == quorum_id:
            return self._inquiry
        return None

    def _attempts_of(self, report: SyncFailed) -> Attempts:
        """Returns the members of the quorum, without those that have failed or belong to another run."""
        names = set(report["members"])
        members = self._training.progress.members.items()
        return frozenset((number, self._state.replicas[number].attempt) for number, name in members if name in names)

    def _on_refusal(self, report: SyncFailed) -> None:
        """Releases a quorum after a member's refusal, which may have aborted the collectives of the others."""
        self._counts.forget(self._attempts_of(report))
        if inquiry := self._inquiry_into(report["quorum_id"]):
            self._end_inquiry(inquiry, Release())
        else:
            self._releases.add(report["quorum_id"], Release())

    def _on_failed_quorum(self, report: SyncFailed, now: float) -> None:
        """Releases all its members for a retry, or begins an inquiry."""
        if self._inquiry:  # some members have moved on
            self._end_inquiry(self._inquiry, Release())
        quorum_id = report["quorum_id"]
        attempts = self._attempts_of(report)
        members = tuple(sorted(number for number, _ in attempts))
        has_lost_member = len(members) < len(report["members"]) or not are_present(attempts, self._state)
        if has_lost_member or self._state.training_is_finished:
            link_failed = self._outage.is_ongoing or bool(self._state.cut_off)
            self._releases.add(quorum_id, Release(link_failed=link_failed))
            return

        self._unaware = UnawareMembers(quorum_id, report["step"], dict(attempts), now + ABORT_AFTER)
        self._supervisor.flush_all_commits()
        series = self._counts.count(attempts, report["step"], self._state, now)
        is_early = self._may_be_transient(series, members, report["error"])
        if is_early and not self._tests_save_time(report):
            self._releases.add(quorum_id, Release())
            return

        connect_timeout = self._connect_timeout if len(members) > 2 else self._test_timeout
        self._inquiry = Inquiry(
            quorum_id=quorum_id,
            attempts=attempts,
            evidence=Evidence(members, report["step"], series.failures),
            tests=PairTests(members, self._test_timeout, connect_timeout),
            since=series.since,
            is_early=is_early,
            deadline=now + FIRST_REPORT_TIMEOUT if is_early else self._deadline(now),
        )

    def _may_be_transient(self, series: Series, members: tuple[int, ...], error: str) -> bool:
        """Returns whether a failure is so new and unexpected that a plain retry is worth its time."""
        if series.failures >= link_blame.FAILURES_TO_TEST:
            return False
        if self._outage.is_ongoing or link_blame.on_trial(members, self._state):
            return False
        has_no_time_for_retry = self._state.stop and vote_errors.TIMEOUT.search(error)
        return not has_no_time_for_retry

    def _tests_save_time(self, report: SyncFailed) -> bool:
        """Returns whether tests are likely to be quicker than a second failure."""
        was_slow = report["seconds"] >= self._connect_timeout
        return was_slow and len(self._state.running) > 2 and not self._state.stop

    # The inquiry

    def _deadline(self, now: float) -> float:
        return now + REPORT_TIMEOUTS * self._test_timeout

    def _end_inquiry(self, inquiry: Inquiry, release: Release) -> None:
        self._releases.add(inquiry.quorum_id, release)
        self._inquiry = None

    def _advance(self, inquiry: Inquiry, now: float) -> None:
        """Performs the inquiry's next step."""
        outsider_waits = self._outsider_waits(inquiry.evidence)
        match inquiry.next_step(self._state, now, in_outage=self._outage.is_ongoing, outsider_waits=outsider_waits):
            case NextStep.TEST:
                self._test(inquiry, now)
            case NextStep.RETRY:
                self._end_inquiry(inquiry, Release())
            case NextStep.RETRY_FOR_FREE:
                self._end_inquiry(inquiry, Release(link_failed=True))
            case NextStep.REGROUP:
                self._regroup(inquiry, now)
            case NextStep.CONCLUDE:
                self._conclude(inquiry, now)

    def _outsider_waits(self, evidence: Evidence) -> bool:
        """Returns whether a replica has missed the failed quorum, and waits for the next."""
        return any(self._hangs.all_ranks_wait(each) for each in self._state.replicas if each.id not in evidence.members)

    def _test(self, inquiry: Inquiry, now: float) -> None:
        """Starts the next round of tests, or concludes if they have a result."""
        outcome = inquiry.tests.next_round(now)
        if isinstance(outcome, SearchFinished):
            inquiry.evidence.group = outcome.group
            self._conclude(inquiry, now)
        elif isinstance(outcome, RoundStarted):
            if outcome.is_first and not self._outage.is_ongoing:
                self._supervisor.note(f"sync step {inquiry.evidence.step} has failed; testing pairs of replicas")
            inquiry.deadline = self._deadline(now)

    def _regroup(self, inquiry: Inquiry, now: float) -> None:
        step = inquiry.evidence.step
        text = f"sync step {step} has failed between two replicas; retrying with those that have missed it"
        self._supervisor.record(Kind.NOTE, **notes.regroup(text))
        self._end_inquiry(inquiry, Release(now + REGROUP_PAUSE, link_failed=True))

    def _conclude(self, inquiry: Inquiry, now: float) -> None:
        """Removes the replicas at fault. If there are none, or the run needs them, the failure is an outage."""
        evidence = inquiry.evidence
        state = self._state
        culprits = link_blame.culprits(evidence, state)
        hosts = {number: evidence.host_of(state.replicas[number], state) for number in culprits}
        obstacle = link_blame.why_indispensable(culprits, evidence, state, self._policy) if culprits else None
        if culprits and not obstacle:
            if link_blame.on_trial(culprits, state) != culprits:  # a node that fails again must not prolong an outage
                self._outage.end()
            self._end_inquiry(inquiry, Release(link_failed=True))
            for number, host in hosts.items():
                self._remove(number, host, evidence, now - inquiry.since)
        else:
            pause = RETRY_PAUSE if evidence.is_conclusive else 0.0
            self._end_inquiry(inquiry, Release(now + pause, link_failed=evidence.tests_have_failed))
            self._outage.on_inquiry(evidence, list(hosts.values()), obstacle, inquiry.since, now)

    def _remove(self, replica: int, host: str, evidence: Evidence, age: float) -> None:
        rank, error = evidence.error_of(replica)
        self._training.sample(replica, last=True)
        self._supervisor.record(
            Kind.RANK_FAILED,
            replica,
            attempt=self._state.replicas[replica].attempt,
            rank=rank,
            host=host,
            what=f"{host} cannot communicate with the other replicas ({error})",
            link=True,
            age=age,
            injected=self._supervisor.injected_link_seconds(host) > 0,
        )

    def _prepare_stop(self) -> None:
        """Gives up the search, for which a time limit or a preemption leaves no time."""
        inquiry = self._inquiry
        self._outage.prepare_stop(inquiry.evidence if inquiry else None)
        if inquiry:
            self._end_inquiry(inquiry, Release(link_failed=True))


# --- Waiting out an outage, and choosing who saves for a stop ---------------------------------------------------------


@dataclass
class _Outage:
    """Lasts until a commit. `evidence` is that of its latest inquiry."""

    since: float
    evidence: Evidence
    is_announced: bool = False


class _LinkOutage:
    """Tracks the current outage, if there is one. Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._training = training
        self._outage: _Outage | None = None

    @property
    def _state(self) -> RunState:
        return self._supervisor.state

    @property
    def is_ongoing(self) -> bool:
        return self._outage is not None

    def end(self) -> None:
        self._outage = None

    def end_if_committed(self) -> None:
        """Ends the outage if a replica has committed the sync step that failed last."""
        if self._outage is None:
            return
        step = self._outage.evidence.step
        if any(has_committed(self._state.replicas[number], step) for number in self._state.running):
            self.end()

    def on_inquiry(
        self, evidence: Evidence, hosts: list[str], obstacle: str | None, failing_since: float, now: float
    ) -> None:
        """Begins or continues the outage after an inquiry that has removed nobody. Stops the run if it lasts too long.

        `hosts` are the nodes at fault, if any, and `obstacle` says why the run cannot do without them.
        """
        if self._outage is None:
            since = now if self._state.has_ever_synced else failing_since
            self._outage = _Outage(since, evidence)
        self._outage.evidence = evidence
        if evidence.is_conclusive:
            self._wait_or_end(self._outage, hosts, obstacle, now)

    def _wait_or_end(self, outage: _Outage, hosts: list[str], obstacle: str | None, now: float) -> None:
        patience = link_blame.patience(self._state, self._policy)
        end = link_blame.verdict(outage.evidence, hosts, self._state)
        if now - outage.since >= patience:
            within = max(self._policy.save_within, LAST_SAVE_TIMEOUT)
            self._supervisor.perform(SaveAndStop(end.code, end.why, within, end.reason_code))
            self._cut_off(outage.evidence, hosts)
        elif not outage.is_announced:
            outage.is_announced = True
            error = outage.evidence.error
            unclear = f"sync steps keep failing, and no single replica is at fault ({error})"
            what = f"{end.why}, but {obstacle}" if hosts else unclear
            text = f"{what}; the replicas keep their state and retry for up to {patience:g} s"
            if not outage.evidence.tests_have_failed:
                text += f"; {vote_errors.remedy(error)}"
            self._supervisor.record(Kind.NOTE, **notes.votes_failing(text, now - outage.since))

    def prepare_stop(self, of_inquiry: Evidence | None) -> None:
        """Chooses the savers by the outage's evidence if that is conclusive, or else by that of an open inquiry."""
        if self._outage and self._outage.evidence.is_conclusive:
            self._cut_off(self._outage.evidence, [])
        elif of_inquiry:
            self._cut_off(of_inquiry, [])

    def _cut_off(self, evidence: Evidence, hosts: list[str]) -> None:
        """Has all replicas stopped at once, except for those that are to save."""
        self.end()
        has_trained = any(progress.committed for progress in self._training.progress.replicas.values())
        is_held = evidence.step > 0 or any(self._state.replicas[number].held_steps for number in self._state.running)
        has_work_to_save = has_trained and is_held
        savers = link_blame.savers(evidence, self._state) if has_work_to_save else []
        if has_work_to_save and not savers:  # the replica that has the state is not known yet
            return
        others = [number for number in self._state.running if number not in savers]
        self._supervisor.record(Kind.CUT_OFF, replicas=others, savers=savers, hosts=hosts)


def _end_trials(supervisor: Supervisor) -> None:
    """Keeps a node whose link has failed before from delaying the checkpoint of a stop."""
    state = supervisor.state
    staying = [number for number in state.running if number not in state.cut_off]
    joining = [number for number in link_blame.on_trial(staying, state) if not state.replicas[number].held_steps]
    savers = [number for number in staying if state.replicas[number].held_steps]
    if joining and savers:
        supervisor.record(Kind.CUT_OFF, replicas=joining, savers=savers, hosts=[])
