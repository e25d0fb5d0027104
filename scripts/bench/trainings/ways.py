"""The recovery methods that the benchmark compares: slurm-ft's restart levels, and other launchers as baselines.

The baselines get their best settings: the same Lighthouse as slurm-ft where they use torchft, a monitor interval of 0.1
s, polling every 0.2 s, and no name lookups on loopback.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.controller.services.staging import ARCHIVE_DIRECTORY
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Lighthouse
from slurm_ft.run_folder import event_log
from slurm_ft.testing.devcluster import DevCluster
from trainings import log

HERE = Path(__file__).parent
sys.path.append(str(HERE.parents[2]))

from tests.support import images  # noqa: E402

TRAINER = str(HERE / "trainer.py")
BIN = Path(sys.executable).parent
TORCHRUN = "torchrun --max-restarts"
NVRX = "nvidia-resiliency-ext ft_launcher"
LIGHTHOUSE_SECONDS = 30.0
RUNTIME = "apptainer"
"""The container runtime. Apptainer shares the pid namespace, so the pids in the trainer's log are valid outside."""
ENVIRONMENT = {
    **os.environ,
    "PATH": f"{BIN}:{os.environ['PATH']}",
    "PYTHONPATH": f"{HERE.parents[2]}:{HERE.parent}:{os.environ.get('PYTHONPATH', '')}".rstrip(":"),
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "RUST_LOG": "error",
    "PYTHONUNBUFFERED": "1",
    # torch does a reverse DNS lookup for each connection. By default, a lost query would add 5 s.
    "RES_OPTIONS": "timeout:1 attempts:1",
    # torch 2.13 shares one store across torchrun's restarts, so a restarted gloo reads the dead group's addresses
    # (pytorch #135712). Without this setting, every restart fails.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


@dataclass(frozen=True)
class Setting:
    """The workload. `pace` is the minimum step time in seconds, and `slow_files` the delay per file in ms."""

    size: str
    algorithm: str
    steps: int
    sync: int
    pace: float
    replicas: int
    slow_files: float = 0.0

    def arguments(self, kind: str, out: Path) -> list[str]:
        return [
            kind, "--out", str(out), "--size", self.size, "--algorithm", self.algorithm,
            "--steps", str(self.steps), "--sync", str(self.sync), "--pace", str(self.pace),
        ]  # fmt: skip


def slow_files(milliseconds: float, folder: Path) -> dict[str, str]:
    """Returns environment variables that delay each `open` and `stat` in the Python environment and its base."""
    if not milliseconds:
        return {}
    library = folder / "slow_files.so"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, HERE / "slow_files.c", "-ldl"], check=True)
    shared = f"{sys.prefix}:{sys.base_prefix}"
    return {"LD_PRELOAD": str(library), "SLOW_FILES": shared, "SLOW_FILES_US": str(int(milliseconds * 1000))}


