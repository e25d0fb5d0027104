"""Where a run happens, and what `slurm-ft run` does in a batch step beside looking after the run.

**The warning before the time limit.** `#SBATCH --signal=B:USR2@120` goes to the process of the batch script alone.
With `exec slurm-ft run` that is slurm-ft. Without it that is bash, which dies of the signal, and the job with it; a
bash with a trap runs it only when its child has ended, unless the child is in the background and bash waits for it
with `wait`. Without `B:` the signal goes to all processes of all steps, and not to the batch script. So the head
looks at the clock as well (`alarm`), and early enough that the run is over before a warning that would end it.

**Several of us.** `srun slurm-ft run` in a script starts one on each host. The first looks after the run, the others
wait: many sites end a step some seconds after its first task has ended.

**The log of the job** is what people follow with `tail -f`: the run tells its events there, by threads that read them
from the run folder. A log that cannot be written, or a run folder that is away, costs lines and never holds the run
up.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO, cast

from slurm_ft import env, lease
from slurm_ft.agent.network import reachable
from slurm_ft.controller.head import HeadPlace, WarnIn
from slurm_ft.controller.requeue import FINISHED
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.events import READ_EVERY, written
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import LaunchError, RunFolderError, SlurmFTError, TryAgain, UsageError
from slurm_ft.launch import Session, local
from slurm_ft.launch.srun import array_task
from slurm_ft.observe import live, logs
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.paths import RunPaths, read_json
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.commands import command_environment
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.job_signals import EARLY_SECONDS, STOP_SIGNALS, JobSignal
from slurm_ft.submit.slurm_job import warning_seconds


def is_deadly(asked: JobSignal, surroundings: Mapping[str, str]) -> bool:
    """Does the job's --signal end the run, or the script around it, instead of warning it?"""
    if not asked.batch:
        return asked.number in STOP_SIGNALS  # ranks are deaf to the others
    return "SLURM_STEP_ID" in surroundings or warning_would_kill(surroundings, number=asked.number)


def doubts(surroundings: Mapping[str, str] = os.environ) -> list[str]:
    """What the owner of this job should know before its run starts."""
    found = [words] if (words := advice(surroundings)) else []
    if surroundings.get("SLURM_STEPMGR"):
        found.append(
            f"the steps of this job are managed by its first host, {surroundings['SLURM_STEPMGR']} (--stepmgr): "
            "the loss of that host ends the run"
        )
    return found


def advice(surroundings: Mapping[str, str] = os.environ) -> str:
    """What to write so that the job's own warning reaches us; '' where it does, or where there is none."""
    asked = job_signals.parse_signal(surroundings.get(env.SIGNAL, ""))
    if asked is None or not asked.number:
        return ""
    name = signal.Signals(asked.number).name
    if not asked.batch:
        word = surroundings[env.SIGNAL].rpartition(":")[2]
        stops = f"{name} would end the ranks before the time limit: write --signal=B:{word}"
        return stops if asked.number in STOP_SIGNALS else ""
    if "SLURM_STEP_ID" in surroundings:
        return (
            f"the time limit's warning ({name}) goes to the shell of this job's script and not to this step: write "
            "`exec slurm-ft run ...` as its last line, without srun in front"
        )
    if warning_would_kill(surroundings, number=asked.number):
        return (
            f"the time limit's warning ({name}) goes to the shell of this job's script, which would die of it: "
            "write `exec slurm-ft run ...` as its last line"
        )
    in_background = signal.getsignal(signal.SIGINT) is signal.SIG_IGN  # a shell has what it starts with `&` ignore it
    if "SLURM_JOB_ID" in surroundings and _is_batch_shell(Path(f"/proc/{os.getppid()}")) and not in_background:
        return (
            f"the time limit's warning ({name}) waits in the shell of this job's script until slurm-ft has ended: "
            "write `exec slurm-ft run ...` as its last line; until then the run is warned by its own clock"
        )
    return ""


def _is_batch_shell(process: Path) -> bool:
    """Slurm starts the script under this name; an `exec` keeps the process and not the name."""
    with contextlib.suppress(OSError):
        return any(word.endswith(b"/slurm_script") for word in (process / "cmdline").read_bytes().split(b"\0"))
    return False


def warning_would_kill(
    surroundings: Mapping[str, str],
    proc: Path = Path("/proc"),
    parent: int | None = None,
    number: int = signal.SIGUSR2,
) -> bool:
    """Is the process above us the job's batch script, and would it die of this signal?"""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_STEP_ID" in surroundings:
        return False
    place = proc / str(os.getppid() if parent is None else parent)
    try:
        status = (place / "status").read_text()
    except OSError:
        return False
    masks = re.findall(r"^Sig(?:Cgt|Ign):\s*([0-9a-f]+)$", status, re.MULTILINE)
    return _is_batch_shell(place) and not any(int(mask, 16) >> (number - 1) & 1 for mask in masks)


