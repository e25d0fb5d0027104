"""Starts and inspects real local runs. The default program reports progress without training."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.head.session import open_run
from slurm_ft.launch.local import launcher as local
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.processes import die_with_parent
from tests.support.processes import lives
from tests.support.waiting import STARTUP, TIMEOUT, WaitTimeout, wait_until
from tests.support.watched_run import WatchedRun

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
PYTHON = sys.executable
LEFTOVER_SECONDS = 20.0
"""For the processes that remain after a test. With a longer wait, forgotten agents would pass by their own timeout."""

TRAINS = """
import os, signal, sys, time
from pathlib import Path
from slurm_ft.train import report

folder, replica, attempt, rank = (os.environ[n] for n in ("RUN_TEST", "SLURM_FT_REPLICA", "SLURM_FT_ATTEMPT", "RANK"))
if "stubborn" in sys.argv[1:]:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
Path(folder, f"pid-{replica}-{attempt}-{rank}.new").write_text(str(os.getpid()))
os.rename(f"{folder}/pid-{replica}-{attempt}-{rank}.new", f"{folder}/pid-{replica}-{attempt}-{rank}")
step = 0
while not Path(folder, "finish").exists():
    step += 1
    report(step=step, loss=1 / step, tokens=100 * step)
    time.sleep(0.02)
"""

CRASHES = """
def load(name):
    raise ValueError(f"no such data: {name}")

load("corpus")
"""


def environment() -> dict[str, str]:
    """Returns os.environ without the variables of an enclosing run or job."""
    own = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM_", "TORCHFT_"))}
    return own | {"SLURM_FT_SAME_BATCHES": "1"}  # see tests/conftest.py


def run_command(argv: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a command with the common deadline, and captures its output."""
    return subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=STARTUP, **options)


