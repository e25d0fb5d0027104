"""The interface that all launchers implement, and the types that describe a job and its job steps."""

from __future__ import annotations

import abc
import dataclasses
import signal
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import compress
from slurm_ft.slurm.rate_limit import RateLimit
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.own_python import own_python

if TYPE_CHECKING:  # agents import this module, and start faster without these
    from slurm_ft.core.events import Kind
    from slurm_ft.core.state import RunState

KEEPER_MODULE = "slurm_ft.keeper.server"


@dataclass(frozen=True)
class JobAllocation:
    """The Slurm job in which job steps start. An agent's job step requests all of the job's resources on its nodes.

    Attributes:
        job_id: The value of SLURM_JOB_ID.
        cpus_per_host: CPUs that the job has on every node.
        gpus_per_host: GPUs that the job has on every node.
        options: The site's extra srun options. They come last on the command line, so they take precedence.
        task: The array task ID, such as `100_1`, or '' outside a job array.
        rate_limit: slurmctld's limit on the user's requests, if it has one.
    """

    job_id: str
    cpus_per_host: int
    gpus_per_host: int = 0
    options: tuple[str, ...] = ()
    task: str = ""
    rate_limit: RateLimit | None = None

    @property
    def gpus(self) -> tuple[str, ...]:
        """The srun option that gives a job step all of the job's GPUs on its nodes."""
        return (f"--gres=gpu:{self.gpus_per_host}",) if self.gpus_per_host else ()

    @property
    def slurm_id(self) -> str:
        """The ID to pass to scancel, scontrol and squeue.

        An array task's `job_id` can equal the ID of the whole array, and a command sent to it would affect all tasks.
        """
        return self.task or self.job_id


@dataclass(frozen=True)
class Session:
    """The contents of `session.json`: the job in which the run currently executes.

    The first head reads these values from the batch step's environment and writes the file once. After a failover the
    new head runs in its own job step, where Slurm's variables differ, so it reads the file.

    Attributes:
        id: Distinguishes this session from earlier ones in the event log.
        job_id: The value of SLURM_JOB_ID.
        hosts: All nodes of the job.
        cpus_per_host: CPUs that the job has on every node.
        gpus_per_host: GPUs that the job has on every node.
        task: The array task ID, such as `100_1`, or '' outside a job array.
        copy: The node-local directory of the staged Python environment, or '' without staging.
        rate_limit: slurmctld's limit on the user's requests, if it has one.
        holds_cores: Whether an idle job step holds the job's cores (slurm/all_gpus.py).
        signals_all: Whether a preemption would signal the ranks too. Only the first head reads it.
        lacks_mpi: Whether the user's srun would have given the ranks an MPI world. Only the first head reads it.
        version: The head's version of slurm-ft, or '' before 0.7.0.
        directory: The head's working directory.
    """

    id: str
    job_id: str
    hosts: tuple[str, ...]
    cpus_per_host: int = 1
    gpus_per_host: int = 0
    task: str = ""
    copy: str = ""
    rate_limit: RateLimit | None = None
    holds_cores: bool = False
    signals_all: bool = False
    lacks_mpi: bool = False
    version: str = ""
    directory: str = ""

    @property
    def allocation(self) -> JobAllocation:
        return JobAllocation(
            self.job_id, self.cpus_per_host, self.gpus_per_host, task=self.task, rate_limit=self.rate_limit
        )

    def write(self, paths: RunPaths, joined_job: str = "") -> None:
        file = _session_file(paths, joined_job)
        file.parent.mkdir(exist_ok=True)
        write_json(file, dataclasses.asdict(self))

    @staticmethod
    def read(paths: RunPaths, joined_job: str = "") -> Session:
        """Reads `session.json`, or the file of a joined job. Raises RunFolderError if it is missing or damaged."""
        file = _session_file(paths, joined_job)
        value = read_json(file)
        try:
            rate_limit = RateLimit(*value["rate_limit"]) if value.get("rate_limit") else None
            return Session(**{**value, "hosts": tuple(value["hosts"]), "rate_limit": rate_limit})
        except (KeyError, TypeError) as error:
            raise RunFolderError(f"`{file}` cannot be read: {error}", "the file is damaged") from None


def _session_file(paths: RunPaths, joined_job: str) -> Path:
    return paths.joined_session(joined_job) if joined_job else paths.session


class Launchable(Protocol):
    """Describes a job step to a launcher, which runs `agent_argv()` once on each of `hosts`.

    `name` must be unique within both the job and the run folder.
    """

    @property
    def paths(self) -> RunPaths: ...

    @property
    def hosts(self) -> tuple[str, ...]: ...

    @property
    def name(self) -> str: ...

    @property
    def log(self) -> Path: ...

    def agent_argv(self) -> list[str]: ...


@dataclass(frozen=True)
class StepRequest:
    """A request for job step number `step` of a replica, with one agent on each of `hosts`."""

    paths: RunPaths
    replica: int
    step: int
    hosts: tuple[str, ...]
    custom_name: str = ""

    @property
    def name(self) -> str:
        return self.custom_name or f"sft-r{self.replica}-s{self.step}"

    @property
    def log(self) -> Path:
        return self.paths.step_log(self.replica, self.step)

    def agent_argv(self) -> list[str]:
        step = (f"--replica={self.replica}", f"--step={self.step}", f"--hosts={compress(self.hosts)}")
        return [*own_python(), "-m", "slurm_ft.agent.main", f"--run-dir={self.paths.root}", *step]


