"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from slurm_ft.errors import RunFolderError, SpecError
from slurm_ft.paths import RunPaths, read_json, write_json
from slurm_ft.processes import open_log, signal_name
from slurm_ft.slurm.hostlist import compress
from slurm_ft.syscalls import ProcessHandle

AGAIN_AFTER = 1.0
GONE_WITHIN = 1.0
MARK = "ERROR: "
SHOWN = 300


def check_argv(command: str) -> list[str]:
    return ["/bin/sh", "-c", command]


def check_environment(surroundings: Mapping[str, str]) -> dict[str, str]:
    """The check's environment: its `slurm-ft` is found although no module was loaded here."""
    path = f"{surroundings.get('PATH', os.defpath)}:{Path(sys.executable).parent}"
    return {**surroundings, "PATH": path}


async def check_host(
    argv: Sequence[str], environ: Mapping[str, str], seconds: float, again: bool = False, patience: float = 0.0
) -> str:
    """What is wrong, in one line, or '' when the check passes within `seconds`. With `again` it is asked until then, as
    long as there is time for another try like the last one: the memory of a program that was killed is freed a moment
    later. What it said last counts, and that it hung only when it has said nothing yet. One that has not answered by
    then has `patience` more seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    said = f"the check did not answer within {seconds + patience:g} s"
    while True:
        began = loop.time()
        found = await _once(argv, environ, deadline + patience - began)
        took = loop.time() - began
        said = said if found is None else found
        if not said or not again or loop.time() + AGAIN_AFTER + took >= deadline:
            return said
        await asyncio.sleep(AGAIN_AFTER)


async def _once(argv: Sequence[str], environ: Mapping[str, str], left: float) -> str | None:
    """What one try says is wrong, or ''; None when it does not answer in the time that is left."""
    try:
        process = await asyncio.create_subprocess_exec(
            *argv,
            env=dict(environ),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
    except OSError as error:
        return f"the check cannot be started: {error.strerror}"
    try:
        out, _ = await asyncio.wait_for(process.communicate(), left)
    except TimeoutError:
        return None
    finally:
        # Also what the check has left behind, and also when we are cancelled.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # what hangs in a dead file system is left to the kernel
            await asyncio.wait_for(process.communicate(), GONE_WITHIN)
    return check_words(out.decode("utf-8", errors="replace"), process.returncode or 0)


def check_words(text: str, code: int) -> str:
    """The reason in a check's output, '' for code 0. Pure."""
    if code == 0:
        return ""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    marked = [line.removeprefix(MARK) for line in lines if line.startswith(MARK)]
    if marked:
        more = f" (and {len(marked) - 1} more)" if len(marked) > 1 else ""
        return marked[0][:SHOWN] + more
    return lines[-1][:SHOWN] if lines else f"the check exited with code {code}"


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
    def ordered(self) -> str:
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
    called: str = ""

    @property
    def name(self) -> str:
        return self.called or f"sft-r{self.replica}-s{self.step}"

    @property
    def log(self) -> Path:
        return self.paths.step_log(self.replica, self.step)

    def agent_argv(self) -> list[str]:
        step = (f"--replica={self.replica}", f"--step={self.step}", f"--hosts={compress(self.hosts)}")
        return [sys.executable, "-m", "slurm_ft.agent.main", f"--run-dir={self.paths.root}", *step]


@dataclass(frozen=True)
class StandbyRequest:
    """What to start on a spare: an agent in readiness (agent/main.py). `number` is another one for each."""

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

    async def kill(self, out_of_reach: bool = False) -> None:
        """`out_of_reach`: nothing answers on its hosts, so its end is not to be awaited."""
        ...

    def left(self) -> None:
        """Its agents have said that they leave: where nothing else tells of its end, this does."""
        ...

    def let_go(self) -> None:
        """Somebody else looks after the step: end the process that stands for it here, and not the step."""
        ...


