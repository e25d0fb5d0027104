"""Detects network links that fail between replicas whose processes live.

After a communication error, each replica asks what to do until it is told to continue (train/replicas/failed_syncs.py).
If a first try has failed quickly, that is the answer at once. Otherwise an inquiry holds all members of the quorum, has
pairs of them tested (core/link_search.py), and acts on the result (core/link_blame.py). During an outage, each retry of
the sync step leads to another inquiry.

A silent link makes up to three rounds of tests wait. So pairs get only a short time to connect, which does not depend
on the bandwidth. That time grows with the tests that pass. If it shows no group, the search is repeated without it.

Only the consequences are events. A new controller lets the replicas continue, and counts their next failures.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import link_blame, link_search, notes, vote_errors
from slurm_ft.core.actions import SaveAndStop
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.link_blame import Evidence, has_committed
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RunState
from slurm_ft.core.timeouts import torchft_defaults
from slurm_ft.wire.protocol import Abort, LinkTest, SyncAdvice, SyncFailed

MIN_TEST_TIMEOUT = 10.0
CONNECT_SHARE = 0.25
"""The share of a test's timeout within which a pair must connect at first."""
CONNECT_FACTOR = 5.0
"""A pair may connect for this many times as long as another has taken to pass."""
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
MAX_REMEMBERED_QUORUMS = 64

Attempts = frozenset[tuple[int, int]]
"""The members of a quorum, as (replica, attempt)."""


@dataclass
class _Series:
    """Failed sync steps among the same members, the first of which was `step`."""

    step: int
    since: float
    failures: int = 0


@dataclass
class _Unaware:
    """The members that have not reported the failure of the latest quorum."""

    quorum_id: int
    step: int
    attempts: dict[int, int]
    abort_at: float


@dataclass
class _Inquiry:
    """The examination of one failed quorum. `pairs` are the tests of the current round, and `passed` their results."""

    quorum_id: int
    attempts: Attempts
    evidence: Evidence
    deadline: float
    since: float  # the first failure of its series
    connect_timeout: float
    is_early: bool  # it only saves the time of a second failure
    round_began: float = 0.0
    stores: dict[int, str] = field(default_factory=dict)
    search: link_search.Search | None = None
    round: int = 0
    pairs: list[link_search.Pair] = field(default_factory=list)
    passed: dict[int, bool] = field(default_factory=dict)


@dataclass
class _Outage:
    """Lasts until a commit. `evidence` is that of its latest inquiry."""

    since: float
    evidence: Evidence
    is_announced: bool = False


@dataclass(frozen=True)
class _Release:
    """When the members of a quorum continue. `link_failed` makes the try free, so that DiLoCo keeps its work."""

    at: float = -math.inf
    link_failed: bool = False