@dataclass(frozen=True)
class StandbyRequest:
    """A request for a standby agent on a spare node. `number` uniquely identifies the standby."""

    paths: RunPaths
    host: str
    number: str
    PREFIX: ClassVar[str] = "sft-spare-"

    @property
    def hosts(self) -> tuple[str, ...]:
        return (self.host,)

    @property
    def name(self) -> str:
        return f"{self.PREFIX}{self.number}"

    @property
    def log(self) -> Path:
        return self.paths.spare_log(self.number)

    def agent_argv(self) -> list[str]:
        options = f"--run-dir={self.paths.root}", f"--hosts={self.host}", f"--standby={self.number}"
        return [*own_python(), "-m", "slurm_ft.agent.main", *options]


@dataclass(frozen=True)
class KeeperStepRequest:
    """A request for one keeper on each of `hosts`. `start` numbers the keeper launches of a run, from 1."""

    paths: RunPaths
    hosts: tuple[str, ...]
    start: int
    orphan_timeout: float
    copies: int = 1
    stop_signal: ClassVar[signal.Signals] = signal.SIGHUP
    """Keepers ignore SIGTERM, which Slurm sends to all job steps before the run has saved."""

    @property
    def name(self) -> str:
        return f"sft-keeper-{self.start}"

    @property
    def log(self) -> Path:
        return self.paths.root / "keeper.log"

    def agent_argv(self) -> list[str]:
        options = (f"--run-dir={self.paths.root}", f"--orphan-timeout={self.orphan_timeout:g}")
        copies = (f"--copies={self.copies}",) if self.copies > 1 else ()
        return [*own_python(), "-m", KEEPER_MODULE, *options, *copies]


@dataclass(frozen=True)
class Ended:
    """The result of a job step.

    Attributes:
        code: The exit code, -N for signal N, or None if the process was not a child of this one.
        what: A description of the exit for the user.
        unanswered: The job step never started, because Slurm was unreachable or no other node was free.
        evicted: Kubernetes removed one of its pods, for example to drain a node.
        node: The Kubernetes node of that pod.
    """

    code: int | None
    what: str
    unanswered: bool = False
    evicted: bool = False
    node: str = ""


class StepHandle(Protocol):
    """A running job step. `wait` returns when its processes have exited or can no longer affect the run.

    A subclass that sees its processes exit and has no local client inherits the last two methods, which do nothing.
    """

    pid: int

    async def wait(self) -> Ended: ...

    async def terminate(self) -> None: ...

    async def kill(self, unreachable: bool = False) -> None:
        """Kills the job step. If its nodes are `unreachable`, `wait` returns without confirming the exit."""
        ...

    def mark_agents_exited(self) -> None:
        """Records that all agents announced their exit. This ends `wait` if no local process tracks the job step."""
        return

    def detach(self) -> None:
        """Stops the local client, such as srun, and leaves the job step running for another controller."""
        return


class SupervisorView(Protocol):
    """What a launcher's services may use of the controller's decision loop."""

    @property
    def state(self) -> RunState: ...

    def note(self, message: str, /) -> object: ...

    def record(self, kind: Literal[Kind.HOST_PLACED], /, **data: Any) -> object: ...


class StopRequests(Protocol):
    """How a launcher's services ask for a checkpoint, or for the end of the run."""

    def save(self, why: str, within: float, /) -> object: ...

    def stop(self, why: str, code: int, /) -> object: ...


Service = Callable[[], Coroutine[Any, Any, None]]


class Launcher(abc.ABC):
    """Starts job steps, and adopts those that an earlier controller started. Use it only on the event loop.

    Attributes:
        can_probe_hosts: Whether a network probe can determine if a node is up.
        allocation: The Slurm job, or None for launchers that do not use Slurm.
        note: Called with a message for the user when a job step is slow to start.
    """

    can_probe_hosts = False
    allocation: JobAllocation | None = None

    def __init__(self) -> None:
        self.note: Callable[[str], None] = print

    @abc.abstractmethod
    def launch(self, request: Launchable) -> StepHandle:
        """Starts a job step. Raises LaunchError if its first process cannot be created."""

    def hold_reason(self) -> str | None:
        """Returns why the cluster should not be asked for another job step now, or None."""
        return None

    @abc.abstractmethod
    def adopt(self, request: Launchable, pid: int) -> StepHandle:
        """Returns a handle for an existing job step. Its first process, `pid`, may be dead or on another node."""

    @abc.abstractmethod
    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]] | None:
        """Returns the argv and environment that run `command` on an idle node, or None if that is unsupported."""

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        """Groups `hosts` into the requests for `start_keepers`. Returns none if the agents start the keepers."""
        return []

    def start_keepers(self, request: KeeperStepRequest) -> StepHandle:
        """Starts the keepers of one group from `keeper_steps`. Raises LaunchError."""
        raise NotImplementedError

    def start_deputy(self, request: StandbyRequest) -> StepHandle:
        """Starts an agent that needs no GPU, beside the replicas. Only Slurm has one. Raises LaunchError."""
        raise NotImplementedError

    def adopt_keepers(self, request: KeeperStepRequest, pid: int) -> StepHandle:
        """Returns a handle for the keepers that an earlier controller started with `start_keepers`."""
        raise NotImplementedError

    def watch(self, paths: RunPaths, supervisor: SupervisorView, stopper: StopRequests, epoch: int) -> list[Service]:
        """Returns the services that report the cluster's own actions to the controller of the lease `epoch`."""
        return []

    def is_usable(self, standby: StandbyRequest) -> bool:
        """Returns False if the cluster has made a connected standby agent unfit for a replica."""
        return True
