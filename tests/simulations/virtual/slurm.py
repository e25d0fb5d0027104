"""A model of Slurm, as seen through its commands."""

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
QUEUED = ("PENDING", "REQUEUED", "PREEMPTED", "NODE_FAIL")
"""The states after which a task of a job array starts again."""
DEPENDENT_JOB = 99


@dataclass(eq=False)
class Step:
    id: str
    name: str
    tasks: list[Process] = field(default_factory=list)
    survives_nodes: bool = False


@dataclass(eq=False)
class Job:
    """One start of a job. After a requeue, another has the same `id`.

    Attributes:
        allocated: Its nodes at the start. `hosts` lacks those that Slurm has removed.
        started: The kernel's time.
        survives_nodes: Whether it has `--no-kill`.
        may_requeue: Whether it says so when asked. The requeued job stays in the queue, unless a story starts it.
        signals_all: Whether its end sends SIGTERM to all processes, and not only to the script and the tasks.
        grace_ends: A Unix time, once it is preempted.
        task: Its ID in a job array, such as `7_1`.
        restarts: How often it was requeued before.
        was_dequeued: Whether it was cancelled while it waited for its next start.
    """

    id: str
    allocated: tuple[str, ...]
    started: float
    time_limit: int | None = None
    survives_nodes: bool = True
    may_requeue: bool = False
    signals_all: bool = True
    state: str = "RUNNING"
    grace_ends: float | None = None
    script: Process | None = None
    steps: list[Step] = field(default_factory=list)
    task: str = ""
    restarts: int = 0
    ended_at: float | None = None
    was_dequeued: bool = False

    def __post_init__(self) -> None:
        self.hosts = list(self.allocated)

    def __repr__(self) -> str:
        return f"job {self.task or self.id}"

    @property
    def is_queued(self) -> bool:
        return bool(self.task) and self.state in QUEUED and not self.was_dequeued