class Run:
    """An active run: its supervising process, that process's timestamped output, and the trainer's log."""

    def __init__(self, folder: Path, setting: Setting, command: list[str], **environment: str) -> None:
        self.folder = folder
        self.setting = setting
        self.out = (folder / "log").resolve()
        self.output: list[tuple[float, str]] = []
        environment = {**ENVIRONMENT, **slow_files(setting.slow_files, folder), **environment}
        self._process = subprocess.Popen(
            command, env=environment, cwd=folder, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
        self._others: list[subprocess.Popen[Any]] = []
        threading.Thread(target=self._read_output, daemon=True).start()

    def _read_output(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.output.append((time.monotonic(), line.rstrip()))

    def lines(self) -> list[log.Line]:
        return log.read(self.out)

    @property
    def over(self) -> bool:
        return self._process.poll() is not None

    def tail(self) -> str:
        return "\n".join(output for _, output in self.output[-15:])

    def victim(self, replica: int) -> int:
        """Returns the pid of the replica's trainer. Raises LookupError if it is not running."""
        pids = [line.pid for line in self.lines() if line.replica == replica]
        if not pids or not Path(f"/proc/{pids[-1]}").exists():
            raise LookupError(f"replica {replica} has no process")
        return pids[-1]

    def kill(self, replica: int) -> None:
        os.kill(self.victim(replica), signal.SIGKILL)

    def detected(self, replica: int, killed: float) -> float | None:
        """Returns the seconds from the kill until the launcher reported it, or None if it did not."""
        pattern = re.compile(r"failed \(exitcode|detected replica")
        return next((t - killed for t, line in self.output if t >= killed and pattern.search(line)), None)

    def end(self) -> None:
        for process in [self._process, *self._others]:
            if process.poll() is None:
                process.terminate()
                try:
                    process.wait(20)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
        for pid in {line.pid for line in self.lines()}:
            _kill_if_ours(pid)


def _kill_if_ours(pid: int) -> None:
    try:
        if b"trainer.py" in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, signal.SIGKILL)
    except OSError:
        pass


# --- slurm-ft ----------------------------------------------------------------------------------------------


class SlurmFTRun(Run):
    """A slurm-ft run. `inject` causes the failure that triggers the restart level to measure."""

    inject: Callable[[SlurmFTRun, int], None] | None = None
    cluster: DevCluster | None = None

    def end(self) -> None:
        if self.cluster is not None and not self.over:  # terminating `submit` does not end its job
            # With SIGKILL, because the run would first save its state after SIGTERM.
            environ = self.cluster.environ
            subprocess.run(["scancel", "--signal=KILL", f"--user={os.getuid()}"], env=environ, check=False)
            deadline = time.monotonic() + 30
            while subprocess.run(["squeue", "-h"], env=environ, capture_output=True).stdout.strip():
                if time.monotonic() > deadline:
                    break
                time.sleep(0.1)
        super().end()

    def events(self, kind: Kind, replica: int) -> list[Event]:
        events = event_log.read(self.folder / "run" / "events.jsonl")
        return [event for event in events if event.kind is kind and event.replica == replica]

    def kill(self, replica: int) -> None:
        if self.inject is None:
            super().kill(replica)
        else:
            self.inject(self, replica)

    def detected(self, replica: int, killed: float) -> float | None:
        at = time.time() - time.monotonic() + killed
        kinds = (Kind.RANK_FAILED, Kind.STEP_EXITED, Kind.AGENT_LOST)
        times = [event.t - at for kind in kinds for event in self.events(kind, replica) if event.t > at - 0.05]
        return max(min(times), 0.0) if times else None


@dataclass
class World:
    """What all methods share: a directory, and a devcluster if Slurm is installed, with `spares` extra nodes."""

    folder: Path
    spares: int = 1
    cluster: DevCluster | None = None
    why_no_cluster: str = ""
    count: int = 0

    def place(self) -> Path:
        self.count += 1
        path = self.folder / f"r{self.count}"
        packed = self.folder / ARCHIVE_DIRECTORY
        path.mkdir()
        packed.mkdir(exist_ok=True)
        (path / ARCHIVE_DIRECTORY).symlink_to(packed)  # the Python environment is packed once for all runs
        return path


def torchft_missing() -> str:
    """Returns an error message if torchft is missing, else ''. The trainer imports it for every method."""
    return "" if importlib.util.find_spec("torchft") else "no torchft: pip install '/path/to/slurm-ft[train]'"


@dataclass(frozen=True)
class Way:
    """A recovery method. `start` starts a run, and `missing` returns why it cannot, or ''. `own` is true for slurm-ft's
    methods."""

    name: str
    start: Callable[[World, Setting], Run]
    missing: Callable[[], str] = torchft_missing
    needs_slurm: bool = False
    own: bool = False


def _slurm_ft(
    *options: str, inject: Callable[[SlurmFTRun, int], None] | None = None, in_container: bool = False
) -> Callable[[World, Setting], Run]:
    """Returns a function that starts a slurm-ft run with these options."""

    def start(world: World, setting: Setting) -> Run:
        folder = world.place()
        image = images.make(RUNTIME, folder) if in_container else None
        common = ["--replicas", str(setting.replicas), *options]
        common += [] if image is None else [*image.options, f"--bind={HERE.parents[2]}"]
        program = ["--", "python", TRAINER, *setting.arguments("torchft", folder / "log"), "--ours"]
        run = start_slurm_ft(world, setting, folder, [*common, *program], **({} if image is None else image.environ))
        run.inject = inject
        return run

    return start


def start_slurm_ft(world: World, setting: Setting, folder: Path, arguments: list[str], **environ: str) -> SlurmFTRun:
    """Starts a run on the devcluster if there is one. `arguments` are the options and the command."""
    command = ["slurm-ft", "run", "--cluster", "local"]
    if world.cluster is not None:
        command = ["slurm-ft", "submit", "--local-run-dir", "--runs", str(folder / "runs"), "--time", "30"]
        environ = _cluster_only(world.cluster) | environ
    # The benchmark kills replicas more often than the default restart budget allows.
    command += ["--run-dir", str(folder / "run"), "--restarts-in-place", "1000", "--restarts-by-step", "1000"]
    run = SlurmFTRun(folder, setting, [*command, *arguments], **environ)
    run.cluster = world.cluster
    return run


def _cluster_only(cluster: DevCluster) -> dict[str, str]:
    return {name: value for name, value in cluster.environ.items() if os.environ.get(name) != value and name != "PATH"}


def _kill_agent(run: SlurmFTRun, replica: int) -> None:
    os.kill(int(run.events(Kind.AGENT_JOINED, replica)[-1].data["agent_pid"]), signal.SIGKILL)


def _kill_host(run: SlurmFTRun, replica: int) -> None:
    assert run.cluster is not None
    run.cluster.kill_host(str(run.events(Kind.AGENT_JOINED, replica)[-1].data["host"]))


def _start_with_spares(world: World, setting: Setting, in_container: bool = False) -> Run:
    return _slurm_ft("--spares", str(world.spares), inject=_kill_host, in_container=in_container)(world, setting)


def container_missing() -> str:
    return torchft_missing() or images.unavailable_reason(RUNTIME)


def keeper_missing() -> str:
    """Returns why the keeper is unavailable, or ''."""
    if why := torchft_missing():
        return why
    output = subprocess.run(["slurm-ft", "run", "--help"], env=ENVIRONMENT, capture_output=True, text=True).stdout
    return "" if "--keeper" in output else "this slurm-ft has no keeper (`slurm-ft run --help` has no --keeper)"


# --- other launchers ---


def start_lighthouse(folder: Path) -> tuple[subprocess.Popen[Any], str]:
    """Starts a Lighthouse with slurm-ft's settings, and returns its process and address. Kills it and raises
    RuntimeError if it does not start."""
    file = folder / "lighthouse"
    settings = Lighthouse()
    command = [
        sys.executable, "-m", "slurm_ft.controller.lighthouse.server", "--host", "127.0.0.1",
        "--address-file", str(file), "--events", str(folder / "events.jsonl"), "--min-replicas", "1",
        "--join-timeout-ms", str(settings.join_timeout_ms),
        "--quorum-tick-ms", str(settings.quorum_tick_ms),
        "--heartbeat-timeout-ms", str(settings.heartbeat_timeout_ms),
    ]  # fmt: skip
    process = subprocess.Popen(command, env=ENVIRONMENT, start_new_session=True)
    with _killed_on_error(process):
        deadline = time.monotonic() + LIGHTHOUSE_SECONDS
        while not (file.exists() and file.read_text()):
            if time.monotonic() > deadline or process.poll() is not None:
                raise RuntimeError("the Lighthouse did not come up")
            time.sleep(0.02)
        return process, file.read_text().strip()


@contextmanager
def _killed_on_error(process: subprocess.Popen[Any]) -> Iterator[None]:
    try:
        yield
    except BaseException:
        process.kill()
        process.wait()
        raise


def run_beside_lighthouse(folder: Path, setting: Setting, command: list[str], **environment: str) -> Run:
    """Starts a run and a Lighthouse that ends with it."""
    lighthouse, address = start_lighthouse(folder)
    with _killed_on_error(lighthouse):
        run = Run(folder, setting, command, TORCHFT_LIGHTHOUSE=address, **environment)
    run._others.append(lighthouse)
    return run


def start_torchft_on_slurm(world: World, setting: Setting) -> Run:
    assert world.cluster is not None
    folder = world.place()
    task = {"replicas": setting.replicas, "trainer": [TRAINER, *setting.arguments("torchft", folder / "log")]}
    (folder / "task.json").write_text(json.dumps(task))
    command = [sys.executable, str(HERE / "slurm_runner.py"), str(folder)]
    return run_beside_lighthouse(folder, setting, command, **_cluster_only(world.cluster))


def start_static(command: Callable[[Setting], list[str]], world: World, setting: Setting) -> Run:
    """Starts the trainer under a launcher that restarts all ranks from a checkpoint."""
    folder = world.place()
    program = [TRAINER, *setting.arguments("static", folder / "log"), "--checkpoint", str(folder / "checkpoint")]
    return Run(folder, setting, [*command(setting), *program])


def _elastic_options(setting: Setting) -> list[str]:
    restarts = ["--max-restarts", "1000", "--monitor-interval", "0.1"]
    return ["--nproc-per-node", str(setting.replicas), "--local-addr", "127.0.0.1", *restarts]


def torchrun_command(setting: Setting) -> list[str]:
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", *_elastic_options(setting)]


def ft_launcher() -> str | None:
    """Returns the path of nvidia-resiliency-ext's launcher, next to NVRX_PYTHON or else on PATH."""
    python = os.environ.get("NVRX_PYTHON")
    return shutil.which(str(Path(python).with_name("ft_launcher"))) if python else shutil.which("ft_launcher")


def nvrx_missing() -> str:
    if not ft_launcher():
        return "no ft_launcher: pip install 'nvidia-resiliency-ext>=0.6', or set NVRX_PYTHON"
    return "" if "NVRX_PYTHON" in os.environ else torchft_missing()


def nvrx_command(setting: Setting) -> list[str]:
    """Returns the command for version 0.6, without the checks that need GPUs, InfiniBand or a modified script."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        endpoint = f"127.0.0.1:{unused.getsockname()[1]}"
    return [
        str(ft_launcher()), *_elastic_options(setting), "--nnodes", "1",
        "--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint,
        "--ft-enable-nic-healthcheck", "false", "--ft-gpu-memory-reclaim-timeout", "0",
        "--ft-max-no-progress-cycles", "0",
    ]  # fmt: skip


def monarch_python() -> str:
    return os.environ.get("MONARCH_PYTHON", sys.executable)


def monarch_missing() -> str:
    if "MONARCH_PYTHON" in os.environ:
        return "" if Path(monarch_python()).exists() else "MONARCH_PYTHON does not exist"
    spec = importlib.util.find_spec("monarch")
    if not spec:
        return "no Monarch: pip install torchmonarch==0.7.0, or set MONARCH_PYTHON to its Python"
    return torchft_missing()


def start_monarch(world: World, setting: Setting) -> Run:
    folder = world.place()
    task = {"replicas": setting.replicas, "trainer": setting.arguments("torchft", folder / "log")}
    (folder / "task.json").write_text(json.dumps(task))
    command = [monarch_python(), str(HERE / "monarch_runner.py"), str(folder)]
    # Monarch polls its processes every 10 s by default. 0.1 s was the shortest interval that worked.
    tuned = {"HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY": "100ms"}
    return run_beside_lighthouse(folder, setting, command, **tuned)


WAYS = (
    Way("slurm-ft in place, keeper live", _slurm_ft("--keeper", "live"), keeper_missing, own=True),
    Way("slurm-ft in place, keeper snapshot", _slurm_ft("--keeper", "snapshot"), keeper_missing, own=True),
    Way("slurm-ft in place, peer", _slurm_ft(), own=True),
    Way("slurm-ft in place, peer, --no-zygote", _slurm_ft("--no-zygote"), own=True),
    Way("slurm-ft by step (agent killed)", _slurm_ft(inject=_kill_agent), own=True),
    Way("slurm-ft by step, --stage", _slurm_ft("--stage", "/tmp", inject=_kill_agent), own=True),
    Way("slurm-ft by step, --standby all", _slurm_ft("--standby", "all", inject=_kill_agent), own=True),
    Way("slurm-ft spare (host killed)", _start_with_spares, needs_slurm=True, own=True),
    *(
        Way(f"{name}, in a container", start, container_missing, needs_slurm, own=True)
        for name, start, needs_slurm in (
            ("slurm-ft in place, keeper live", _slurm_ft("--keeper", "live", in_container=True), False),
            ("slurm-ft in place, peer", _slurm_ft(in_container=True), False),
            ("slurm-ft by step (agent killed)", _slurm_ft(inject=_kill_agent, in_container=True), False),
            ("slurm-ft spare (host killed)", partial(_start_with_spares, in_container=True), True),
        )
    ),
    Way("torchft, a Slurm job per replica", start_torchft_on_slurm, needs_slurm=True),
    Way(TORCHRUN, partial(start_static, torchrun_command)),
    Way(NVRX, partial(start_static, nvrx_command), nvrx_missing),
    Way("Monarch respawns a mesh", start_monarch, monarch_missing),
)
