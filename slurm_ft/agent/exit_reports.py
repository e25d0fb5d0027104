"""Describes the exit of a rank to the controller."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from slurm_ft.agent.rank_logs import RankLogs
from slurm_ft.agent.ranks import Exit
from slurm_ft.core.preset import ADDED_ARGUMENTS
from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.node.oom import OomWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import read_rank_failure
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import RankDone, RankFailed

POSTMORTEM_TIMEOUT = 2.0
"""Seconds to wait for a failed rank's traceback and log. After that, its exit is reported without them."""
SIGKILL_CODES = (-signal.SIGKILL, 128 + signal.SIGKILL)
"""The exit codes of a killed rank, and of a shell that wraps one."""


@dataclass
class ExitReports:
    """Builds the reports of one attempt. `gpus` are the bus IDs of the job step's GPUs, in the order of the ranks."""

    paths: RunPaths
    replica: int
    attempt: int
    host: str
    gpus: Sequence[str]
    oom: OomWatch
    files: IOThread
    injected: set[int] = field(default_factory=set)
    """The ranks that have received an injected fault."""
    resume_arguments: dict[int, str] = field(default_factory=dict)
    """What slurm-ft has added to the command of each rank that has yet to make a step."""

    async def describe(self, rank_exit: Exit, first_rank: int, logs: RankLogs) -> RankDone | RankFailed:
        """Returns the report of an exit, with the traceback if that can be read in time.

        `first_rank` is the lowest rank on this node.
        """
        if rank_exit.code == 0:
            await logs.flush()  # without a timeout: this report may end the job, and the output would be lost
            return {"type": "rank_done", "attempt": self.attempt, "rank": rank_exit.rank}
        message = ""
        traceback = ""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                message, traceback = await self._read_failure(rank_exit.rank, logs)
        return self.failure(rank_exit, first_rank, message, traceback)

    async def _read_failure(self, rank: int, logs: RankLogs) -> tuple[str, str]:
        await logs.flush()
        return await self.files.do(partial(read_rank_failure, self.paths, self.replica, self.attempt, rank))

    def refusal(self, rank: int, first_rank: int, what: str) -> RankFailed:
        """Describes a rank that refuses to continue the training, and has not exited yet."""
        report = self.failure(Exit(rank, EXIT_PERMANENT, time.monotonic()), first_rank)
        report["what"] = what
        report["refused"] = True
        return report

    def rehearsal(self, rank: int, first_rank: int, what: str) -> RankFailed:
        """Describes a rank that waits to be restarted, and marks its failure as injected.

        If the rank exited instead, its wrapper could run the next command.
        """
        self.injected.add(rank)
        report = self.failure(Exit(rank, -signal.SIGTERM, time.monotonic()), first_rank)
        report["what"] = what
        return report

    def failure(self, rank_exit: Exit, first_rank: int, message: str = "", traceback: str = "") -> RankFailed:
        """Describes a failed rank. `message` and `traceback` are those of its error, if it has left any."""
        rank = rank_exit.rank
        oom_kill = self._find_oom_kill(rank_exit, has_raised=bool(message))
        what = self._describe_cause(rank_exit, oom_kill)
        if message:
            what += f": {message}"
        report: RankFailed = {
            "type": "rank_failed",
            "attempt": self.attempt,
            "rank": rank,
            "host": self.host,
            "what": what,
            "code": rank_exit.code,
            "signal": rank_exit.signal_name,
            "age": time.monotonic() - rank_exit.at,
            "log": str(self.paths.rank_log(self.replica, self.attempt, rank)),
            "traceback": traceback,
        }
        if rank_exit.wrapper_runs:
            report["code"] = None
            report["behind_wrapper"] = True
        if self.gpus:
            report["gpu"] = self.gpus[(rank - first_rank) % len(self.gpus)]
        if oom_kill:
            report["oom"] = True
            if self.oom.has_hit_job():
                report["job_oom"] = True
        if rank in self.injected:
            report["injected"] = True
        return report

    def _find_oom_kill(self, rank_exit: Exit, has_raised: bool) -> str | None:
        """Returns a phrase such as "by the OOM killer" if that is what has ended the rank."""
        if rank_exit.rank in self.injected:
            return None
        # While its wrapper runs, the exit code of the training is unknown.
        vanished_behind_wrapper = rank_exit.wrapper_runs and not has_raised
        if rank_exit.code in SIGKILL_CODES or vanished_behind_wrapper:
            return self.oom.describe_kill() or None
        return None

    def _describe_cause(self, rank_exit: Exit, oom_kill: str | None) -> str:
        if oom_kill:
            return f"rank {rank_exit.rank} was killed {oom_kill}"
        added = self.resume_arguments.get(rank_exit.rank)
        if added and rank_exit.code > 0:  # the program may have rejected them
            return f"{rank_exit.description} {ADDED_ARGUMENTS} `{added}`"
        return rank_exit.description
