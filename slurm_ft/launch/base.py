"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from slurm_ft.errors import RunFolderError
from slurm_ft.files import read_json, write_json
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.hostlist import compress


@dataclass(frozen=True)
class Allocation:
    """What a step asks for on each host: all that the job has there. `options` are the site's own, and come last.
    `task` is how Slurm calls the job where it is a task of an array (`100_1`): its number may be that of the whole
    array, and an order to that would reach all tasks."""

    job_id: str
    cpus_per_host: int
    gpus_per_host: int = 0
    options: tuple[str, ...] = ()
    task: str = ""

    @property
    def gpus(self) -> tuple[str, ...]:
        """The option by which a step sees all GPUs that the job has on its hosts."""
        return (f"--gres=gpu:{self.gpus_per_host}",) if self.gpus_per_host else ()

    @property
    def slurm_id(self) -> str:
        """What orders and questions to Slurm call the job."""
        return self.task or self.job_id


@dataclass(frozen=True)
class Session:
    """`id` tells this session from others in the log; `hosts` are all hosts of the job. `copy` is the folder on each
    for a copy of the Python environment (slurm_ft/staging), or ''."""

    id: str
    job_id: str
    hosts: tuple[str, ...]
    cpus_per_host: int = 1
    gpus_per_host: int = 0
    task: str = ""
    copy: str = ""

    @property
    def allocation(self) -> Allocation:
        return Allocation(self.job_id, self.cpus_per_host, self.gpus_per_host, task=self.task)

    def write(self, paths: RunPaths) -> None:
        write_json(paths.session, dataclasses.asdict(self))

    @staticmethod
    def read(paths: RunPaths) -> Session:
        """Raises RunFolderError."""
        value = read_json(paths.session)
        try:
            return Session(**{**value, "hosts": tuple(value["hosts"])})
        except (KeyError, TypeError) as error:
            raise RunFolderError(f"`{paths.session}` cannot be read: {error}", "the file is damaged") from None


class Request(Protocol):
    """What a launcher must know of a step: one process is started on each of `hosts` by `agent_argv`. No other step of
    the job, and none of the folder `paths.root`, has its name."""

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
    """What to start: one agent on each of `hosts`, for step number `step` of a replica."""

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
        return [sys.executable, "-m", "slurm_ft.agent.main", f"--run-dir={self.paths.root}", *step]


@dataclass(frozen=True)
class StandbyRequest:
    """What to start on a spare: an agent in readiness (agent/standby.py). `number` is another one for each."""

    paths: RunPaths
    host: str
    number: str

    @property
    def hosts(self) -> tuple[str, ...]:
        return (self.host,)

    @property
    def name(self) -> str:
        return f"sft-spare-{self.number}"

    @property
    def log(self) -> Path:
        return self.paths.spare_log(self.number)

    def agent_argv(self) -> list[str]:
        whose = f"--run-dir={self.paths.root}", f"--hosts={self.host}", f"--standby={self.number}"
        return [sys.executable, "-m", "slurm_ft.agent.main", *whose]


@dataclass(frozen=True)
class Ended:
    """How a step ended: its exit code (-n for signal n, None when it was not our child) and in words.

    `unanswered` means that it was never started, because Slurm did not answer.
    """

    code: int | None
    what: str
    unanswered: bool = False


class StepHandle(Protocol):
    """A step that was started. `wait` returns when no process of it is left, or none that matters."""

    pid: int

    async def wait(self) -> Ended: ...

    async def terminate(self) -> None: ...

    async def kill(self, unreachable: bool = False) -> None:
        """`unreachable`: nothing answers on its hosts, so its end is not to be awaited."""
        ...

    def mark_agents_exited(self) -> None:
        """Its agents have said that they leave: where nothing else tells of its end, this does."""
        ...

    def detach(self) -> None:
        """Somebody else looks after the step: end the process that stands for it here, and not the step."""
        ...


class Launcher(Protocol):
    """Starts steps, and finds those that an earlier controller has started. Slurm alone has an allocation.

    `can_probe_hosts`: a host's kernel may be asked whether the host is there. `note` is told what the run's owner should
    know of a step that does not start.
    """

    can_probe_hosts: bool
    note: Callable[[str], None]

    @property
    def allocation(self) -> Allocation | None: ...

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        """The hosts of each step of keepers that the controller has to start for these."""
        ...

    def launch(self, request: Request) -> StepHandle:
        """Start a step. Raises LaunchError when not even its first process can be started."""
        ...

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]] | None:
        """The command line that runs a health check on a host without a step, and its environment; None where such a
        host cannot be looked at."""
        ...

    def adopt(self, request: Request, pid: int) -> StepHandle:
        """Take over a step whose first process is, or was, `pid`, maybe on another host."""
        ...
