"""Saves the imports of torch in real runs, by forking zygotes from processes that have already done them.

pytest starts one server (server.py) for each of its `--jobs`, so that no test waits for the imports of another.
`scripts/test` installs warm_start.pth, with which an interpreter that starts as a zygote hands itself over to that
server (client.py). Without that file, zygotes import torch themselves.

A warm zygote runs the product's code, with the environment, files and signals that the agent gave it. But it is not a
descendant of the agent, so `slurm-ft inject` cannot freeze it with its node, and its ranks do not finalize their
globals at exit. Mark tests that need either, and tests of the zygote itself, with `pytest.mark.cold`. Only those tests
have zygotes behind wrappers and launchers.
"""

import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from slurm_ft.util.processes import die_with_parent
from tests.support.plugins.warm import client
from tests.support.plugins.worker import SLOT

ENVIRON_ROOM = 100_000
"""Bytes of /proc/PID/environ that a zygote can overwrite with its own variables."""
ADDRESS = f"slurm-ft-warm-{uuid.uuid4().hex}"


def environment(slot=0):
    """Returns the variable that leads zygotes to a server."""
    return {client.VARIABLE: f"{client.__file__}@{ADDRESS}-{slot}"}


def start_server(slot=0, log=None):
    with client.new_socket() as listener:
        listener.bind(f"\0{ADDRESS}-{slot}")
        listener.listen(64)
        return subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("server.py")), str(listener.fileno())],
            env={**os.environ, "ROOM": "." * ENVIRON_ROOM},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
            start_new_session=True,
            preexec_fn=die_with_parent(os.getpid(), signal.SIGKILL),
        )


@pytest.hookimpl(tryfirst=True)  # before the fixtures copy the environment
def pytest_runtest_setup(item):
    if item.get_closest_marker("cold"):
        os.environ.pop(client.VARIABLE, None)
        return
    os.environ.update(environment(item.config.stash.get(SLOT, 0)))


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session):
    """The servers belong to the main process, so that their templates outlast the workers."""
    slots = session.config.getoption("--jobs") or 1
    folder = session.config._tmp_path_factory.getbasetemp()
    with open(folder / "warm-servers.log", "a") as log:
        servers = [start_server(slot, log) for slot in range(slots)]
    try:
        return (yield)
    finally:
        for server in servers:
            server.kill()
            server.wait()