class LinkMonitor:
    """Answers the replicas whose sync step has failed. Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, training: TrainingTracker, hangs: HangDetector) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._training = training
        self._hangs = hangs
        self._test_timeout = max(MIN_TEST_TIMEOUT, torchft_defaults(policy)["process_group"])
        self._connect_timeout = max(MIN_TEST_TIMEOUT, CONNECT_SHARE * self._test_timeout)
        self._series: dict[Attempts, _Series] = {}
        self._releases: dict[int, _Release] = {}  # by quorum ID
        self._inquiry: _Inquiry | None = None
        self._outage: _Outage | None = None
        self._unaware: _Unaware | None = None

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
        elif test := self._test_for(replica):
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
        state = self._state
        still_running = unaware.attempts.items() & state.running.items()
        blocked = {number for number, _ in still_running if not has_committed(state.replicas[number], unaware.step)}
        # A replica keeps its ID when it restarts, and may be healing in a later quorum by now.
        return {
            number: Abort(type="abort", member=name, quorum_id=unaware.quorum_id)
            for number, name in self._training.progress.members.items()
            if number in blocked
        }

    def check(self, now: float) -> None:
        """Advances the inquiry and the outage, if there are any."""
        if self._state.stop and self._state.bad_links:
            self._end_trials()
        if self._inquiry is None and self._outage is None:
            return
        self._supervisor.flush_all_commits()
        if self._outage and self._is_committed(self._outage.evidence.step):
            self._outage = None
        if self._state.stop:
            self._prepare_stop()
        elif self._inquiry:
            if self._inquiry.round or not self._inquiry.is_early:  # or it may be waiting for a hung member
                self._hangs.reset_timers(now)
            self._advance(self._inquiry, now)

    def _stays(self, replica: int, attempt: int) -> bool:
        """Returns whether this attempt still runs, and is not about to be stopped."""
        return self._state.running.get(replica) == attempt and replica not in self._state.cut_off

    def _are_present(self, attempts: Attempts) -> bool:
        all_run = attempts <= self._state.running.items()
        return all_run and not any(self._state.replicas[number].unreachable for number, _ in attempts)

    def _is_committed(self, step: int) -> bool:
        return any(has_committed(self._state.replicas[number], step) for number in self._state.running)

    # Counting

    def _on_report(self, replica: int, report: SyncFailed, now: float) -> None:
        quorum_id = report["quorum_id"]
        is_examined = self._inquiry is not None and self._inquiry.quorum_id == quorum_id
        if not report["error"]:  # a refusal, which may have aborted the collectives of the other members
            self._series.pop(self._attempts_of(report), None)
            self._release(quorum_id, _Release())
        elif not is_examined and quorum_id not in self._releases:
            self._on_failed_quorum(report, now)
        if self._unaware and quorum_id >= self._unaware.quorum_id:
            self._unaware.attempts.pop(replica, None)
        inquiry = self._inquiry
        if inquiry is None or inquiry.quorum_id != quorum_id:
            return
        inquiry.stores[replica] = report["store"]
        inquiry.evidence.steps[replica] = report["own_step"]
        inquiry.evidence.errors[replica] = report["rank"], report["error"]
        if inquiry.pairs and report["round"] == inquiry.round:
            if report["passed"] and replica not in inquiry.passed:
                inquiry.connect_timeout = max(inquiry.connect_timeout, CONNECT_FACTOR * (now - inquiry.round_began))
            inquiry.passed[replica] = report["passed"]

    def _attempts_of(self, report: SyncFailed) -> Attempts:
        """Returns the members of the quorum, without those that have failed or belong to another run."""
        names = set(report["members"])
        members = self._training.progress.members.items()
        return frozenset((number, self._state.replicas[number].attempt) for number, name in members if name in names)

    def _on_failed_quorum(self, report: SyncFailed, now: float) -> None:
        """Decides for all its members whether they retry at once."""
        if self._inquiry:  # some members have moved on
            self._release(self._inquiry.quorum_id, _Release())
        attempts = self._attempts_of(report)
        members = tuple(sorted(number for number, _ in attempts))
        has_lost_member = len(members) < len(report["members"]) or not self._are_present(attempts)
        if has_lost_member or self._state.training_is_finished:
            self._release(report["quorum_id"], _Release(link_failed=bool(self._outage or self._state.cut_off)))
            return
        self._unaware = _Unaware(report["quorum_id"], report["step"], dict(attempts), now + ABORT_AFTER)
        series = self._count(attempts, report["step"], now)
        is_early = self._may_be_transient(series, members, report["error"])
        was_slow = report["seconds"] >= self._connect_timeout
        tests_save_time = was_slow and len(self._state.running) > 2 and not self._state.stop
        if is_early and not tests_save_time:
            self._release(report["quorum_id"], _Release())
            return
        self._inquiry = _Inquiry(
            quorum_id=report["quorum_id"],
            attempts=attempts,
            evidence=Evidence(members, report["step"], series.failures),
            deadline=now + FIRST_REPORT_TIMEOUT if is_early else self._deadline(now),
            since=series.since,
            connect_timeout=self._connect_timeout if len(members) > 2 else self._test_timeout,
            is_early=is_early,
        )

    def _may_be_transient(self, series: _Series, members: tuple[int, ...], error: str) -> bool:
        """Returns whether a failure is so new and unexpected that a plain retry is worth its time."""
        if series.failures >= link_blame.FAILURES_TO_TEST:
            return False
        if self._outage or link_blame.on_trial(members, self._state):
            return False
        has_no_time_for_retry = self._state.stop and vote_errors.TIMEOUT.search(error)
        return not has_no_time_for_retry

    def _count(self, attempts: Attempts, step: int, now: float) -> _Series:
        """Adds a failed sync step to the series of these members."""
        self._supervisor.flush_all_commits()
        self._series = {key: series for key, series in self._series.items() if self._are_present(key)}
        series = self._series.setdefault(attempts, _Series(step, now))
        all_committed = all(has_committed(self._state.replicas[number], series.step) for number, _ in attempts)
        if all_committed and step != series.step:
            series = self._series[attempts] = _Series(step, now)
        # Replicas that time out one after the other may never meet twice in the same quorum.
        series.failures = 1 + max(other.failures for other in self._series.values() if other.step == series.step)
        return series

    def _release(self, quorum_id: int, release: _Release) -> None:
        self._releases[quorum_id] = release
        if len(self._releases) > MAX_REMEMBERED_QUORUMS:
            oldest = next(iter(self._releases))
            del self._releases[oldest]
        if self._inquiry and self._inquiry.quorum_id == quorum_id:
            self._inquiry = None

    # Testing

    def _deadline(self, now: float) -> float:
        return now + REPORT_TIMEOUTS * self._test_timeout

    def _advance(self, inquiry: _Inquiry, now: float) -> None:
        """Releases the members, starts the next round of tests, or concludes, as far as their reports allow."""
        evidence = inquiry.evidence
        absent = [self._state.replicas[number] for number in evidence.members if number not in evidence.steps]
        has_succeeded_elsewhere = any(has_committed(replica, evidence.step) for replica in absent)
        is_round_complete = not absent and len(inquiry.passed) == 2 * len(inquiry.pairs)
        needs_tests = inquiry.is_early or evidence.failures >= link_blame.FAILURES_TO_TEST or self._outage is not None
        is_ready_to_test = is_round_complete and needs_tests
        # The test of a single pair cannot tell which of the two is at fault.
        is_lone_pair = is_ready_to_test and len(evidence.members) == 2 and not inquiry.round
        if has_succeeded_elsewhere:
            self._release(inquiry.quorum_id, _Release())
        elif not self._are_present(inquiry.attempts):
            self._release(inquiry.quorum_id, _Release(link_failed=True))
        elif is_lone_pair and not evidence.is_conclusive and self._outsider_waits(evidence):
            text = f"sync step {evidence.step} has failed between two replicas; retrying with those that have missed it"
            self._supervisor.record(Kind.NOTE, **notes.regroup(text))
            self._release(inquiry.quorum_id, _Release(now + REGROUP_PAUSE, link_failed=True))
        elif is_lone_pair and inquiry.is_early:  # a third may still be waiting in an earlier quorum
            self._release(inquiry.quorum_id, _Release(link_failed=True))
        elif is_ready_to_test:
            self._start_round(inquiry, now)
        elif is_round_complete or now > inquiry.deadline:
            self._conclude(inquiry, now)

    def _outsider_waits(self, evidence: Evidence) -> bool:
        """Returns whether a replica has missed the failed quorum, and waits for the next."""
        return any(self._hangs.all_ranks_wait(each) for each in self._state.replicas if each.id not in evidence.members)

    def _start_round(self, inquiry: _Inquiry, now: float) -> None:
        """Gives the search the pairs that have passed, and starts its next tests. Concludes if it has a result."""
        working = [pair for pair in inquiry.pairs if all(inquiry.passed[number] for number in pair)]
        try:
            if inquiry.search is None:
                inquiry.search = link_search.largest_group(inquiry.evidence.members)
                inquiry.pairs = next(inquiry.search)
            else:
                inquiry.pairs = inquiry.search.send(working)
        except StopIteration as end:
            if end.value or inquiry.connect_timeout >= self._test_timeout:
                inquiry.evidence.group = end.value
                self._conclude(inquiry, now)
            else:  # all pairs may just be slow to connect
                inquiry.connect_timeout = self._test_timeout
                inquiry.search = None
            return
        if not inquiry.round and self._outage is None:
            self._supervisor.note(f"sync step {inquiry.evidence.step} has failed; testing pairs of replicas")
        inquiry.round += 1
        inquiry.round_began = now
        inquiry.passed = {}
        inquiry.deadline = self._deadline(now)

    def _test_for(self, replica: int) -> LinkTest | None:
        inquiry = self._inquiry
        if inquiry is None:
            return None
        pair = next((pair for pair in inquiry.pairs if replica in pair), None)
        if pair is None:
            return None
        return LinkTest(
            round=inquiry.round,
            store=inquiry.stores[pair[0]],
            index=pair.index(replica),
            timeout=self._test_timeout,
            connect_timeout=min(inquiry.connect_timeout, self._test_timeout),
        )

    # Acting

    def _conclude(self, inquiry: _Inquiry, now: float) -> None:
        """Removes the replicas at fault. If there are none, or the run needs them, the failure is an outage."""
        evidence = inquiry.evidence
        state = self._state
        culprits = link_blame.culprits(evidence, state)
        hosts = {number: evidence.host_of(state.replicas[number], state) for number in culprits}
        obstacle = link_blame.why_indispensable(culprits, evidence, state, self._policy) if culprits else None
        if culprits and not obstacle:
            if link_blame.on_trial(culprits, state) != culprits:  # a node that fails again must not prolong an outage
                self._outage = None
            self._release(inquiry.quorum_id, _Release(link_failed=True))
            for number, host in hosts.items():
                self._remove(number, host, evidence, now - inquiry.since)
            return

        if self._outage is None:
            since = now if state.has_ever_synced else inquiry.since
            self._outage = _Outage(since, evidence)
        outage = self._outage
        outage.evidence = evidence
        pause = RETRY_PAUSE if evidence.is_conclusive else 0.0
        self._release(inquiry.quorum_id, _Release(now + pause, link_failed=evidence.tests_have_failed))
        if evidence.is_conclusive:
            self._wait_or_end(outage, list(hosts.values()), obstacle, now)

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

    def _end_trials(self) -> None:
        """Keeps a node whose link has failed before from delaying the checkpoint of a stop."""
        state = self._state
        staying = [number for number in state.running if number not in state.cut_off]
        joining = [number for number in link_blame.on_trial(staying, state) if not state.replicas[number].held_steps]
        savers = [number for number in staying if state.replicas[number].held_steps]
        if joining and savers:
            self._supervisor.record(Kind.CUT_OFF, replicas=joining, savers=savers, hosts=[])

    def _prepare_stop(self) -> None:
        """Gives up the search, for which a time limit or a preemption leaves no time."""
        inquiry = self._inquiry
        if self._outage and self._outage.evidence.is_conclusive:
            self._cut_off(self._outage.evidence, [])
        elif inquiry:
            self._cut_off(inquiry.evidence, [])
        if inquiry:
            self._release(inquiry.quorum_id, _Release(link_failed=True))

    def _cut_off(self, evidence: Evidence, hosts: list[str]) -> None:
        """Has all replicas stopped at once, except for those that are to save."""
        self._outage = None
        has_trained = any(progress.committed for progress in self._training.progress.replicas.values())
        is_held = evidence.step > 0 or any(self._state.replicas[number].held_steps for number in self._state.running)
        has_work_to_save = has_trained and is_held
        savers = link_blame.savers(evidence, self._state) if has_work_to_save else []
        if has_work_to_save and not savers:  # the replica that has the state is not known yet
            return
        others = [number for number in self._state.running if number not in savers]
        self._supervisor.record(Kind.CUT_OFF, replicas=others, savers=savers, hosts=hosts)
