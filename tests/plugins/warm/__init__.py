"""Saves the imports of torch in real runs, by forking zygotes from processes that have already done them.

Each pytest process starts a server (server.py). `scripts/test` installs warm_start.pth, with which an interpreter that
starts as a zygote hands itself over to that server (client.py). Without that file, zygotes import torch themselves.

A warm zygote runs the product's code, with the environment, files and signals that the agent gave it. But it is not a
descendant of the agent, so `slurm-ft inject` cannot freeze it with its node. Mark such tests, and tests of the zygote
itself, with `pytest.mark.cold`. Only those tests have zygotes behind wrappers and launchers.
"""

import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from slurm_ft.util.processes import die_with_parent
from tests.plugins.warm import client

ENVIRON_ROOM = 100_000
"""Bytes of /proc/PID/environ that a zygote can overwrite with its own variables."""
ADDRESS = f"slurm-ft-warm-{uuid.uuid4().hex}"
SERVER = pytest.StashKey[subprocess.Popen]()


def start_server():
    with client.new_socket() as listener:
        listener.bind(f"\0{ADDRESS}")
        listener.listen(64)
        return subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("server.py")), str(listener.fileno())],
            env={**os.environ, "ROOM": "." * ENVIRON_ROOM},
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
            preexec_fn=die_with_parent(os.getpid(), signal.SIGKILL),
        )


@pytest.hookimpl(tryfirst=True)  # before the fixtures copy the environment
def pytest_runtest_setup(item):
    if item.get_closest_marker("cold"):
        os.environ.pop(client.VARIABLE, None)
        return
    if SERVER not in item.config.stash:
        item.config.stash[SERVER] = start_server()
    os.environ[client.VARIABLE] = f"{client.__file__}@{ADDRESS}"


def pytest_unconfigure(config):
    if server := config.stash.get(SERVER, None):
        server.kill()
        server.wait()
