"""Steps by `srun` inside an allocation: the replicas' and, one on each host beside them, the keepers'.

No SLURM_* variable of the batch step that srun would take for an option is handed on. `SLURM_EXIT_ERROR` tells srun's
own failure from the program's.

The srun client runs in a session of its own, so it outlives the controller. When it is gone (killed, or its host died,
or another head has started it) the step goes on without it: it is *detached*, and nothing is lost but what its agents
would print, and that nobody ends it when one of them fails. It has ended when its agents have said that they leave,
when we have ended it, or when Slurm no longer lists it, which all detached steps are asked about together.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from slurm_ft import config, env
from slurm_ft.core.transitions import AGENT_DIED, NODE_FAILURE
from slurm_ft.errors import EXIT_LAUNCH, LaunchError, SlurmFTError
from slurm_ft.io_thread import IOThread
from slurm_ft.launch.base import Allocation, Ended, Request
from slurm_ft.launch.health_check import check_argv, check_environment
from slurm_ft.launch.process import WatchedProcess, describe_exit, start_detached
from slurm_ft.slurm.client import SlurmClient, Unknown, Unreachable
from slurm_ft.slurm.commands import SLURM_CONF_VARS, SLURMCTLD_UNREACHABLE
from slurm_ft.slurm.hostlist import compress
from slurm_ft.staging.layout import start_argv

log = logging.getLogger("slurm_ft.controller")

CANCEL_TIMEOUT = 5.0
"""Seconds for which a cancelled step is awaited. Slurm lists a dead host's steps for longer: that list is
not to be believed, and a step that does not go is left to Slurm."""

FIRST_POLL_DELAYS = (0.0, 2.0, 5.0)
"""Seconds after which a step that has just lost its client is looked up: whoever killed the client may have
ended the step too. srun's own guard, its second process, does."""
LOG_READ_TIMEOUT = 2.0
SLURM_TIMEOUT = 20.0
"""For one question to Slurm about a step."""
POLL_INTERVAL = 60.0
"""Seconds between two questions to Slurm about all detached steps."""

JOB_ID_VARIABLES = {"SLURM_JOB_ID", "SLURM_JOBID", "SLURM_CLUSTERS", "SLURM_CLUSTER_NAME", "SLURM_HET_SIZE"}
INHERITED_VARIABLES = SLURM_CONF_VARS | JOB_ID_VARIABLES
"""The only variables of Slurm's that a step's srun sees: where Slurm is, and in which job. Of a heterogeneous job srun
takes the first component, if it knows by the last of these that it is one."""

JOB_INFO_VARIABLES = re.compile(r"SLURM_(ARRAY|SUBMIT)_\w+|SLURM_TMPDIR|SLURM_RESTART_COUNT")
"""What programs ask of their job, and srun takes for no option."""


COUPLED_TASKS = ("--exact", "--kill-on-bad-exit=1", "--wait=60", "--unbuffered")
"""Of a step that is over when one of its tasks is."""
INDEPENDENT_TASKS = ("--kill-on-bad-exit=0", "--wait=0")
"""Of a step whose tasks do not depend on each other."""
PROBE_OPTIONS = ("--time=1", *INDEPENDENT_TASKS)
"""Of a look at hosts: Slurm ends it after a minute, in case that whoever waits for it is gone."""


def srun_argv(
    allocation: Allocation, name: str, hosts: Sequence[str], argv: Sequence[str], *options: str, cpus: int = 1
) -> list[str]:
    """The complete srun command line of any step: one task on each of `hosts`. Pure.

    What Slurm would otherwise take from the environment or from slurm.conf is written out: CPUs per task are not
    inherited in 22.05, and much else is a site's choice. Steps share the CPUs and the memory of their hosts.
    """
    return [
        "srun",
        f"--jobid={allocation.job_id}",
        f"--job-name={name}",
        f"--nodelist={compress(hosts)}",
        f"--nodes={len(hosts)}",
        f"--ntasks={len(hosts)}",
        "--ntasks-per-node=1",
        f"--cpus-per-task={cpus}",
        "--mem=0",
        "--overlap",
        "--cpu-bind=none",
        "--mpi=none",
        "--input=none",
        "--export=ALL",
        *options,
        *allocation.options,
        *argv,
    ]


def step_argv(request: Request, allocation: Allocation, copy: str = "") -> list[str]:
    """The srun command line of an agent's step. `copy` as in Session."""
    options, argv = (*allocation.gpus, *COUPLED_TASKS), start_argv(copy, request.agent_argv())
    if len(request.hosts) > 1:  # if the head's node dies, the other agents must survive to elect a new head
        options += ("--no-kill",)
    return srun_argv(allocation, request.name, request.hosts, argv, *options, cpus=allocation.cpus_per_host)


