"""When the workers and actors of a mesh end, and what they leave."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from slurm_ft.launch.local.launcher import members
from slurm_ft.mesh import Actor, ActorError, endpoint
from tests.support.waiting import wait_until

CLIENT = """
import os, sys, time
from slurm_ft import Allocation

def train(path):
    while True:
        with open(path, "a") as file:
            file.write("x")
        time.sleep(0.1)

async def pid():
    return os.getpid()

mesh = Allocation.local().processes(folder=".")
before = mesh.call_one(pid).get(60)
mesh.broadcast(train, os.path.abspath("steps"))
print(mesh.folder, flush=True)
input()
if mesh.call_one(pid).get(60) == before and os.fork() == 0:  # a data loader's worker keeps the sockets open
    print("the same worker", flush=True)
sys.stdin.read()
os._exit(0)
"""


def test_workers_outlast_a_pause_of_the_client_but_not_its_death(tmp_path):
    steps = tmp_path / "steps"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", CLIENT], cwd=tmp_path, **pipes) as client:
        try:
            folder = client.stdout.readline().strip()
            wait_until(steps.exists)
            client.send_signal(signal.SIGSTOP)
            wait_until(lambda: steps.stat().st_size > 130, 60)  # longer than a node may be silent
            client.send_signal(signal.SIGCONT)
            print(file=client.stdin, flush=True)
            assert client.stdout.readline() == "the same worker\n"
            assert members(f"{folder}#")
        finally:
            client.kill()
        wait_until(lambda: not members(f"{folder}#"))


class Writer(Actor):
    def __init__(self, path):
        self.file = path.open("w")
        self.file.write("a row")

    @endpoint
    def idle(self):
        pass

    @endpoint
    def refer_to_itself(self):
        self.callback = self.idle

    @endpoint
    async def start_task(self):
        self.task = asyncio.create_task(self.wait())

    async def wait(self):
        await asyncio.sleep(600)


@pytest.mark.cold
@pytest.mark.parametrize("name", ["idle", "refer_to_itself", "start_task"])
def test_stop_lets_actors_finish_their_files(make_mesh, tmp_path, caplog, name):
    mesh = make_mesh(1, 1)
    getattr(mesh.spawn("writer", Writer, tmp_path / "rows"), name).call_one().get(60)
    mesh.stop(grace=30)
    assert (tmp_path / "rows").read_text() == "a row"
    assert "killed" not in caplog.text


def test_stop_names_the_workers_that_it_kills(make_mesh, tmp_path, caplog):
    mesh = make_mesh(1, 1)
    mesh.broadcast(lambda: (tmp_path / "busy").touch() or time.sleep(600))
    wait_until((tmp_path / "busy").exists)
    mesh.stop(grace=0.1)
    assert "killed busy processes" in caplog.text and f"{mesh.point(0)} on local0" in caplog.text


class Loader(Actor):
    def __init__(self, path):
        self.text = path.read_text()

    @endpoint
    def read(self):
        return self.text


def test_constructor_that_fails_in_a_restart_is_supervised(make_mesh, tmp_path):
    state = tmp_path / "state"
    state.touch()
    mesh = make_mesh(1, 1)
    loader = mesh.spawn("loader", Loader, state)
    loader.initialized.get(60).check()
    failures = []

    @mesh.on_failure
    def repair(failure):
        state.write_text("restored")
        failures.append(failure)

    state.unlink()
    mesh.restart()
    wait_until(lambda: failures)
    assert loader.read.call_one().get(60) == "restored"
    assert failures[0].code == 1 and "FileNotFoundError" in Path(failures[0].log).read_text()


def test_actor_that_never_worked_is_logged_once_and_does_not_break_restarts(make_mesh, tmp_path, caplog):
    mesh = make_mesh(1, 2)
    loader = mesh.spawn("loader", Loader, tmp_path / "missing")
    mesh.call(os.getpid).get(60).check()
    assert caplog.text.count("cannot create loader (Loader)") == 1
    assert "FileNotFoundError" in mesh.logs().item(gpu=1).read_text()
    mesh.restart().get(60)
    assert [type(error) for _, error in loader.read.call().get(60).failed()] == [ActorError] * 2