def alarm(policy: Policy, job_id: str, surroundings: Mapping[str, str] = os.environ) -> tuple[WarnIn, int]:
    """When the first head of a job has to warn its run, and the signal by which Slurm does that, 0 if to the steps. A
    job that has asked for no warning gets none: many a program that cannot save ends just in time."""
    asked = job_signals.parse_signal(surroundings.get(env.SIGNAL, ""))
    if asked is None:
        return lambda: None, 0
    lead = lead_seconds(policy, asked, is_deadly(asked, surroundings))
    return partial(seconds_until_warning, job_id, lead), asked.number if asked.batch else 0


def lead_seconds(policy: Policy, asked: JobSignal, deadly: bool) -> float:
    """How long before the time limit the run has to be warned. Where Slurm's own warning ends the run, the run must be
    over by then."""
    needed = float(warning_seconds(policy))
    return asked.seconds + EARLY_SECONDS + needed if deadly else max(needed, float(asked.seconds))


def seconds_until_warning(job_id: str, lead: float) -> float | None:
    """Seconds until the run must be warned, `lead` seconds before the job's time limit. None without a limit, and with
    one that is no longer than that: the run would end as soon as it has begun. Raises TryAgain when Slurm does not
    answer."""
    view = SlurmClient().job(job_id)
    if isinstance(view, Unreachable):
        raise TryAgain(f"Slurm does not say how much time job {job_id} has: {view.reason}")
    if not isinstance(view, JobView) or not isinstance(view.time_left, int):
        return None
    if isinstance(view.time_limit, int) and max(view.time_limit, view.time_left) <= lead:
        return None
    return max(1.0, float(view.time_left - lead))


# --- several of us -----------------------------------------------------------------------------------------------


BEGINS_WITHIN = 60.0
LOOK_EVERY = 1.0


def is_second(surroundings: Mapping[str, str]) -> bool:
    return "SLURM_STEP_ID" in surroundings and surroundings.get("SLURM_PROCID", "0") != "0"


def wait_for_first(folder: Path) -> None:
    """Wait until the run that the first task looks after has begun, and then until it is over."""
    latest = time.monotonic() + BEGINS_WITHIN
    begun = False
    while begun or time.monotonic() < latest:
        with contextlib.suppress(OSError):
            claim = lease.newest(folder)
            if claim is not None and claim.ended is None:
                begun = True
            elif begun:
                return
        time.sleep(LOOK_EVERY)


# --- the log of the job ------------------------------------------------------------------------------------------


LAST_LINES_WITHIN = 5.0


@contextlib.contextmanager
def telling(paths: RunPaths, rank: str = "", verbose: bool = False) -> Iterator[None]:
    """For as long as the run goes on here, write its events to stderr, and what `rank` prints: a selector as
    `slurm-ft logs` takes it. What earlier sessions have told is not told again. Raises UsageError for the selector.

    Now and then the log is read for those who will ask (`events.by_snapshot`)."""
    # A descriptor of their own: a thread that is stuck in a write must not hold the lock of the stream that we use.
    raw = io.FileIO(os.dup(sys.stderr.fileno()), "w")
    out = io.TextIOWrapper(cast(BinaryIO, raw), errors="replace", write_through=True)
    over = threading.Event()
    begins = [written(paths.events)]

    def pause(seconds: float) -> None:
        over.wait(max(seconds, LOOK_EVERY))

    def events() -> None:
        since = begins.pop() if begins else written(paths.events)
        live.follow(paths, out, False, over.is_set, wait=pause, since=since, verbose=verbose)

    work = [events]
    if rank:
        target = logs.LogTarget.parse(rank)
        work.append(lambda: logs.follow(paths, target, cast(BinaryIO, raw), over.is_set, lines=0, wait=pause))

    def read_ahead() -> None:
        while not over.wait(READ_EVERY):
            ledger_of(paths)

    work.append(read_ahead)
    threads = [threading.Thread(target=_keep, args=(each, over), name="job log", daemon=True) for each in work]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join(LAST_LINES_WITHIN)
        if not any(thread.is_alive() for thread in threads):
            out.close()


def _keep(work: Callable[[], None], over: threading.Event) -> None:
    while True:
        with contextlib.suppress(OSError):
            work()
            return
        if over.wait(LOOK_EVERY):
            return


STOPPED = frozenset(128 + number for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP))


def show_as_stopped(code: int, surroundings: Mapping[str, str], proc: Path = Path("/proc")) -> None:
    """Cancel the job around us when its run was stopped and nothing of the job is left to do: we are its batch script,
    by `exec`. Slurm's order to end is not obeyed, so the exit code stays the run's."""
    if code not in STOPPED or not is_batch_script(surroundings, proc):
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with contextlib.suppress(SlurmFTError):
        SlurmClient(environ=surroundings).cancel(array_task(surroundings) or surroundings["SLURM_JOB_ID"])