def sbcast_argv(allocation: Allocation, source: str, target: str) -> list[str]:
    """The command line that sends a file to the disk of each host. Hosts of a devcluster share theirs, so it must write
    over what is there. Pure."""
    return ["sbcast", f"--jobid={allocation.job_id}", "--force", "--compress", source, target]


def head_argv(host: str, epoch: int, allocation: Allocation, argv: Sequence[str]) -> list[str]:
    """The srun command line that starts a head in a step of its own. Pure.

    It may use all of the host's CPUs, as the agent beside it may, and none of its GPUs.
    """
    options = ("--gres=none", *COUPLED_TASKS)
    return srun_argv(allocation, f"sft-head-{epoch}", [host], argv, *options, cpus=allocation.cpus_per_host)


def detach_srun(pid: int) -> None:
    """End an srun client and leave its step alone.

    srun's second process, a child of the first, ends the step when it sees the first one die: it goes first.
    """
    with contextlib.suppress(OSError, ValueError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def step_environment(surroundings: Mapping[str, str], run: str) -> dict[str, str]:
    inherited = {
        name: value
        for name, value in surroundings.items()
        if name in INHERITED_VARIABLES
        or JOB_INFO_VARIABLES.fullmatch(name)
        or name.startswith("SLURM_FT_")
        or not name.startswith(("SLURM_", "SRUN_", "SBATCH_"))
    }
    if "SLURM_JOB_NAME" in surroundings:
        inherited.setdefault(env.JOB_NAME, surroundings["SLURM_JOB_NAME"])
    return {**inherited, env.RUN: run, "SLURM_EXIT_ERROR": str(EXIT_LAUNCH)}


class SrunLauncher:
    can_probe_hosts = True

    def __init__(self, allocation: Allocation, copy: str = "") -> None:
        self.allocation, self._copy = allocation, copy
        self._listing = StepListing(allocation.slurm_id)
        self.note: Callable[[str], None] = print

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        return [list(hosts)]

    def launch(self, request: Request) -> SrunStep:
        environ = step_environment(os.environ, str(request.paths.root))
        try:
            process = start_detached(step_argv(request, self.allocation, self._copy), environ, request.log)
        except OSError as error:
            raise LaunchError(f"srun cannot be started: {error.strerror}", "is Slurm's client on the PATH?") from None
        return SrunStep(request, self._listing, WatchedProcess(process.pid, process))

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        name = f"sft-check-{host}"
        argv = srun_argv(self.allocation, name, [host], check_argv(command), *self.allocation.gpus, *PROBE_OPTIONS)
        return argv, check_environment(step_environment(os.environ, os.environ.get(env.RUN, "")))

    def adopt(self, request: Request, pid: int) -> SrunStep:
        return SrunStep(request, self._listing, watch_if_same(pid, f"--job-name={request.name}"))


def watch_if_same(pid: int, word: str) -> WatchedProcess:
    """A process that is known by a number from the log, if that is still the one with this word in its command line."""
    try:
        same = word.encode() in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        same = False
    return WatchedProcess(pid if same else 0)


class StepListing:
    """The steps of a job as Slurm lists them, asked for all at once and not more often than need be.

    Slurm goes on listing a dead host's steps: that a step is listed says little, that it is not says that it
    has ended.
    """

    def __init__(self, job_id: str, slurm: SlurmClient | None = None) -> None:
        self._job_id = job_id
        self._slurm = slurm or SlurmClient(timeout=SLURM_TIMEOUT)
        self._at = float("-inf")
        self._ids: dict[str, list[str]] | None = None
        self._asking = asyncio.Lock()

    async def ids(self, name: str, max_age: float) -> list[str] | None:
        """The ids of the steps of this name, as they were at most `max_age` seconds ago; None when Slurm does
        not answer, which is no answer."""
        async with self._asking:
            if time.monotonic() - self._at > max_age:
                self._ids, self._at = await asyncio.to_thread(self._by_name), time.monotonic()
        return None if self._ids is None else self._ids.get(name, [])

    def _by_name(self) -> dict[str, list[str]] | None:
        steps = self._slurm.steps(self._job_id)
        if isinstance(steps, Unreachable):
            return None
        found: dict[str, list[str]] = {}
        for step in () if isinstance(steps, Unknown) else steps:
            found.setdefault(step.name, []).append(step.step_id)
        return found

    async def signal(self, step_id: str, number: signal.Signals) -> None:
        """Send a signal to a step. It only helps: nothing depends on it."""
        job, _, step = step_id.rpartition(".")
        with contextlib.suppress(SlurmFTError, ValueError):
            await asyncio.to_thread(self._slurm.signal_step, job, int(step), number)


class SrunStep:
    """A step, and the srun client that stands for it as long as there is one."""

    def __init__(self, request: Request, listing: StepListing, client: WatchedProcess) -> None:
        self.pid = client.pid
        self.request = request
        self._listing = listing
        self._client = client
        self._left = self._killed = False
        self._told = asyncio.Event()  # one of the two
        self._order: asyncio.Task[None] | None = None

    async def wait(self) -> Ended:
        code = await self._client.wait()
        if code is not None and code >= 0:
            errors: list[str] = []
            # The log is in the run folder, whose file system may be away.
            with contextlib.suppress(TimeoutError), contextlib.closing(IOThread("words")) as aside:
                errors = await asyncio.wait_for(aside.do(self._errors), LOG_READ_TIMEOUT)
            unanswered = code == EXIT_LAUNCH and any(map(SLURMCTLD_UNREACHABLE.search, errors))
            return Ended(code, ": ".join([f"srun {describe_exit(code)}", *root_cause(errors)]), unanswered)
        log.info("%s goes on without its srun client, which %s", self.request.name, describe_exit(code))
        looks = iter(FIRST_POLL_DELAYS)
        while not self._told.is_set():
            pause = next(looks, POLL_INTERVAL)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._told.wait(), pause)
            if await self._listing.ids(self.request.name, max(0.5, pause - 1.0)) == []:
                return Ended(None, f"Slurm no longer has the step, whose srun {describe_exit(code)}")
        if self._killed:
            await self._make_sure_it_is_gone()
        return Ended(None, "its agents have left" if self._left else "the step was ended")

    async def terminate(self) -> None:
        await self._cancel(signal.SIGTERM)

    async def kill(self, unreachable: bool = False) -> None:
        self._killed = not unreachable
        self._told.set()
        self._order_kill()
        self._client.signal(signal.SIGKILL)

    def _order_kill(self) -> None:
        """Have Slurm kill the step, one order at a time. It is not waited for: to a host that does not answer it
        takes scancel many seconds."""
        if self._order is None or self._order.done():
            self._order = asyncio.ensure_future(self._cancel(signal.SIGKILL))

    def mark_agents_exited(self) -> None:
        self._left = True
        self._told.set()

    def detach(self) -> None:
        if not self._client.over:
            detach_srun(self.pid)

    async def _make_sure_it_is_gone(self) -> None:
        """Cancel it until Slurm has forgotten it, for GONE_WITHIN; the time in which Slurm does not answer does
        not count, since a new step must wait for Slurm too."""
        left = CANCEL_TIMEOUT
        while left > 0:
            began = time.monotonic()
            ids = await self._listing.ids(self.request.name, 0.2)
            if ids == []:
                return
            self._order_kill()
            await asyncio.sleep(0.5)
            left -= 0.0 if ids is None else time.monotonic() - began

    async def _cancel(self, number: signal.Signals) -> None:
        for step_id in await self._listing.ids(self.request.name, 0.2) or ():
            await self._listing.signal(step_id, number)

    def _errors(self) -> list[str]:
        """srun's own error lines, since its exit code alone does not say what was wrong."""
        try:
            lines = self.request.log.read_text(encoding="utf-8", errors="replace").splitlines()
        except OSError:
            return []
        return [line for line in lines if line.startswith(("srun: error", "slurmstepd: error", "srun: fatal"))]


