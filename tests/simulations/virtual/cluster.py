"""One run on the virtual cluster, and the faults that a story can inject."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

from slurm_ft.control import commands as control
from slurm_ft.core import commits
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.relaunch import Origin
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.core.transitions import fold
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.head.session import open_run
from slurm_ft.run_folder.event_log import log_size, read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json
from slurm_ft.util.own_python import own_python
from tests.simulations.virtual import invariants, programs
from tests.simulations.virtual.edges import replacing, virtual_edges
from tests.simulations.virtual.kernel import UNIX_TIME, Kernel, Process, this_process
from tests.simulations.virtual.network import Network
from tests.simulations.virtual.slurm import Job, Slurm
from tests.simulations.virtual.sockets import Sockets

SEED_VARIABLE = "SLURM_FT_TEST_SEEDS"
HEAD = ("head", "controller", "lighthouse")
POLL_INTERVAL = 0.25
HEAL_SECONDS = 5.0
"""Seconds after a partition until Slurm's pending signals have arrived."""
HISTORY_LINES = 400


class Cluster:
    """A job whose first head is on node0. Time passes only in `wait`, `until` and the methods that call them.

    That job has no nodes for the last `vacant` replicas. A shared run has a job array instead, whose tasks wait for
    `join`. Its observations are of the latest session.
    """

    def __init__(self, seed: int, folder: Path, spec: RunSpec, vacant: int = 0) -> None:
        self.spec = spec
        self.paths = RunPaths(folder / "run")
        self.hosts = [f"node{number}" for number in range(spec.hosts - vacant * spec.replica.hosts)]
        self.kernel = Kernel(seed)
        self.rng = self.kernel.rng
        self.network = Network(self.kernel)
        self.sockets = Sockets(self.network)
        self.slurm = Slurm(self.network, self.hosts, self._spawn)
        self.slurm.on_job_end = partial(invariants.check_job_end, self)
        self.training = programs.Training()
        self._healed_at: dict[str, float] = {}
        self._log: list[Event] = []
        self._log_size = 0
        self._earlier_events = 0  # those of earlier jobs
        self._sessions: list[list[Event]] = [[]]
        self._shown_session = -1

    # Processes

    def submit(self) -> None:
        open_run(self.paths, self.spec)
        if self.spec.policy.is_shared:
            self.slurm.submit_array(self.spec.policy.jobs)
            return
        argv = ["head", f"--run-dir={self.paths.root}", f"--hosts={','.join(self.hosts)}"]
        environ = {"SLURM_JOB_ID": self.slurm.job.id, "HOME": str(self.paths.root.parent)}
        self.batch_script = self._spawn(self.hosts[0], argv, environ)
        self.slurm.run_batch_script(self.slurm.job, self.batch_script)

    def join(self, hosts: list[str], environ: Mapping[str, str] | None = None, **options) -> Job:
        """Starts a further job, whose script is `exec slurm-ft join RUN`. The options are those of `Job`."""
        job = self.slurm.start_job(hosts, **options)
        self.kernel.trace(f"{job} arrives on {','.join(hosts)} with {options}")
        environ = {
            "SLURM_JOB_ID": job.id,
            "SLURM_JOB_NODELIST": ",".join(hosts),
            "SLURMD_NODENAME": hosts[0],
            "HOME": str(self.paths.root.parent),
            **(environ or {}),
        }
        if job.task:
            environ["SLURM_ARRAY_JOB_ID"], environ["SLURM_ARRAY_TASK_ID"] = job.task.split("_")
        if job.restarts:
            environ["SLURM_RESTART_COUNT"] = str(job.restarts)
        self.slurm.run_batch_script(job, self._spawn(hosts[0], ["join", f"--run-dir={self.paths.root}"], environ))
        return job

    def resubmit(self) -> None:
        """Follows `ended`. The new job has all nodes again, and the observations are of that job alone."""
        self.kernel.trace("the run is submitted again")
        self._earlier_events += len(self._read_log())
        self._log_size = 0
        self.network.reboots.update(self.network.dead)
        self.network.dead.clear()
        self.slurm.job = self.slurm.start_job(self.hosts, may_requeue=self.slurm.job.may_requeue)
        self.submit()

    def _spawn(self, host: str, argv: Sequence[str], environ: dict[str, str]) -> Process:
        own = own_python(argv[0])
        if list(argv[: len(own)]) == own:  # the interpreter's options mean nothing here
            argv = [argv[0], *argv[len(own) :]]
        role = programs.role_of(list(argv))
        process = Process(self.kernel, role, host, argv, dict(environ))
        models = {"rank": self.training.rank, "srun": self.slurm.srun}
        models |= dict.fromkeys(("squeue", "scancel", "scontrol", "sinfo"), self.slurm.command)
        process.start(partial(programs.run, models.get(role) or getattr(programs, role), process))
        if role not in ("squeue", "scontrol"):
            self.kernel.trace(f"{process} starts {process.option('job-name', '')}")
        self.kernel.after(0.0, partial(invariants.check_start, self, process))
        return process

    def popen(self, argv: Sequence[str], env=None, stdout=None, pass_fds=(), preexec_fn=None, **options) -> Process:
        """Starts a child of the calling process. `preexec_fn` is the signal that it gets when its parent dies."""
        parent = this_process()
        for descriptor in pass_fds:  # all processes share one table of descriptors, and the parent closes this one
            inherited = f"={os.dup(descriptor)}"
            argv = [word.replace(f"={descriptor}", inherited) if "--result-fd" in word else word for word in argv]
        child = self._spawn(parent.host, argv, parent.environ if env is None else env)
        child.job = parent.job
        child.step = parent.step
        child.blocked = set(parent.blocked) if child.role == "controller" else set()
        if hasattr(stdout, "fileno"):
            child.log = os.readlink(f"/proc/self/fd/{stdout.fileno()}")
        elif isinstance(stdout, Path):  # see edges.DirectLog
            child.log = str(stdout)
        if preexec_fn:
            parent.on_exit.append(partial(child.signal, preexec_fn))
        return child

    def ranks(self, replica: int | None = None) -> list[Process]:
        return [rank for rank in self.kernel.living("rank") if replica in (None, invariants.replica_of(rank))]

    # Faults

    def signal(self, number: int, *roles: str, host: str = "") -> None:
        """Signals all processes that have one of the roles, on one node or on all."""
        self.kernel.trace(f"FAULT: {signal.Signals(number).name} to {roles or 'everything'} on {host or 'all nodes'}")
        victims = self.kernel.living(*roles, host=host)
        for process in victims if number == signal.SIGKILL else ():
            process.stopped = True  # so that none sees another die
        for process in victims:
            process.signal(number)

    def kill_node(self, host: str) -> None:
        if host in self.network.dead:
            return
        self.network.dead.add(host)
        self.signal(signal.SIGKILL, host=host)
        self.slurm.notice_dead_node(host)

    def cut(self, host: str) -> None:
        """Disconnects a node from the others and from slurmctld, but not from the run folder."""
        self.kernel.trace(f"FAULT: {host} is cut off")
        self.network.cut.add(host)

    def heal(self, host: str) -> None:
        self.kernel.trace(f"FAULT: {host} is connected again")
        self.network.cut.discard(host)
        self._healed_at[host] = self.kernel.now

    def was_just_isolated(self, host: str) -> bool:
        return host in self.network.cut or self.kernel.now - self._healed_at.get(host, -math.inf) < HEAL_SECONDS

    def fill_disk(self, seconds: float) -> None:
        """Keeps the controller from writing the event log, once it has read this request."""
        self.kernel.trace(f"FAULT: the disk is full for {seconds:.0f} s")
        request = control.injection_request(None, 0, "disk-full", seconds=seconds)
        write_json(control.request_path(self.paths, request), request)

    def stop_slurmctld(self) -> None:
        self.kernel.trace("FAULT: slurmctld stops")
        self.slurm.is_up = False

    def start_slurmctld(self) -> None:
        self.kernel.trace("FAULT: slurmctld is back")
        self.slurm.is_up = True

    # Observations

    @property
    def now(self) -> float:
        """The time on the clock of the event log."""
        return UNIX_TIME + self.kernel.now

    def _read_log(self) -> list[Event]:
        """After the story, when the run folder is gone, it returns the last result."""
        size = log_size(self.paths.events) or self._log_size
        if size != self._log_size:
            self._log_size = size
            self._log = list(commits.expand(read(self.paths.events)))[self._earlier_events :]
            self._sessions = _by_session(self._log) if self.spec.policy.is_shared else [self._log]
        return self._sessions[self._shown_session]

    @property
    def sessions(self) -> range:
        self._read_log()
        return range(len(self._sessions))

    @contextlib.contextmanager
    def showing(self, session: int) -> Iterator[None]:
        """Makes `events` and `state` describe an earlier session of a shared run."""
        self._shown_session = session
        try:
            yield
        finally:
            self._shown_session = -1

    def all_events(self, kind: Kind, replica: int | None = None, **data) -> list[Event]:
        """Like `events`, but of all sessions."""
        self._read_log()
        return _matching(self._log, kind, replica, data)

    def events(self, kind: Kind, replica: int | None = None, **data) -> list[Event]:
        """Returns the logged events of this kind that have these values."""
        return _matching(self._read_log(), kind, replica, data)

    def state(self) -> RunState:
        """Replays the log."""
        return fold(self._read_log() if self.spec.policy.is_shared else read(self.paths.events))

    def heads(self) -> list[str]:
        """Returns the node of each head so far."""
        return [event.data["host"] for event in self.all_events(Kind.HEAD_STARTED)]

    @property
    def has_run_ended(self) -> bool:
        """A shared run goes on after a session that has ended for want of jobs."""
        codes = [event.data["code"] for event in self.events(Kind.RUN_ENDED)]
        return bool(codes) and not (self.spec.policy.is_shared and codes[0] == EXIT_TRY_AGAIN)

    @property
    def is_job_lost(self) -> bool:
        """Whether the head's node has died just after a preemption had ended the deputy.

        A shared run may lose its last job in any way.
        """
        if self.spec.policy.is_shared:
            return not self.events(Kind.RUN_ENDED)
        is_cut_short = self.slurm.state == "PREEMPTED" and not self.events(Kind.RUN_ENDED)
        return is_cut_short and self.heads()[-1] in self.network.dead

    def attempts(self) -> list[int]:
        """Returns how often each replica's ranks were started."""
        return [len(self.events(Kind.RANKS_STARTED, replica)) for replica in range(self.spec.replicas)]

    def wait(self, seconds: float) -> None:
        self.kernel.advance(seconds)

    def until(self, condition: Callable[[], object], within: float = 60.0):
        """Waits until `condition` returns a true value, and returns that."""
        deadline = self.kernel.now + within
        while not (value := condition()):
            assert self.kernel.now < deadline, f"the condition does not hold within {within:g} s"
            self.wait(POLL_INTERVAL)
        return value

    def trains(self, replica: int, attempt: int = 1, within: float = 60.0) -> None:
        self.until(lambda: self.events(Kind.PROGRESSED, replica, attempt=attempt), within)

    def adopted(self, count: int = 1, within: float = 60.0) -> Event:
        """Waits until `count` controllers have taken over the run, and returns the event of the last."""
        return self.until(lambda: self.events(Kind.ADOPTED)[count - 1 :], within)[0]

    def ended(self, within: float = 120.0) -> int:
        """Waits until all jobs are gone with their processes, checks the invariants, and returns the run's code."""
        self.until(lambda: self.slurm.state != "RUNNING", within)
        for host in sorted(self.network.cut):
            self.heal(host)
        self.until(lambda: not self.slurm.running, invariants.MAX_IDLE)
        self.until(lambda: not self.kernel.living())
        invariants.check_end(self)
        return EXIT_TRY_AGAIN if self.is_job_lost else self.events(Kind.RUN_ENDED)[0].data["code"]

    def finish(self, within: float = 120.0) -> int:
        """Lets the training finish, then waits like `ended`."""
        self.training.finished = True
        return self.ended(within)

    def story(self) -> list[str]:
        """Returns what the processes and the run did, in order of time."""
        routine = (Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS)
        events = [e for e in read(self.paths.events) if e.kind not in routine] if self.paths.events.exists() else []
        lines = [f"{e.t - UNIX_TIME:9.3f} epoch {e.epoch}: {e.kind} {e.replica} {dict(e.data)}" for e in events]
        ordered = sorted(self.kernel.history + lines, key=lambda line: float(line[:9]))
        return [line.replace(str(self.paths.root), "RUN") for line in ordered]


