"""Tracks training progress from the agents' reports, and decides how much of it goes into the event log."""

from __future__ import annotations

import time
from typing import Any

from slurm_ft import env
from slurm_ft.controller.earlier_jobs import Resume
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.recorder import Recorder
from slurm_ft.core import notes, phases, root_cause
from slurm_ft.core.commits import Commits, expand_commits
from slurm_ft.core.divergence import resume_source
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.progress import SAMPLE_INTERVAL, RunProgress, record_interval
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import Replica, State
from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.run_folder.preserved import STARTED_OVER
from slurm_ft.wire import protocol

MIN_COMMIT_INTERVAL = 0.25
"""Seconds between COMMITS events after an incident. The interval grows while the run is in a steady state."""
SAME_BATCHES = "same_batches"
"""The key of a warning."""
SAME_BATCHES_HINT = (
    "Write `DistributedSampler(data, global_world_size(), global_rank())` and add `global_rank()` to the data's seeds, "
    f"or use GlobalBatchLoader. If equal batches are intended, add `--env {env.SAME_BATCHES}=1`; "
    "see `slurm-ft docs replicas data`"
)


class TrainingTracker:
    """Keeps `progress` and the hang detector up to date. Arguments named `now` are from time.monotonic()."""

    def __init__(self, supervisor: Supervisor, recorder: Recorder, hangs: HangDetector, clock: Clock) -> None:
        self._supervisor = supervisor
        self._recorder = recorder
        self._hangs = hangs
        self._clock = clock
        self.progress = RunProgress()
        self.resume: Resume | None = None
        """Set if this job continues an earlier one, to verify that the program loads its checkpoint."""
        self._flushed_at = 0.0
        self._sampled_at = 0.0
        self._launcher_warnings: set[str] = set()
        self._digests: dict[str, tuple[int, int]] = {}  # the replica and attempt that last trained these batches
        self._restored: dict[int, int] = {}  # the last attempt of each replica that has named the source of its state

    def observe(self, event: Event) -> None:
        if event.kind in (Kind.NOTE, Kind.DATA_MODE, Kind.ROLLED_BACK):
            self.progress.replay(event)
        if event.kind is Kind.ROLLED_BACK:  # the job is not to resume from the earlier one's last checkpoint
            self.resume = None

    def uses_torchft(self, replica: int) -> bool:
        return self.progress.of(replica).member is not None

    def on_progress(self, replica: int, message: protocol.Progress, now: float) -> None:
        # Training step 0 only announces a phase, and is not progress.
        if not self._is_current(replica, message["attempt"]) or not message.get("step"):
            return
        if not self.uses_torchft(replica):  # it may report a step of its own before it heals, so its commit is checked
            self._check_resumed(replica, message["step"])
        if message["step"] != self.progress.of(replica).step:
            self._hangs.moved(replica, now)
        self.progress.progress(replica, message, self._clock() - message.get("age", 0.0))
        if not self._supervisor.state.uses_torchft:  # with torchft, only a commit counts
            self._mark_training(replica, message["attempt"])
        self.sample(replica)

    def on_report(self, replica: int, host: str, report: protocol.Report, now: float) -> None:
        """Handles a report from the node `host`. A report without a handler becomes an event of the same kind."""
        is_same_in_all_ranks = report["type"] in ("commit", "member", "stepped")
        if is_same_in_all_ranks and report.get("rank") != 0:
            return
        if report["type"] == "commits":
            self._on_commit_batch(replica, report, now)
        elif report["type"] == "commit":
            self._on_commit(replica, report, now)
        elif report["type"] == "phase":
            self._on_phase(replica, report)
        elif report["type"] == "launcher":
            self._on_launcher(replica, report)
        elif report["type"] == "member":
            self._on_member(replica, report)
        elif report["type"] == "warning":
            self._on_warning(report)
        elif report["type"] == "batch_digest":
            self._on_batch_digest(replica, report)
        elif report["type"] == "quorum":
            self._on_quorum(replica, report)
        elif report["type"] == "stepped":
            self._on_stepped(replica, report)
        elif report["type"] == "rank_done" or report["type"] == "rank_failed":
            self._on_rank_exit(replica, report)
        elif report["type"] == "nonfinite":
            self._supervisor.record(Kind.NONFINITE, replica, **protocol.payload(report), host=host)
        else:
            self._supervisor.record(Kind(report["type"]), replica, **protocol.payload(report))

    def _on_phase(self, replica: int, report: protocol.Phase) -> None:
        if report.get("source"):
            self._restored[replica] = report["attempt"]
        if donor := report.get("donor"):
            self._on_donated(donor)
        if report["phase"] in phases.TRAINING_STARTS:  # the steps so far belong to the training before
            self.sample(replica, last=True)
        if self._is_routine_phase(replica, report):
            self._supervisor.queue_phase(replica, report["rank"], str(report["phase"]))
        else:
            self._supervisor.record(Kind.PHASE, replica, **protocol.payload(report))

    def _is_routine_phase(self, replica: int, report: protocol.Phase) -> bool:
        """Returns whether a phase change may share an event with others.

        The phases of a start or a recovery get events of their own, because the report shows their exact times.
        """
        if report.get("source") or phases.is_announcement(report):
            return False
        is_training = self._supervisor.state.replicas[replica].state is State.TRAINING
        return is_training and self._is_current(replica, report["attempt"])

    def _on_donated(self, donor: str) -> None:
        """Tells the hang detector that the donor of a heal is alive.

        A donor that had stalled is back, although its next commit may be reported after that of the healed peer.
        """
        for number, member in self.progress.members.items():
            if member == donor:
                self._hangs.came_back(number, time.monotonic())

    def _on_launcher(self, replica: int, report: protocol.LauncherStarted) -> None:
        self._supervisor.record(Kind.LAUNCHER, replica, **protocol.payload(report))
        for warning in report["warnings"]:
            if warning not in self._launcher_warnings:
                self._launcher_warnings.add(warning)
                self._supervisor.note(warning)
        if self._is_current(replica, report["attempt"]):
            self._fail_if_rank_counts_differ(self._supervisor.state.replicas[replica], report)

    def _fail_if_rank_counts_differ(self, replica: Replica, report: protocol.LauncherStarted) -> None:
        """Fails the attempt if its launcher starts different numbers of ranks on two nodes."""
        count = report["ranks_per_host"]
        stage = report["stage"]
        if stage >= len(replica.rank_counts):
            return
        expected = replica.rank_counts[stage]
        if count == expected:
            return
        fewer, more = sorted((count, expected))
        what = f"{report['name']} starts {more} ranks on one node and {fewer} on another; all need the same number"
        # The node with fewer ranks has probably lost a GPU. It is known only if it is the one that reports.
        host = replica.hosts[report["index"]] if count == fewer else ""
        rank = report["index"] * replica.ranks_per_host
        self._supervisor.record(Kind.RANK_FAILED, replica.id, attempt=replica.attempt, rank=rank, host=host, what=what)

    def _on_member(self, replica: int, report: protocol.Member) -> None:
        if self._is_current(replica, report["attempt"]):
            self.progress.joined(replica, report)
        self._supervisor.record(Kind.MEMBER, replica, **protocol.payload(report))

    def _on_warning(self, report: protocol.PatchWarning) -> None:
        is_repetition = report["key"] in self.progress.warnings  # by another rank or attempt
        if not is_repetition or report["key"].startswith(STARTED_OVER):  # that one names new files each time
            self._supervisor.record(Kind.NOTE, **notes.rank_warning(report["key"], report["text"]))

    def _on_batch_digest(self, replica: int, report: protocol.BatchDigest) -> None:
        """Responds to two replicas that train the same batches. Those of an earlier attempt may have been lost.

        That ends a new run. Where it is less certain, or would strand a stored training, there is one warning.
        """
        own = replica, report["attempt"]
        other, attempt = self._digests.get(report["digest"], own)
        self._digests[report["digest"]] = own
        state = self._supervisor.state
        is_duplicate = other != replica and self._is_current(other, attempt)
        if not is_duplicate or state.stop_reason is Reason.SAME_BATCHES:
            return
        text = (
            f"replicas {min(other, replica)} and {max(other, replica)} train the same batches, which wastes their "
            f"work: RANK, WORLD_SIZE and DistributedSampler cover only one replica. {SAME_BATCHES_HINT}"
        )
        can_stop = not state.is_mesh  # only its client ends a process mesh
        if report.get("is_conclusive") and not state.trained_earlier and can_stop:
            self._supervisor.record(Kind.STOP_REQUESTED, why=text, reason_code=Reason.SAME_BATCHES, code=EXIT_PERMANENT)
        elif SAME_BATCHES not in self.progress.warnings:
            self._supervisor.record(Kind.NOTE, **notes.rank_warning(SAME_BATCHES, text))

    def _on_quorum(self, replica: int, report: protocol.Quorum) -> None:
        if self._is_current(replica, report["attempt"]):
            self.progress.of(replica).quorum_id = report.get("quorum_id")
        self._supervisor.record(Kind.QUORUM, replica, **protocol.payload(report))

    def _on_commit(self, replica: int, report: protocol.Commit, now: float) -> None:
        step_before = self.progress.of(replica).step
        self.progress.commit(replica, report, self._clock() - report.get("age", 0.0))
        if self._is_current(replica, report["attempt"]):
            if report.get("committed") or self.progress.of(replica).step != step_before:
                self._hangs.moved(replica, now)
            else:
                self._hangs.vote_failed(replica, now)
        self._supervisor.record(Kind.COMMIT, replica, **protocol.payload(report))
        if report.get("committed"):
            self._check_resumed(replica, report.get("train_step") or None)
            self._mark_training(replica, report["attempt"])

    def _on_commit_batch(self, replica: int, report: protocol.CommitBatch, now: float) -> None:
        """Takes in the commits of a batch that are not logged yet.

        The log has no sequence numbers for commits, so votes are counted.
        """
        progress = self.progress.of(replica)
        attempt = report["attempt"]
        ended = self._clock() - report["age"]
        batch = Commits.of(report, ended - report["seconds"], ended)
        unlogged = report["votes"] - progress.votes.get(attempt, 0)
        _, new = batch.cut(batch.last - unlogged)
        if new is None:
            return
        if attempt != progress.attempt:  # the previous controller died before it had written them
            for event in expand_commits(replica, attempt, new):
                self.progress.commit(replica, event.data, event.t)
                self._supervisor.record(Kind.COMMIT, replica, **event.data, age=self._clock() - event.t)
            return
        self._supervisor.commits.add(replica, report["n"], new)
        step_before = progress.step
        self.progress.commits(replica, new)
        if new.committed or progress.step != step_before:
            self._hangs.moved(replica, now, len(new), new.step_seconds)
        else:
            self._hangs.vote_failed(replica, now)

    def _on_stepped(self, replica: int, report: protocol.Stepped) -> None:
        """Handles the first optimizer step of an attempt, which is its first progress unless it uses torchft."""
        has_restored = self._restored.get(replica) == report["attempt"]
        if has_restored and not report.get("loaded"):
            report = {**report, "loaded": None}  # slurm-ft has restored it, and has named the source
        self._check_independent(replica, report.get("world") or 1)
        self._check_resumed(replica, None, report.get("loaded"))
        if self._is_current(replica, report["attempt"]) and not self.uses_torchft(replica):
            restarted = self._supervisor.state.replicas[replica].ever_joined
            source = resume_source(report) if restarted else {}
            self._mark_training(replica, report["attempt"], **source)

    def _on_rank_exit(self, replica: int, report: protocol.RankDone | protocol.RankFailed) -> None:
        self.sample(replica, last=True)
        data = protocol.payload(report)
        if report["type"] == "rank_failed" and self._is_current(replica, report["attempt"]):
            if root_cause.follows_own_stop(self._supervisor.state.replicas[replica], data):
                return
            data["train_step"] = self._step_of_attempt(replica)
        self._supervisor.record(Kind(report["type"]), replica, **data)

    def _step_of_attempt(self, replica: int) -> int | None:
        """Returns the training step that the current attempt has reported, or else the step that it has loaded.

        Without either, returns the last known step, which is an earlier attempt's and may be higher or lower.
        """
        progress = self.progress.of(replica)
        loaded = self._supervisor.state.replicas[replica].loaded
        has_reported = "first_step" in progress.step_facts
        if loaded is not None and not has_reported:
            return loaded.step
        return progress.step

    def sample(self, replica: int, last: bool = False) -> None:
        """Records a replica's progress if a sample is due, or is the `last` of its attempt.

        Replicas that train one model share the interval, so one sample stands for all of them.
        """
        now = self._clock()
        interval = 0.0
        if not last:
            interval = record_interval(SAMPLE_INTERVAL, now - self._recorder.steady_since)
            if self._supervisor.state.uses_torchft and now - self._sampled_at < interval:
                return
        if sample := self.progress.sample(replica, now, interval):
            self._sampled_at = now
            self._supervisor.record(Kind.PROGRESS, replica, **sample)

    def flush_commits_if_due(self) -> None:
        now = self._clock()
        if now - self._flushed_at >= record_interval(MIN_COMMIT_INTERVAL, now - self._recorder.steady_since):
            self._flushed_at = now
            self._supervisor.flush_commits()

    def _is_current(self, replica: int, attempt: int) -> bool:
        return attempt == self._supervisor.state.replicas[replica].attempt

    def _mark_training(self, replica: int, attempt: int, **source: Any) -> None:
        """Records the first progress of an attempt. `source` says where it restored its state from, if known."""
        if self._supervisor.state.replicas[replica].state is State.RUNNING:
            self._supervisor.record(Kind.PROGRESSED, replica, attempt=attempt, **source)

    def _check_independent(self, replica: int, world_size: int) -> None:
        """Records once that the replicas train separate models, if neither torchft nor a process group links them."""
        state = self._supervisor.state
        is_linked = self.uses_torchft(replica) or world_size > state.replicas[replica].ranks
        is_known = state.is_one_training or state.separate or state.is_mesh  # a mesh has chosen its layout
        if is_linked or is_known:
            return
        if len(state.replicas) > 1:
            hosts = sum(len(each.hosts) for each in state.replicas)
            self._supervisor.record(Kind.SEPARATE, replicas=len(state.replicas), hosts=hosts)

    def _check_resumed(self, replica: int, step: int | None, loaded: bool | None = None) -> None:
        """Records a warning if the program has not continued from the checkpoint of the earlier job."""
        if self.resume is None:
            return
        if warning := self.resume.check_start(replica, step, loaded):
            self._supervisor.record(Kind.NOTE, **notes.resume(warning))