class Slurm:
    """`job` is that of the run's head. `srun_fault` may replace a start of srun: it returns an exit code, or None.

    After `submit_array`, `job` has only the array's ID, and another job waits for the array with `dependency`.
    """

    def __init__(self, network: Network, hosts: list[str], spawn: Callable[..., Process]) -> None:
        self._network = network
        self._kernel = network.kernel
        self._spawn = spawn
        self._ids = itertools.count(FIRST_JOB)
        self.jobs: dict[str, Job] = {}  # the latest start of each
        self.job = self.start_job(hosts)
        self.dependency = ""
        self.is_up = True
        self.query_delay = 0.0  # seconds until it says that a job is preempted
        self.detached: set[int] = set()  # srun clients whose watchdog was killed
        self.srun_fault: Callable[[Process], int | None] = lambda client: None
        self.on_job_end: Callable[[], None] = lambda: None  # of the head's job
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

    # Jobs

    @property
    def state(self) -> str:
        """A job array counts as running while one of its tasks runs or waits."""
        if not self.tasks:
            return self.job.state
        return "RUNNING" if self.running or any(job.is_queued for job in self.tasks) else "COMPLETED"

    @property
    def tasks(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.task]

    @property
    def running(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.state == "RUNNING"]

    def start_job(self, hosts: list[str], id: str = "", **options) -> Job:
        job = Job(id or str(next(self._ids)), tuple(hosts), self._kernel.now, **options)
        self.jobs[job.id] = job
        if job.time_limit is not None:
            self._kernel.after(job.time_limit, partial(self.end_job, job, "TIMEOUT"))
        return job

    def submit_array(self, size: int) -> None:
        """Queues the tasks. As in Slurm, the last has the ID of the array."""
        array = self.job.id
        ids = [*(str(next(self._ids)) for _ in range(size - 1)), array]
        self.jobs = {id: Job(id, (), 0.0, state="PENDING", task=f"{array}_{index}") for index, id in enumerate(ids)}
        self.dependency = f"afterok:{array}_*(unfulfilled)"

    def _find(self, name: str) -> Job:
        return next((job for job in self.tasks if job.task == name), None) or self.jobs[name]

    def processes_of(self, job: Job) -> list[Process]:
        return [process for process in self._kernel.living() if process.job is job]

    def run_batch_script(self, job: Job, script: Process) -> None:
        def report() -> None:
            if script.host in self._network.dead:  # a reboot does not make up for that
                return
            state = "FAILED" if script.code else "COMPLETED"
            if job.task and job.grace_ends:  # PreemptMode applies also to a job that exits within its grace time
                state = "PREEMPTED"
            self._when(partial(self._answers, script.host), partial(self.end_job, job, state))

        job.script = script
        script.job = job
        script.on_exit.append(report)

    def end_job(self, job: Job, state: str) -> None:
        if job.state != "RUNNING":
            return
        job.state = state
        job.ended_at = self._kernel.now
        self._kernel.trace(f"{job} is {state}")
        if job is self.job:
            self.on_job_end()
        for process in self.processes_of(job):
            is_task = process is job.script or (process.step is not None and process in process.step.tasks)
            if job.signals_all or is_task:
                self._signal(process, signal.SIGCONT, signal.SIGTERM)
            self._kernel.after(KILL_WAIT, partial(self._signal, process, signal.SIGKILL))

    def preempt(self, grace_ends: float, job: Job | None = None) -> None:
        """Begins a grace time. As with proctrack/cgroup, only the tasks of the job steps get the signal."""
        job = job or self.job
        job.grace_ends = grace_ends
        for step in job.steps:
            self._signal_step(step, signal.SIGTERM)
        self._kernel.after(grace_ends - UNIX_TIME - self._kernel.now, partial(self.end_job, job, "PREEMPTED"))

    def _signal(self, process: Process, *numbers: int) -> None:
        def deliver() -> None:
            for number in numbers:
                process.signal(number)

        reachable = partial(self._network.is_up, process.host)
        self._kernel.after(self._kernel.latency(), partial(self._when, reachable, deliver))

    def notice_dead_node(self, host: str) -> None:
        def remove(job: Job) -> None:
            job.hosts.remove(host)
            for step in job.steps:
                if not step.survives_nodes and any(task.host == host for task in step.tasks):
                    self._signal_step(step, signal.SIGKILL)
            if not job.survives_nodes or not job.hosts:
                self.end_job(job, "NODE_FAIL")

        for job in (job for job in self.jobs.values() if host in job.hosts):
            self._kernel.after(SLURMD_TIMEOUT, partial(self._when, lambda: self.is_up, partial(remove, job)))

    # Job steps

    def _signal_step(self, step: Step, number: int) -> None:
        for task in step.tasks:
            self._signal(task, number)

    def _is_listed(self, job: Job, step: Step) -> bool:
        return any(task.host in job.hosts and (task.alive or not self._network.is_up(task.host)) for task in step.tasks)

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
        job = self.jobs[client.option("jobid")]
        error = self._create_step(client, job, hosts)
        if error:
            client.write(f"srun: error: {error}")
            return EXIT_LAUNCH
        survives_nodes = "--no-kill" in client.argv
        step = Step(f"{job.id}.{len(job.steps)}", client.option("job-name"), survives_nodes=survives_nodes)
        job.steps.append(step)
        if "--verbose" in client.argv:
            client.write(f"srun: launching StepId={step.id} on host {compress(hosts)}")
        command = next(index for index, word in enumerate(client.argv) if index and not word.startswith("--"))
        for host in hosts:
            environ = {**client.environ, "SLURMD_NODENAME": host, "SLURM_STEP_ID": step.id.partition(".")[2]}
            task = self._spawn(host, client.argv[command:], environ)
            task.job = job
            task.step = step
            task.on_exit.append(partial(self._clean_up, task))
            step.tasks.append(task)
        client.handlers[signal.SIGTERM] = partial(self._signal_step, step, signal.SIGKILL)
        client.on_exit.append(partial(self._watchdog, client, step))
        return self._wait_for_tasks(client, job, step)

    def _create_step(self, client: Process, job: Job, hosts: list[str]) -> str:
        if not self._connect(client):
            return f"Unable to confirm allocation for job {job.id}: {UNREACHABLE}"
        if job.state != "RUNNING":
            return f"Unable to create step for job {job.id}: Job/step already completing or completed"
        if not set(hosts) <= set(job.hosts):
            return f"Unable to create step for job {job.id}: Requested node configuration is not available"
        if down := [host for host in hosts if not self._network.is_up(host)]:
            sleep(10.0)
            return f"Task launch for StepId={job.id}.0 failed on node {down[0]}: No route to host"
        return ""

    def _watchdog(self, client: Process, step: Step) -> None:
        if client.code < 0 and client.pid not in self.detached and self._answers(client.host):
            self._signal_step(step, signal.SIGKILL)

    def _wait_for_tasks(self, client: Process, job: Job, step: Step) -> int:
        running = list(step.tasks)
        code = 0
        while running:
            sleep(0.5)
            for task in list(running):
                if task.host not in job.hosts and self._answers(client.host):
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
        job = self._find(client.option("jobs", client.job.id))
        if program == "scancel":
            self._scancel(arguments[-1], client.option("signal"))
        elif program == "sinfo":
            client.write("\n".join(f"{host}|allocated|none" for each in self.jobs.values() for host in each.hosts))
        elif arguments == ["show", "config"]:
            client.write(f"SlurmctldParameters     = {'rl_enable' if self.has_rate_limit else '(null)'}")
        elif arguments[0] == "requeue":
            self.end_job(self._find(arguments[1]), "REQUEUED")
        elif arguments[:2] == ["update", f"JobId={DEPENDENT_JOB}"]:
            self.dependency = arguments[2].removeprefix("Dependency=")
        elif arguments[-1].startswith("--format=%D|") or "--json" in arguments:  # excluded nodes, or the JSON plugin
            return 1
        elif "--steps" in arguments:
            for step in filter(partial(self._is_listed, job), job.steps):
                client.write(f"{step.id}|{compress([task.host for task in step.tasks])}|{step.name}{rows.SEPARATOR}")
        elif "--states=PENDING" in arguments:
            client.write(f"{DEPENDENT_JOB}|{self.dependency}")
        elif f"--Format={rows.QUEUE_FORMAT}" in arguments:
            for task in self.tasks:
                is_completing = task.state != "RUNNING" and bool(self.processes_of(task))
                state = "COMPLETING" if is_completing else self._shown_state(task)
                client.write(f"{task.id}|{task.task}|{state}|{_shown_restarts(task)}|N/A|None|")
        elif "--format=%L|%k" in arguments:
            client.write("UNLIMITED|(null)")
        elif f"--Format={rows.PREEMPTION_FORMAT}" in arguments:
            sleep(self.query_delay)
            client.write(f"{job.state}|1|{job.grace_ends:.0f}|" if job.grace_ends else f"{job.state}|N/A|NONE|")
        elif f"--Format={rows.JOB_FORMAT}" in arguments:
            client.write(self._describe(job))
        else:
            assert program == "scontrol", f"the model of Slurm does not know {client.argv}"
        return 0

    def _describe(self, job: Job) -> str:
        nodes = f"{len(job.hosts)}|{compress(job.hosts)}"
        times = "UNLIMITED|UNLIMITED"
        if job.time_limit is not None:
            left = max(0, math.floor(job.started + job.time_limit - self._kernel.now))
            times = "|".join(f"{seconds // 60}:{seconds % 60:02d}" for seconds in (job.time_limit, left))
        requeues = f"{_shown_restarts(job)}|{job.may_requeue:d}"
        return f"{job.id}|{job.task or job.id}|{self._shown_state(job)}|None|{nodes}|{times}|{requeues}|0:0|"

    def _shown_state(self, job: Job) -> str:
        if job.was_dequeued:
            return "CANCELLED"
        if job.is_queued:
            return "COMPLETING" if self.processes_of(job) else "PENDING"
        return "COMPLETING" if job.state == "REQUEUED" else job.state

    def cancel(self, job: Job) -> None:
        if job.is_queued:
            self._kernel.trace(f"{job} leaves the queue")
            job.was_dequeued = True
        self.end_job(job, "CANCELLED")

    def _scancel(self, target: str, signal_name: str | None) -> None:
        job = self._find(target.partition(".")[0])
        is_whole_array = target == self.job.id and bool(self.tasks)
        if target in (job.id, job.task):
            for each in self.tasks if is_whole_array else [job]:
                self.cancel(each)
        for step in job.steps:
            if step.id == target:
                self._signal_step(step, signal.Signals[f"SIG{signal_name}"])


def _shown_restarts(job: Job) -> int:
    """Slurm counts a requeue at once."""
    return job.restarts + (job.is_queued and job.state != "PENDING")
