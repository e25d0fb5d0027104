"""How `slurm-ft run` in a batch script handles the time limit, with fake Slurm commands.

srun runs its program locally, and squeue prints a time that the test sets. tests/clusters/slurm/test_scripts.py covers
the same on a real Slurm.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.support.watched_run import WatchedRun

COMMANDS = {
    "srun": 'while [[ $1 == --* ]]; do shift; done; SLURMD_NODENAME=here SLURM_STEP_ID=0 SLURM_PROCID=0 exec "$@"',
    "squeue": '[[ "$*" == *--steps* ]] || echo "7|7|RUNNING|None|1|here|10:00|$(cat {0}/left)|0|1|0|"',
    "scontrol": 'case "$*" in *batch_script*) cat {0}/slurm_script;; *node*) echo NodeAddr=127.0.0.1;; esac',
    "scancel": ":",
}
JOB = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "here", "SLURM_JOB_NUM_NODES": "1", "SLURM_JOB_CPUS_PER_NODE": "2",
       "SLURMD_NODENAME": "here", "SLURM_JOB_NAME": "job"}  # fmt: skip
PROGRAM = """
import time
from slurm_ft.train import report

for step in range(1, 6000):  # longer than a test may take
    report(step)
    time.sleep(0.1)
"""


class Script(WatchedRun):
    """A running batch script. `left` is the remaining time that squeue reports."""

    def __init__(self, folder: Path, header: str, lines: str, left: str = "9:00", **variables: str) -> None:
        self.folder = folder
        self.set_time_left(left)
        (folder / "p.py").write_text(PROGRAM)
        (folder / "slurm_script").write_text(f"#!/bin/bash\n#SBATCH {header}\n{lines}\n")
        (folder / "bin").mkdir()
        for name, text in COMMANDS.items():
            (folder / "bin" / name).write_text(
                f'#!/bin/bash\necho "{name} $*" >> {folder}/calls\n{text.replace("{0}", str(folder))}\n'
            )
            (folder / "bin" / name).chmod(0o755)
        inherited = {name: os.environ[name] for name in ("HOME", "PYTHONPATH") if name in os.environ}
        path = f"{folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        with open(folder / "out", "wb") as out:
            self.process = subprocess.Popen(
                ["bash", str(folder / "slurm_script")], cwd=folder, env={**inherited, **JOB, **variables, "PATH": path},
                stdout=out, stderr=out, start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # tests may run in the background
            )  # fmt: skip
        self.until(Kind.PROGRESSED)

    def set_time_left(self, text: str) -> None:
        (self.folder / "new").write_text(text)
        os.replace(self.folder / "new", self.folder / "left")  # squeue may read it at any time

    @property
    def event_log(self) -> Path:
        return self.folder / "runs/job-7/events.jsonl"

    def exited(self) -> bool:
        return self.process.poll() is not None

    def end(self) -> tuple[int, str]:
        """Waits for the script, and returns its exit code and output."""
        try:
            self.wait_until(self.exited, "the script ends")
            return self.process.returncode, (self.folder / "out").read_text()
        finally:
            if not self.exited():
                os.killpg(self.process.pid, signal.SIGKILL)


@pytest.mark.parametrize("name", ["USR1", "SIGUSR2", "ALRM", "TERM"])
def test_configured_signal_is_the_time_limit_warning(tmp_path: Path, name: str) -> None:
    script = Script(tmp_path, f"--signal=B:{name}@120", "exec slurm-ft run -- python p.py", left="3:00")
    os.kill(script.process.pid, signal.Signals[f"SIG{name.removeprefix('SIG')}"])
    code, out = script.end()
    assert code == 75 and "the time limit or a preemption is near" in out
    assert "scontrol requeue 7" in (tmp_path / "calls").read_text()


@pytest.mark.parametrize("requeue", ["", "--requeue"])
def test_script_that_copies_at_the_time_limit_is_requeued_only_on_request(tmp_path, requeue):
    lines = "trap 'kill -USR1 $!; wait $!; cp p.py copy' USR1\nslurm-ft run -- python p.py &\nwait"
    script = Script(tmp_path, f"--signal=B:USR1@120 {requeue}", lines)
    os.kill(script.process.pid, signal.SIGUSR1)
    _, out = script.end()
    assert "run ended with exit code 75" in out
    assert ("scontrol requeue 7" in (tmp_path / "calls").read_text()) == bool(requeue)
    assert ("this run assumes --no-requeue" in out) != bool(requeue)


def test_early_sigterm_stops_the_run_even_if_it_is_the_warning_signal(tmp_path: Path) -> None:
    script = Script(tmp_path, "--signal=B:TERM@120", "exec slurm-ft run -- python p.py")
    os.kill(script.process.pid, signal.SIGTERM)
    assert script.end()[0] == 143


def test_without_exec_a_timer_warns_and_follows_an_extended_limit(
    tmp_path: Path,
) -> None:
    lines = "trap 'echo heard' USR2\nslurm-ft run -- python p.py\nexit $?"
    script = Script(tmp_path, "--signal=B:USR2@60", lines, left="2:03")
    script.set_time_left("2:05")  # the limit is extended before the timer fires
    script.wait_until(lambda: (tmp_path / "calls").read_text().count("squeue --noheader --states=all") >= 2)
    assert not script.events(Kind.STOP_REQUESTED)
    script.set_time_left("2:00")
    code, out = script.end()
    assert code == 75 and "does not handle the time limit warning" in out
    assert "run ended with exit code 75" in out  # the events are in the job's log


def test_tail_copies_rank_output_to_the_job_log(tmp_path: Path) -> None:
    (tmp_path / "say.py").write_text("print('a word of rank 0', flush=True)\n")
    script = Script(tmp_path, "-N 1", "exec slurm-ft run --tail 0/0 -- python -c 'import say, p'", SLURM_STEPMGR="here")
    os.kill(script.process.pid, signal.SIGTERM)
    _, out = script.end()
    assert "a word of rank 0" in out and "losing that node ends the run" in out
