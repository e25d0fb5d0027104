"""A model of Slurm with one job at a time, with `--no-kill`, as seen through its commands."""

from __future__ import annotations

import itertools
import math
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.slurm import rows
from slurm_ft.slurm.hostlist import compress, expand
from tests.simulations.virtual.kernel import UNIX_TIME, Process, sleep
from tests.simulations.virtual.network import Network

FIRST_JOB = 7
GIVES_UP_AFTER = 9.0, 20.0
"""The range of seconds for which a command tries to reach slurmctld."""
SLURMD_TIMEOUT = 60.0
"""Seconds after which Slurm removes a dead node from the job."""
KILL_WAIT = 30.0
UNREACHABLE = "Unable to contact slurm controller (connect failure)"
REQUESTS = {"scancel": 5}
"""The RPCs of a command, unless they are two."""


@dataclass(eq=False)
class Step:
    id: str
    name: str
    tasks: list[Process] = field(default_factory=list)
    survives_nodes: bool = False


class Slurm:
    """`state` is the job's state. `srun_fault` may replace a start of srun: it returns an exit code, or None."""

    def __init__(self, network: Network, hosts: list[str], spawn: Callable[..., Process]) -> None:
        self._network = network
        self._kernel = network.kernel
        self._spawn = spawn
        self._jobs = itertools.count(FIRST_JOB)
        self.start_job(hosts)
        self.is_up = True
        self.may_requeue = False  # the requeued job stays in the queue
        self.query_delay = 0.0  # seconds until it says so
        self.detached: set[int] = set()  # srun clients whose watchdog was killed
        self.srun_fault: Callable[[Process], int | None] = lambda client: None
        self.on_job_end: Callable[[], None] = lambda: None
        self.has_rate_limit = False  # Slurm's default: 30 requests, and two more each second
        self.tokens = 30.0
        self.throttled = 0  # the number of requests that were refused
        self._refilled_at = 0

    def _answers(self, host: str) -> bool:
        return self.is_up and self._network.is_up(host)

    def _when(self, condition: Callable[[], bool], action: Callable[[], object]) -> None:
        """Slurm's daemons repeat a message until it arrives."""
        if condition():
            action()
        else:
            self._kernel.after(1.0, partial(self._when, condition, action))

    def _connect(self, client: Process) -> bool:
        deadline = self._kernel.now + self._kernel.rng.uniform(*GIVES_UP_AFTER)
        sleep(self._kernel.rng.uniform(0.01, 0.1))
        while not self._answers(client.host):
            if self._kernel.now > deadline:
                return False
            sleep(1.0)
        for _ in range(REQUESTS.get(client.role, 2) if self.has_rate_limit else 0):
            self._wait_for_token(client)
        return True

    def _wait_for_token(self, client: Process) -> None:
        for refusals in itertools.count(1):
            second = math.floor(self._kernel.now)
            self.tokens = min(30.0, self.tokens + 2 * (second - self._refilled_at))
            self._refilled_at = second
            if self.tokens >= 1:
                self.tokens -= 1
                return
            self.throttled += 1
            if "--verbose" in client.argv:
                client.write(f"{client.role}: RPC rate limited {refusals} time(s). Sleeping then trying again.")
            sleep(refusals)

    # The job

    def start_job(self, hosts: list[str]) -> None:
        self.job = str(next(self._jobs))
        self.hosts = list(hosts)
        self.state = "RUNNING"
        self.grace_ends: float | None = None  # a Unix time, once the job is preempted
        self.steps: list[Step] = []

    def run_batch_script(self, script: Process) -> None:
        job = self.job

        def report() -> None:
            state = "FAILED" if script.code else "COMPLETED"
            self._when(partial(self._answers, script.host), partial(self._end_if_current, job, state))

        script.on_exit.append(report)

    def _end_job(self, state: str) -> None:
        if self.state != "RUNNING":
            return
        self.state = state
        self._kernel.trace(f"the job is {state}")
        self.on_job_end()
        for process in self._kernel.living():
            self._signal(process, signal.SIGCONT, signal.SIGTERM)
            self._kernel.after(KILL_WAIT, partial(self._signal, process, signal.SIGKILL))

    def preempt(self, grace_ends: float) -> None:
        """Begins a grace time. As with proctrack/cgroup, only the tasks of the job steps get the signal."""
        self.grace_ends = grace_ends
        for step in self.steps:
            self._signal_step(step, signal.SIGTERM)
        self._kernel.after(
            grace_ends - UNIX_TIME - self._kernel.now, partial(self._end_if_current, self.job, "PREEMPTED")
        )

    def _end_if_current(self, job: str, state: str) -> None:
        if job == self.job:
            self._end_job(state)

    def _signal(self, process: Process, *numbers: int) -> None:
        def deliver() -> None:
            for number in numbers:
                process.signal(number)

        reachable = partial(self._network.is_up, process.host)
        self._kernel.after(self._kernel.latency(), partial(self._when, reachable, deliver))

    def notice_dead_node(self, host: str) -> None:
        job = self.job

        def remove() -> None:
            if job != self.job:
                return
            self.hosts.remove(host)
            for step in self.steps:
                if not step.survives_nodes and any(task.host == host for task in step.tasks):
                    self._signal_step(step, signal.SIGKILL)

        self._kernel.after(SLURMD_TIMEOUT, partial(self._when, lambda: self.is_up, remove))

    # Job steps

    def _signal_step(self, step: Step, number: int) -> None:
        for task in step.tasks:
            self._signal(task, number)

    def _is_listed(self, step: Step) -> bool:
        return any(
            task.host in self.hosts and (task.alive or not self._network.is_up(task.host)) for task in step.tasks
        )

    def _clean_up(self, task: Process) -> None:
        """slurmstepd kills what a task leaves behind, including srun clients together with their watchdogs."""
        left = [process for process in self._kernel.living(host=task.host) if process.step is task.step]
        self.detached.update(process.pid for process in left)
        for process in left:
            process.signal(signal.SIGKILL)

    def srun(self, client: Process) -> int:
        if (code := self.srun_fault(client)) is not None:
            return code
        hosts = expand(client.option("nodelist"))
        error = self._create_step(client, hosts)
        if error:
            client.write(f"srun: error: {error}")
            return EXIT_LAUNCH
        survives_nodes = "--no-kill" in client.argv
        step = Step(f"{self.job}.{len(self.steps)}", client.option("job-name"), survives_nodes=survives_nodes)
        self.steps.append(step)
        if "--verbose" in client.argv:
            client.write(f"srun: launching StepId={step.id} on host {compress(hosts)}")
        command = next(index for index, word in enumerate(client.argv) if index and not word.startswith("--"))
        for host in hosts:
            environ = {**client.environ, "SLURMD_NODENAME": host, "SLURM_STEP_ID": step.id.partition(".")[2]}
            task = self._spawn(host, client.argv[command:], environ)
            task.step = step
            task.on_exit.append(partial(self._clean_up, task))
            step.tasks.append(task)
        client.handlers[signal.SIGTERM] = partial(self._signal_step, step, signal.SIGKILL)
        client.on_exit.append(partial(self._watchdog, client, step))
        return self._wait_for_tasks(client, step)

    def _create_step(self, client: Process, hosts: list[str]) -> str:
        if not self._connect(client):
            return f"Unable to confirm allocation for job {self.job}: {UNREACHABLE}"
        if self.state != "RUNNING":
            return f"Unable to create step for job {self.job}: Job/step already completing or completed"
        if not set(hosts) <= set(self.hosts):
            return f"Unable to create step for job {self.job}: Requested node configuration is not available"
        if down := [host for host in hosts if not self._network.is_up(host)]:
            sleep(10.0)
            return f"Task launch for StepId={self.job}.0 failed on node {down[0]}: No route to host"
        return ""

    def _watchdog(self, client: Process, step: Step) -> None:
        if client.code < 0 and client.pid not in self.detached and self._answers(client.host):
            self._signal_step(step, signal.SIGKILL)

    def _wait_for_tasks(self, client: Process, step: Step) -> int:
        running = list(step.tasks)
        code = 0
        while running:
            sleep(0.5)
            for task in list(running):
                if task.host not in self.hosts and self._answers(client.host):
                    client.write(f"srun: error: Node failure on {task.host}")
                elif task.alive or not self._network.connects(task.host, client.host):
                    continue
                elif task.code:
                    how = "Killed" if task.code < 0 else f"Exited with exit code {task.code}"
                    client.write(f"srun: error: {task.host}: task {step.tasks.index(task)}: {how}")
                    code = max(code, 128 - task.code if task.code < 0 else task.code)
                running.remove(task)
        return code

    # Other commands

    def command(self, client: Process) -> int:
        program, *arguments = client.argv
        if not self._connect(client):
            client.write(f"{program}: error: {UNREACHABLE}")
            return 1
        if program == "scancel":
            self._scancel(arguments[-1], client.option("signal"))
        elif program == "sinfo":
            client.write("\n".join(f"{host}|allocated|none" for host in self.hosts))
        elif arguments == ["show", "config"]:
            client.write(f"SlurmctldParameters     = {'rl_enable' if self.has_rate_limit else '(null)'}")
        elif arguments[0] == "requeue":
            self._end_job("REQUEUED")
        elif arguments[-1].startswith("--format=%D|") or "--json" in arguments:  # excluded nodes, or the JSON plugin
            return 1
        elif "--steps" in arguments:
            for step in filter(self._is_listed, self.steps):
                client.write(f"{step.id}|{compress([task.host for task in step.tasks])}|{step.name}{rows.SEPARATOR}")
        elif "--states=PENDING" in arguments:
            pass  # no job depends on this one
        elif "--format=%L|%k" in arguments:
            client.write("UNLIMITED|(null)")
        elif f"--Format={rows.PREEMPTION_FORMAT}" in arguments:
            sleep(self.query_delay)
            client.write(f"{self.state}|1|{self.grace_ends:.0f}|" if self.grace_ends else f"{self.state}|N/A|NONE|")
        elif f"--Format={rows.JOB_FORMAT}" in arguments:
            nodes = f"{len(self.hosts)}|{compress(self.hosts)}"
            state = "COMPLETING" if self.state == "REQUEUED" else self.state
            client.write(f"{self.job}|{self.job}|{state}|None|{nodes}|UNLIMITED|UNLIMITED|0|{self.may_requeue:d}|0:0|")
        else:
            assert program == "scontrol", f"the model of Slurm does not know {client.argv}"
        return 0

    def _scancel(self, target: str, signal_name: str | None) -> None:
        if target == self.job:
            self._end_job("CANCELLED")
        for step in self.steps:
            if step.id == target:
                self._signal_step(step, signal.Signals[f"SIG{signal_name}"])