class Run(WatchedRun):
    """A run that trains until `finish` is called. `folder` is the test's directory, `paths` the run folder."""

    def __init__(self, folder: Path, name: str = "my run (v2)") -> None:
        self.folder = folder
        self.paths = RunPaths(folder / name)
        self.program = folder / "train it's.py"
        self.program.write_text(TRAINS)
        self.environment = environment() | {"RUN_TEST": str(folder)}
        self.python = PYTHON
        self.slurm_ft = SLURM_FT
        self._heads: list[subprocess.Popen[str]] = []

    # --- starting and ending -------------------------------------------------------------------------------

    def argv(self, *options: str, command: Sequence[str] = ()) -> list[str]:
        command = command or (PYTHON, str(self.program))
        return [SLURM_FT, "run", "--cluster", "local", f"--run-dir={self.paths.root}", *options, "--", *command]

    def start(self, *options: str, command: Sequence[str] = (), cli: Sequence[str] = ()) -> Run:
        """Starts the run with `slurm-ft run`. `cli` takes the place of `slurm-ft`."""
        return self._begin([*(cli or [self.slurm_ft]), *self.argv(*options, command=command)[1:]])

    def start_with(
        self, policy: Policy, replicas: int = 1, ranks: int = 1, command: Sequence[str] = (), keeper: str = "off"
    ) -> Run:
        """Starts the run with a policy that the command line cannot express."""
        command = tuple(command) or (PYTHON, str(self.program))
        spec = RunSpec("train", ReplicaSpec(command, 1, ranks, keeper=keeper), replicas, cluster="local", policy=policy)
        open_run(self.paths, spec.validate())
        return self._begin([PYTHON, "-m", "slurm_ft.submit.local_run", str(self.paths.root), "L1"])

    def _begin(self, argv: list[str]) -> Run:
        head = subprocess.Popen(
            argv,
            env=self.environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
            preexec_fn=die_with_parent(os.getpid(), signal.SIGTERM),  # the run ends if pytest is killed
        )
        self._heads.append(head)
        return self

    @property
    def head(self) -> subprocess.Popen[str]:
        return self._heads[-1]

    def finish(self) -> None:
        """Makes the program exit with code 0."""
        (self.folder / "finish").touch()

    def completed(self, seconds: float = STARTUP) -> subprocess.CompletedProcess[str]:
        """Waits for the head to exit, and returns its exit code and both of its outputs."""
        stdout, stderr = self.head.communicate(timeout=seconds)
        return subprocess.CompletedProcess(self.head.args, self.head.returncode, stdout, stderr)

    def ended(self, seconds: float = STARTUP) -> tuple[int, str]:
        """Waits for the head to exit, and returns its exit code and stderr."""
        head = self.completed(seconds)
        return head.returncode, head.stderr

    def finished(self) -> int:
        self.finish()
        return self.ended()[0]

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a slurm-ft command and captures its output."""
        return run_command([SLURM_FT, *arguments], env=self.environment, cwd=self.folder)

    def inject(self, replica: int, kind: str, rank: int = 0) -> None:
        out = self.call("inject", str(self.paths.root), f"--replica={replica}", f"--rank={rank}", f"--kind={kind}")
        assert out.returncode == 0, out.stderr

    # --- inspecting the run ---

    @property
    def event_log(self) -> Path:
        return self.paths.events

    def exited(self) -> bool:
        """The head alone does not decide this: after a failover the run continues without it."""
        return bool(self._heads) and self.head.poll() is not None and not self.ours()

    def attempts(self, replica: int) -> list[tuple[int, str]]:
        """Returns the number and restart level of each attempt of a replica."""
        starts = self.events(Kind.RANKS_STARTED, replica)
        return [(event.data["attempt"], event.data["rung"]) for event in starts]

    def trains(self, replica: int, attempt: int = 1, rank: int = 0) -> int:
        """Waits until the attempt makes progress, and returns the pid of the rank."""

        def has_progressed() -> bool:
            return any(event.data["attempt"] == attempt for event in self.events(Kind.PROGRESSED, replica))

        self.wait_until(has_progressed, f"attempt {attempt} of replica {replica} trains")
        file = self.folder / f"pid-{replica}-{attempt}-{rank}"
        return int(self.wait_until(lambda: file.exists() and file.read_text()))

    def agent(self, replica: int) -> int:
        return int(self.until(Kind.AGENT_JOINED, replica).data["agent_pid"])

    def controller(self) -> int:
        return int(self.until(Kind.CONTROLLER_STARTED).data["pid"])

    def lighthouse(self) -> int:
        module = "slurm_ft.controller.lighthouse.server"
        return self.wait_until(lambda: [pid for pid, cmdline in self.ours() if module in cmdline])[0]

    def state(self) -> dict[str, Any]:
        """state.json, which lags the event log by up to a second while the run is alive."""
        self.wait_until(self.paths.state.exists)
        value: dict[str, Any] = json.loads(self.paths.state.read_text())
        return value

    def log(self, replica: int, attempt: int, rank: int = 0) -> str:
        """A rank's output, which lags its events while the run is alive, and may end within a line."""
        return self.paths.rank_log(replica, attempt, rank).read_text()

    def printed(self, text: str, replica: int, attempt: int) -> None:
        """Waits until the log of rank 0 has the text. A killed agent loses what is not there yet."""
        self.until_written(self.paths.rank_log(replica, attempt, 0), text)

    def ours(self) -> list[tuple[int, str]]:
        """Returns (pid, description) of the run's processes: those with the run folder on their command line (head,
        controller, Lighthouse), and those with the marker of one of its job steps."""
        processes = [(member.pid, member.marker) for member in local.members(f"{self.paths.root}#")]
        for name in os.listdir("/proc"):
            if not name.isdigit() or int(name) == os.getpid():
                continue
            try:
                argv = Path("/proc", name, "cmdline").read_bytes().decode(errors="replace").split("\0")
            except OSError:
                continue
            if lives(int(name)) and any(str(self.paths.root) in arg for arg in argv):
                processes.append((int(name), " ".join(argv)))
        return processes

    def all_gone(self, seconds: float = TIMEOUT) -> bool:
        """Waits until all processes of the run have exited, and returns True."""
        try:
            wait_until(lambda: not self.ours(), seconds, "no process of the run is left")
        except WaitTimeout as failure:
            commands = subprocess.getoutput(f"ps -ww -o pid,args -p {','.join(str(pid) for pid, _ in self.ours())}")
            raise WaitTimeout(f"{failure}\n{commands}") from None
        return True

    def close(self) -> list[tuple[int, str]]:
        """Kills the remaining processes and returns them."""
        remaining = self.ours()
        for head in self._heads:
            if head.poll() is None:
                head.kill()
        for pid, _ in self.ours():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        self.all_gone()
        for head in self._heads:
            _, stderr = head.communicate(timeout=STARTUP)
            print(f"slurm-ft exited with {head.returncode}; stderr:\n{stderr}")  # pytest shows this on failure
        return remaining


@contextmanager
def a_run(folder: Path) -> Iterator[Run]:
    """Yields a run, and checks afterwards that none of its processes remain."""
    run = Run(folder)
    try:
        yield run
        for head in run._heads:
            head.communicate(timeout=LEFTOVER_SECONDS)
        run.all_gone(LEFTOVER_SECONDS)
    finally:
        run.close()
