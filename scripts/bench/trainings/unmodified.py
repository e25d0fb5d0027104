"""Measures what a killed rank and a lost node cost an unmodified Trainer script (hf_trainer.py).

Each run has two nodes with one rank each, and a spare node. All figures come from outside the launcher: from the
script's log and the storage's counter.
"""

from __future__ import annotations

import importlib.util
import itertools
import os
import signal
import socket
import statistics  # noqa: TID251
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from slurm_ft.util import procfs
from trainings import figure, log, measure, ways
from trainings.storage import Storage
from trainings.ways import Run, Setting, Way, World

DEFAULT = "slurm-ft"
EVERY_STEP = "slurm-ft-every-step"
"""With `--keeper snapshot --copies 2`."""
TORCHRUN = "torchrun"
PARALLELISMS = ("DDP", "FSDP")
RANK, NODE = FAILURES = ("rank", "node")
NODES = 2
WARM_UP_STEPS = 2
"""A process compiles in its first step, and DDP rebuilds its buckets in the second."""
RENDEZVOUS = "keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=1"
"""torchrun then gives up a node after 3 s, as slurm-ft does, instead of 15 s."""
HEADERS = (
    "Training", "Failure", "Launcher", "Updates repeated", "Step done (s)", "Own start-up (s)", "Added (s)",
    "Read (MB)",
)  # fmt: skip


@dataclass(frozen=True)
class Case:
    """One run. `startup`, `compile` and the setting's pace are the script's sleeps, in seconds."""

    parallelism: str
    megabytes: int
    launcher: str
    startup: float
    compile: float

    @property
    def name(self) -> str:
        return f"{self.parallelism} {self.megabytes}MB {self.launcher}"

    @property
    def training(self) -> str:
        return f"{self.parallelism}, {self.megabytes} MB"


def launchers(parallelism: str, every_step: bool = True) -> list[str]:
    """DDP takes no snapshots, so their interval makes no difference to it."""
    return [DEFAULT, EVERY_STEP, TORCHRUN] if every_step and parallelism == "FSDP" else [DEFAULT, TORCHRUN]


@dataclass(frozen=True)
class Recovery:
    """`done` is the seconds from the failure until the interrupted step is done, and `own` the part of them that the
    script spends on its start-up and compilation. `repeated` counts the finished updates that it computes again."""

    done: float
    own: float
    repeated: int


@dataclass(frozen=True)
class Result:
    """One failure. `step_time` is from too few steps to compare launchers: healthy.py does that."""

    case: Case
    failure: str
    recovery: Recovery
    bytes_read: int
    step_time: float


def recovery(lines: Sequence[log.Line], failed: float, compile_seconds: float) -> Recovery | None:
    """Returns the recovery from one rank's log, or None until it has finished the interrupted step."""
    last = [line for line in lines if line.t <= failed][-1]
    new = [line for line in lines if line.t > failed and line.pid != last.pid]
    end = next((line for line in new if line.step > last.step), None)
    if end is None:
        return None
    times = {line.what: line.t for line in new if line.pid == end.pid}
    repeated = sum(line.what == "begin" and line.step < last.step for line in new)
    return Recovery(end.t - failed, times["built"] - times["born"] + compile_seconds, repeated)


def step_time(lines: Sequence[log.Line], save_steps: int) -> float:
    """Returns the median duration of the steps of a rank's first process, without warm-up and checkpoints."""
    steps = [line for line in lines if line.what == "begin" and line.pid == lines[0].pid]
    pairs = itertools.pairwise(steps[WARM_UP_STEPS:])
    return statistics.median(after.t - line.t for line, after in pairs if line.step % save_steps)


def failure_step(save_steps: int, number: int) -> int:
    """Returns the step that a run's failure `number` interrupts: half an interval after a checkpoint, the average."""
    return (number + 1) * save_steps + save_steps // 2 + 1


def measure_case(
    case: Case, failures: Sequence[str], world: World, setting: Setting, storage: Storage
) -> Iterator[Result]:
    """Causes the failures one after another in one run. Raises DidNotWork."""
    start = _start_torchrun if case.launcher == TORCHRUN else _start_slurm_ft
    timeout = measure.START_SECONDS + case.startup + case.compile + 2 * setting.sync * setting.pace
    with measure.running(Way(case.name, partial(start, case, storage)), world, setting) as run:

        def lines() -> list[log.Line]:
            return [line for line in run.lines() if line.replica == measure.VICTIM]

        def fail(failure: str, step: int) -> Result:
            if failure == NODE and isinstance(run, TorchrunRun):
                run.add_node()  # no earlier, because a spare would take part in the restart after a killed rank
            measure.wait(run, lambda: any(line.step >= step for line in lines()), timeout, f"step {step} begins")
            time.sleep(setting.pace / 2)
            read_before = storage.bytes_read()
            failed = time.monotonic()
            if failure == RANK:
                run.kill(measure.VICTIM)
            else:
                _lose_node(run, world)
            measure.wait(run, lambda: recovery(lines(), failed, case.compile), timeout, f"step {step} ends")
            recovered = recovery(lines(), failed, case.compile)
            assert recovered is not None
            read = storage.bytes_read() - read_before
            return Result(case, failure, recovered, read, step_time(lines(), setting.sync))

        for number, failure in enumerate(failures):
            yield fail(failure, failure_step(setting.sync, number))