def _matching(events: list[Event], kind: Kind, replica: int | None, data: dict) -> list[Event]:
    matching = [event for event in events if event.kind is kind and replica in (None, event.replica)]
    return [event for event in matching if data.items() <= event.data.items()]


def _by_session(events: list[Event]) -> list[list[Event]]:
    starts = [index for index, event in enumerate(events) if event.kind is Kind.RUN_STARTED]
    return [events[first:end] for first, end in pairwise([0, *starts[1:], len(events)])]


@contextlib.contextmanager
def _closing_descriptors(folder: str) -> Iterator[None]:
    """Closes the files and pipes that virtual processes leave open.

    Other pipes must stay open. Their owners would close the same numbers again, when a later story has reused them.
    """
    owned = [folder]
    real_pipe = os.pipe

    def pipe() -> tuple[int, int]:
        ends = real_pipe()
        owned.append(os.readlink(f"/proc/self/fd/{ends[0]}"))  # the name of both ends, and of their duplicates
        return ends

    try:
        with replacing([(os, "pipe", pipe)], []):
            yield
    finally:
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(FileNotFoundError):  # the descriptor of the listing
                if os.readlink(f"/proc/self/fd/{name}").startswith(tuple(owned)):
                    os.close(int(name))


def seed_offset() -> int:
    return int(os.environ.get(SEED_VARIABLE) or 0)