def is_batch_script(surroundings: Mapping[str, str], proc: Path = Path("/proc")) -> bool:
    """Has Slurm itself started this process, as the batch script of a job?"""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_STEP_ID" in surroundings:
        return False
    with contextlib.suppress(OSError):
        return (proc / str(os.getppid()) / "comm").read_text().strip() == "slurmstepd"
    return False


# --- where a run happens -----------------------------------------------------------------------------------------


LOOPBACK = "127.0.0.1"


def local_place(spec: RunSpec, job_id: str) -> HeadPlace:
    """This machine, as `spec.hosts` hosts."""
    return HeadPlace(job_id, tuple(local.hosts(spec.hosts)), socket.gethostname(), LOOPBACK)


def allocation_place(surroundings: Mapping[str, str]) -> HeadPlace:
    """The Slurm allocation around us. Raises UsageError where there is none."""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_JOB_NODELIST" not in surroundings:
        raise UsageError(
            "there is no Slurm allocation around this process",
            "call `slurm-ft run` in an sbatch script, use `slurm-ft submit`, or add `--cluster local`",
        )
    hosts = tuple(expand(surroundings["SLURM_JOB_NODELIST"]))
    count = surroundings.get("SLURM_JOB_NUM_NODES")
    if count and int(count) != len(hosts):
        raise LaunchError(
            f"Slurm says that the job has {count} nodes, and its list `{surroundings['SLURM_JOB_NODELIST']}` "
            f"holds {len(hosts)}",
            "please report this hostlist",
        )
    host = surroundings.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    address = head_address(host, surroundings, [name for name in hosts if name != host])
    return HeadPlace(surroundings["SLURM_JOB_ID"], hosts, host, address)


def head_address(host: str, surroundings: Mapping[str, str], others: Sequence[str] = ()) -> str:
    """The address of this host that the other hosts reach: what the user says, else Slurm's NodeAddr.

    NodeAddr is what Slurm itself uses between hosts, so it works where a host's own idea of its name does
    not.
    """
    name = surroundings.get(env.ADDRESS) or _node_address(host, surroundings) or socket.gethostname()
    try:
        return reachable(name, others)
    except OSError as error:
        raise LaunchError(
            f"the address of this host, `{name}`, cannot be used: {error}",
            f"set {env.ADDRESS} to an address that the other hosts can reach",
        ) from None


def _node_address(host: str, surroundings: Mapping[str, str]) -> str | None:
    try:
        out = subprocess.run(
            ["scontrol", "--oneliner", "show", "node", host],
            env=command_environment(surroundings),
            capture_output=True,
            timeout=30,
        ).stdout.decode(errors="replace")
    except (OSError, subprocess.TimeoutExpired):
        return None
    found = re.search(r"\bNodeAddr=(\S+)", out)
    return found.group(1) if found else None


def check_gpus(place: HeadPlace, surroundings: Mapping[str, str]) -> None:
    """Raises UsageError for a job whose hosts have different numbers of GPUs, as `--gpus=6` on two hosts may give."""
    if len(place.hosts) < 2 or not surroundings.keys() & {"SLURM_GPUS", "SLURM_GPUS_PER_TASK"}:
        return
    found = SlurmClient().gpus_by_host(place.job_id)
    if len(set(found.values())) > 1:
        numbers = ", ".join(f"{host}: {count}" for host, count in found.items())
        raise UsageError(
            f"the hosts of this job have different numbers of GPUs ({numbers}), "
            "and each host of a run has as many ranks as the others",
            "ask for them by host, as in #SBATCH --gpus-per-node=4",
        )


def _was_interrupted(paths: RunPaths, spec: RunSpec) -> bool:
    """Whether this job ran the same program here until a requeue or a Ctrl-C. Then `spec` resumes it and is not the
    script's next stage: the node count, or an argument such as a date, may differ after a requeue."""
    ledger, previous = ledger_of(paths), RunSpec.from_json(read_json(paths.spec))
    requeued = ledger.run_info.get("restart", 0) < int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    interrupted = (requeued and ledger.state.ended not in FINISHED) or ledger.state.ended == 128 + signal.SIGINT
    return interrupted and program_of(previous.replica.command) == program_of(spec.replica.command)


def folder_in_job(root: str, spec: RunSpec, job_id: str) -> RunPaths:
    """The folder of a run. Where a script runs several programs one after the other, the later ones have folders of
    their own beside that of the first: `train-12`, `train-12.2` and so on.

    Raises TryAgain when the job is on its way back into the queue: the run before this one goes on in it first.
    """
    number, paths = 1, RunPaths(root)
    while paths.session.exists() and RunSpec.from_json(read_json(paths.spec)) != spec:
        if Session.read(paths).job_id != job_id or _was_interrupted(paths, spec):
            break  # resumed, if `open_run` agrees
        with contextlib.suppress(RunFolderError, KeyError):
            if read_json(paths.again)["job_id"] == job_id:
                raise TryAgain(f"job {job_id} is put back into the queue for run {paths.root.name}", "this one follows")
        number += 1
        paths = RunPaths(f"{root}.{number}")
    return paths
