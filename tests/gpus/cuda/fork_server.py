"""Runs each scenario in a fork of a process that has imported torch, which takes longer than most scenarios.

That process must not initialize CUDA, or its forks could not use it.
"""

import contextlib
import json
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
FORK = multiprocessing.get_context("fork")
TIMEOUT = 90


def start(function, *args):
    process = FORK.Process(target=function, args=args)
    process.start()
    return process


def exit_code(process):
    process.join(TIMEOUT)
    return process.exitcode


def die():
    os.kill(os.getpid(), signal.SIGKILL)


class Server:
    """Starts `module`, which calls `serve`. Use it as a context manager."""

    def __init__(self, module, environ, python=sys.executable):
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            [python, "-m", module], cwd=ROOT, env=environ, stdin=pipe, stdout=pipe, text=True
        )

    def __enter__(self):
        return self

    def __exit__(self, *details):
        self._process.__exit__(*details)

    def run(self, log, scenario, variables=None):
        """Returns the exit code and the output of a scenario, which is a function's name followed by its arguments."""
        print(json.dumps([str(log), variables or {}, *scenario]), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline()), log.read_text(errors="replace")


def serve(functions):
    """Reads scenarios from stdin, and prints their exit codes. `functions` maps the names to the scenarios."""

    def run(log, variables, name, *args):
        os.setpgid(0, 0)
        os.environ.update(variables)
        with open(log, "a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        try:
            functions[name](*args)
        finally:
            for child in FORK.active_children():
                child.kill()

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for line in sys.stdin:
        scenario = start(run, *json.loads(line))
        print(json.dumps(exit_code(scenario)), flush=True)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(scenario.pid, signal.SIGKILL)