def _lose_node(run: Run, world: World) -> None:
    rank = run.victim(measure.VICTIM)
    if isinstance(run, TorchrunRun):
        os.kill(procfs.stat(rank).parent, signal.SIGKILL)
        os.kill(rank, signal.SIGKILL)
    else:
        assert world.cluster is not None
        world.cluster.kill_host(procfs.environ(rank)["SLURMD_NODENAME"])


def table(results: Sequence[Result]) -> str:
    """Returns a row for each result, with the launchers next to each other."""
    rows = []
    for result in sorted(results, key=lambda each: (each.case.parallelism, each.case.megabytes, each.failure == NODE)):
        case = result.case
        done = result.recovery.done
        own = result.recovery.own
        rows.append(
            [
                case.training,
                result.failure,
                case.launcher,
                str(result.recovery.repeated),
                *(f"{seconds:.1f}" for seconds in (done, own, done - own - result.step_time)),
                f"{result.bytes_read / 1e6:.1f}",
            ]
        )
    return figure.table(HEADERS, rows)


def missing() -> str:
    installed = all(map(importlib.util.find_spec, ("transformers", "accelerate")))
    return "" if installed else "no Trainer: pip install transformers accelerate"


def program(case: Case, setting: Setting, log_file: Path) -> list[str]:
    options = {
        "log-file": log_file,
        "parallelism": case.parallelism,
        "megabytes": case.megabytes,
        "save-steps": setting.sync,
        "startup": case.startup,
        "compile": case.compile,
        "pace": setting.pace,
    }
    return [str(ways.HERE / "hf_trainer.py"), *(f"--{name}={value}" for name, value in options.items())]


def slurm_ft_options(case: Case) -> list[str]:
    layout = ["--replicas=1", f"--nodes-per-replica={NODES}", "--ranks-per-node=1", "--spares=1"]
    return [*layout, "--keeper=snapshot", "--copies=2"] if case.launcher == EVERY_STEP else layout


def _prepare(case: Case, storage: Storage, world: World, setting: Setting) -> tuple[Path, list[str]]:
    """Returns a working directory on the storage, and the script's command line. Its log is not on the storage."""
    local = world.place()
    folder = storage.path / local.name
    folder.mkdir()
    (folder / "log").symlink_to(local / "log")
    return folder, program(case, setting, local / "log")


def _start_slurm_ft(case: Case, storage: Storage, world: World, setting: Setting) -> Run:
    folder, script = _prepare(case, storage, world, setting)
    arguments = [*slurm_ft_options(case), "--", "python", *script]
    return ways.start_slurm_ft(world, setting, folder, arguments, GLOO_SOCKET_IFNAME="eth0")


class TorchrunRun(Run):
    """One torchrun for each node. The first serves the rendezvous, and has rank 0 because its pid is the lowest."""

    def __init__(self, folder: Path, setting: Setting, program: list[str]) -> None:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self._endpoint = f"127.0.0.1:{unused.getsockname()[1]}"
        self._program = program
        super().__init__(folder, setting, self._command(is_host=True))

    def _command(self, is_host: bool) -> list[str]:
        return [
            sys.executable, "-m", "torch.distributed.run", "--nnodes", str(NODES), "--nproc-per-node", "1",
            "--local-addr", "127.0.0.1", "--max-restarts", "1000", "--monitor-interval", "0.1",
            "--rdzv-backend", "c10d", "--rdzv-endpoint", self._endpoint,
            "--rdzv-conf", f"{RENDEZVOUS},is_host={int(is_host)}", *self._program,
        ]  # fmt: skip

    def add_node(self) -> None:
        node = subprocess.Popen(
            self._command(is_host=False), env=ways.ENVIRONMENT, cwd=self.folder, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        self._others.append(node)

    def end(self) -> None:
        for process in (self._process, *self._others):  # leaving the rendezvous would take seconds
            if process.poll() is None:
                process.kill()
                process.wait()
        super().end()


def _start_torchrun(case: Case, storage: Storage, world: World, setting: Setting) -> Run:
    folder, script = _prepare(case, storage, world, setting)
    run = TorchrunRun(folder, setting, script)
    for _ in range(NODES - 1):
        run.add_node()
    return run