class Launcher(Protocol):
    """Starts steps, and finds those that an earlier controller has started. Slurm alone has an allocation.

    `asks_hosts`: a host's kernel may be asked whether the host is there. `note` is told what the run's owner should
    know of a step that does not start.
    """

    asks_hosts: bool
    note: Callable[[str], None]

    @property
    def allocation(self) -> Allocation | None: ...

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        """The hosts of each step of keepers that the controller has to start for these."""
        ...

    def launch(self, request: Request) -> StepHandle:
        """Start a step. Raises LaunchError when not even its first process can be started."""
        ...

    def look(self, host: str, command: str) -> tuple[list[str], dict[str, str]] | None:
        """The command line that runs a health check on a host without a step, and its environment; None where such a
        host cannot be looked at."""
        ...

    def adopt(self, request: Request, pid: int) -> StepHandle:
        """Take over a step whose first process is, or was, `pid`, maybe on another host."""
        ...


def start(argv: Sequence[str], environ: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Start a process in a session of its own, so that it outlives us. Raises OSError."""
    with open_log(log) as out:
        return subprocess.Popen(
            argv, env=environ, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )


class WatchedProcess:
    """A process, our child or not, whose end can be awaited, by any number of waiters."""

    def __init__(self, pid: int, child: subprocess.Popen[bytes] | None = None) -> None:
        self.pid = pid
        self._child = child
        self._over = asyncio.Event()
        try:
            self._handle = ProcessHandle(pid)
        except OSError:  # it has ended already
            self._over.set()
        else:
            asyncio.get_running_loop().add_reader(self._handle, self._ended)

    def _ended(self) -> None:
        asyncio.get_running_loop().remove_reader(self._handle)
        self._handle.close()
        self._over.set()

    @property
    def over(self) -> bool:
        return self._over.is_set()

    async def wait(self) -> int | None:
        """The exit code (-n for signal n), or None when the process was not our child."""
        await self._over.wait()
        return self._child.wait() if self._child is not None else None

    def signal(self, number: int) -> None:
        if not self.over:
            self._handle.send_signal(number)


def exit_words(code: int | None) -> str:
    if code is None:
        return "ended"
    if code < 0:
        return f"was killed by {signal_name(-code)}"
    return f"exited with code {code}"


# --- which hosts carry which replica -------------------------------------------------------------------------------


class Layout(NamedTuple):
    """The hosts of each replica, and the spares."""

    replicas: tuple[tuple[str, ...], ...]
    spares: tuple[str, ...]


def assign(
    hosts: Sequence[str],
    replicas: int,
    hosts_per_replica: int,
    spares: int = 0,
    ranks_per_host: int = 1,
) -> Layout:
    """Lay replicas over hosts in the given order: Slurm lists neighbours of the network next to each other.

    Every host beyond the replicas is a spare, and `spares` is the least number of them. Raises SpecError that lists all
    that is wrong.
    """
    counts = [
        ("replicas", replicas, 1),
        ("hosts per replica", hosts_per_replica, 1),
        ("spares", spares, 0),
        ("ranks per host", ranks_per_host, 1),
    ]
    problems = [(f"{value} {what}", f"give {least} or more") for what, value, least in counts if value < least]
    names = Counter(hosts)
    if len(names) < len(hosts):
        twice = compress([host for host, count in names.items() if count > 1])
        problems.append(
            (f"{len(hosts)} hosts but only {len(names)} names: {twice} more than once", "name each host once")
        )
    if not problems:
        problems = _fit_problems(len(hosts), replicas, hosts_per_replica, spares)
    if problems:
        raise SpecError(problems)
    used = replicas * hosts_per_replica
    cut = [tuple(hosts[start : start + hosts_per_replica]) for start in range(0, used, hosts_per_replica)]
    return Layout(tuple(cut), tuple(hosts[used:]))


def _fit_problems(hosts: int, replicas: int, hosts_per_replica: int, spares: int) -> list[tuple[str, str]]:
    needed = replicas * hosts_per_replica + spares
    if needed <= hosts:
        return []
    what = f"{_counted(replicas, 'replica')} of {_counted(hosts_per_replica, 'host')}"
    if spares:
        what += f" and {_counted(spares, 'spare')}"
    verb = "needs" if replicas == 1 and not spares else "need"
    have = f"there {'is' if hosts == 1 else 'are'} {hosts}"
    hint = f"ask Slurm for {_counted(needed, 'node')}"
    fitting = max(0, hosts - spares) // hosts_per_replica
    if fitting:
        hint += f", or run {_counted(fitting, 'replica')}"
    return [(f"{what} {verb} {_counted(needed, 'host')}, and {have}", hint)]


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
