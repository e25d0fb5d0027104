"""Ctrl-C in `slurm-ft submit` prompts on a terminal, and otherwise detaches from the run."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from multiprocessing.connection import wait

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON, SLURM_FT, Run
from tests.support.waiting import STARTUP, wait_until


@pytest.fixture
def argv(run: Run) -> Iterator[list[str]]:
    yield [SLURM_FT, "submit", "--cluster=local", f"--run-dir={run.paths.root}", "--", PYTHON, str(run.program)]
    run.paths.stop.touch()
    run.until(Kind.RUN_ENDED)


def restore_sigint() -> None:
    """A shell ignores SIGINT in background commands, and children of pytest would inherit that."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def test_interrupt_without_a_terminal_detaches(argv: list[str], run: Run) -> None:
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
    submit = subprocess.Popen(argv, env=run.environment, preexec_fn=restore_sigint, **pipes)
    wait_until(lambda: run.events(Kind.PROGRESSED), STARTUP, exited=lambda: submit.poll() is not None)
    submit.send_signal(signal.SIGINT)
    _, text = submit.communicate(timeout=STARTUP)
    assert submit.returncode == 130
    assert b"detached from the run; reattach with `slurm-ft status" in text
    assert not run.events(Kind.RUN_ENDED)


def test_interrupt_on_a_terminal_prompts_and_can_stop_the_run(argv: list[str], run: Run) -> None:
    child, terminal = pty.fork()
    if child == 0:
        restore_sigint()
        os.execve(argv[0], argv, run.environment)
    shown = read_until(terminal, b"TRAINING")
    os.write(terminal, b"\x03")
    shown = read_until(terminal, b"keep watching?")
    assert shown.count(b"stop the run, leave it running") == 1
    os.write(terminal, b"stop\n")
    read_until(terminal, b"ended with exit code 143")
    _, status = os.waitpid(child, 0)
    os.close(terminal)
    assert os.waitstatus_to_exitcode(status) == 143


def read_until(terminal: int, text: bytes) -> bytes:
    """Returns the terminal's output once it contains `text`."""
    shown = bytearray()

    def is_shown() -> bool:
        if wait([terminal], 0):
            shown.extend(os.read(terminal, 4096))
        return text in shown

    try:
        wait_until(is_shown, STARTUP, f"{text!r} on the terminal")
    finally:
        print(f"the terminal shows: {bytes(shown[-2000:])!r}")  # pytest shows this on failure
    return bytes(shown)