def root_cause(errors: Sequence[str]) -> list[str]:
    """The one of srun's error lines that says why the step has ended, if there is one. That is a host that Slurm has
    given up, or the first agent that died: the others were ended after it."""
    for pattern in (NODE_FAILURE, AGENT_DIED):
        if found := [line for line in errors if pattern.search(line)]:
            return found[:1]
    return list(errors[-1:])


def allocation_from(surroundings: Mapping[str, str], options: Sequence[str] = ()) -> Allocation:
    """The allocation around us, from the batch step's environment.

    The smallest host decides the CPUs of a step: all hosts of a step must be able to give them.
    """
    cpus = surroundings.get("SLURM_JOB_CPUS_PER_NODE") or surroundings.get("SLURM_CPUS_ON_NODE") or "1"
    gpus = surroundings.get("SLURM_GPUS_ON_NODE", "")
    return Allocation(
        job_id=surroundings["SLURM_JOB_ID"],
        cpus_per_host=min(int(part.partition("(")[0]) for part in cpus.split(",")),  # of `72(x2),36`
        gpus_per_host=int(gpus) if gpus.isdigit() else 0,
        options=tuple(options),
        task=array_task(surroundings),
    )


def site_allocation(surroundings: Mapping[str, str]) -> Allocation:
    """The same, with the site's own options for every srun (the setting `srun_args`)."""
    return allocation_from(surroundings, config.settings(surroundings, Path.cwd()).get_list("srun_args"))


def array_task(surroundings: Mapping[str, str]) -> str:
    """`100_1` in a task of a job array, else ''."""
    array, task = surroundings.get("SLURM_ARRAY_JOB_ID"), surroundings.get("SLURM_ARRAY_TASK_ID")
    return f"{array}_{task}" if array and task else ""