@contextlib.contextmanager
def running(
    seed: int, replicas: int, hosts: int = 1, spares: int = 0, layout: Origin = Origin.UNKNOWN, **policy
) -> Iterator[Cluster]:
    """Submits a run of `replicas` times `hosts` nodes, whose ranks only report progress."""
    replica = ReplicaSpec(("rank",), hosts, zygote=False, compile_cache=False)
    spec = RunSpec("story", replica, replicas, spares, policy=Policy(**policy), layout=layout)
    with simulating(seed, spec) as cluster:
        yield cluster


@contextlib.contextmanager
def simulating(
    seed: int,
    spec: RunSpec,
    prepare: Callable[[Cluster], contextlib.AbstractContextManager] = contextlib.nullcontext,
    vacant: int = 0,
) -> Iterator[Cluster]:
    """Submits a run within the context `prepare`. A failure gets the seed and the end of the story as a note."""
    offset = seed_offset()
    in_memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=in_memory) as folder, _closing_descriptors(folder):
        cluster = Cluster(seed + offset, Path(folder), spec.validate(), vacant)
        with virtual_edges(cluster.sockets, cluster.slurm, cluster.popen), prepare(cluster):
            try:
                cluster.submit()
                yield cluster
            except BaseException as error:
                test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0].partition("@")[0]
                error.add_note("\n".join(line[:240] for line in cluster.story()[-HISTORY_LINES:]))
                if test:
                    error.add_note(f"Seed {seed + offset} failed. Replay it: {SEED_VARIABLE}={offset} pytest '{test}'")
                raise
            finally:
                cluster.kernel.halt()


@contextlib.contextmanager
def training(seed: int, replicas: int, hosts: int = 1, spares: int = 0, **policy) -> Iterator[Cluster]:
    """Like `running`, but continues at a random moment after all replicas have made progress."""
    with running(seed, replicas, hosts, spares, **policy) as cluster:
        for replica in range(replicas):
            cluster.trains(replica)
        cluster.wait(cluster.rng.uniform(0.0, programs.STEP_SECONDS))
        yield cluster
