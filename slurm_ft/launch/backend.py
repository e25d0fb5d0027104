"""What differs between the kinds of cluster. Other packages ask a `Backend`, and do not compare the kind's name.

A backend has no state, and every agent imports one. It therefore imports its launcher and the cluster's client only
where it uses them.
"""

from __future__ import annotations

import abc
import shlex
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

from slurm_ft.core.spec import RunSpec
from slurm_ft.launch.base import Launchable, Launcher, Session
from slurm_ft.launch.staging.mirror import start_argv
from slurm_ft.run_folder.paths import RunPaths


@dataclass(frozen=True)
class HeadRequest:
    """A request for a head that takes over the lease `epoch`. `argv` runs that head on `host`, the caller's node."""

    paths: RunPaths
    spec: RunSpec
    host: str
    epoch: int
    argv: list[str]


class Backend(abc.ABC):
    """One kind of cluster.

    Attributes:
        uses_slurm: Whether a run is a Slurm job, to which Slurm's commands and the site's settings apply.
        can_requeue: Whether a later job may resume a run without a new submission.
        has_time_limit: Whether the scheduler may end a job at a time that is known in advance.
        is_one_machine: Whether all nodes are names for this machine. They then share its CPUs, cannot be
            partitioned, and have no scheduler that cleans up after them.
        can_overlap_steps: Whether several job steps can share a node's GPUs and memory. If not, a node in use has no
            standby agent, and its agent starts the keeper.
        restarts_head: Whether the cluster starts the head again, under the same job ID, after it has died.
        head_start_timeout: Seconds that a new head has to take over an agent's claim.
    """

    uses_slurm = False
    can_requeue = False
    has_time_limit = False
    is_one_machine = False
    can_overlap_steps = True
    restarts_head = False
    head_start_timeout = 30.0

    @abc.abstractmethod
    def launcher(self, spec: RunSpec, session: Session) -> Launcher:
        """Returns the launcher for the controller of this session."""

    def step_argv(self, request: Launchable, spec: RunSpec, staging_dir: str) -> list[str]:
        """Returns the command line that a dry run shows for a job step."""
        return start_argv(staging_dir, request.agent_argv())

    # The head

    def with_resources(self, session: Session, spec: RunSpec) -> Session:
        """Adds what the job's first head can find out about the allocation. Raises LaunchError if it is unusable."""
        return session

    def is_job_ending(self, job_id: str) -> bool:
        """Returns whether the scheduler is about to kill what is left of a job."""
        return False

    def is_temporary(self, path: str) -> bool:
        """Returns whether what a rank writes to `path` may be deleted with its job step, as in a pod."""
        return False

    def clean_up(self, paths: RunPaths) -> None:
        """Kills the processes that a run has left, unless they can stay until the job ends."""
        return

    # An agent during a failover

    @abc.abstractmethod
    def start_head(self, request: HeadRequest) -> subprocess.Popen[bytes]:
        """Starts a head outside the caller's job step. Raises OSError or SlurmFTError.

        The process that it returns lives as long as the head, until it is passed to `detach_head`.
        """

    @abc.abstractmethod
    def detach_head(self, process: subprocess.Popen[bytes]) -> bool:
        """Kills `process` if it is only a client of the head, and returns whether it did. The head keeps running."""

    def release_job(self, paths: RunPaths, job_id: str, reason: str, log: Callable[[str], None]) -> None:
        """Frees the nodes of a run that has ended without a head. Blocks until the scheduler has responded."""
        return

    # Advice for the user

    def drain_command(self, host: str, reason: str) -> str:
        """Returns the command with which an administrator keeps new jobs off a node. The default is Slurm's."""
        return f"scontrol update NodeName={shlex.quote(host)} State=DRAIN Reason={shlex.quote(reason)}"

    def exclude_hint(self, host: str) -> str:
        """Returns what keeps the user's next run off a node, or '' if there is no other node."""
        return ""

    def check_cancel(self, job_id: str) -> None:
        """Raises UsageError if `slurm-ft cancel` cannot end this job."""
        return
