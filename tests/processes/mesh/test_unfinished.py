"""A program fails if it has overlooked the failure that cut its training short, however its mesh is closed."""

import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from slurm_ft import Allocation, Cluster, Policy, Run
from slurm_ft.errors import UsageError
from slurm_ft.mesh import as_rank
from slurm_ft.train.runtime import progress
from tests.processes.local.running import run_command
from tests.support.waiting import STARTUP, wait_until

pytestmark = pytest.mark.usefixtures("pickled_by_value")
both_kinds = pytest.mark.parametrize("restart", ["replica", "process"])
UNFINISHED = r"(?s)training unfinished.*SIGKILL.*check\(\)"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(dies=True):
    with as_rank():
        Path("entered").touch()
        if dies and os.environ["RANK"] == "0":
            signal.raise_signal(signal.SIGKILL)
        time.sleep(600)


@both_kinds
def test_the_end_of_the_block_raises(restart):
    mesh = Allocation.local().processes({"gpu": 2}, restart=restart, folder="runs")
    with pytest.raises(UsageError, match=UNFINISHED) as raised, mesh:
        mesh.call(train).get(STARTUP)
    assert raised.value.exit_code == Run.attach(mesh.folder).exit_code == 1
    mesh.stop()  # it raises only once


@pytest.mark.parametrize("close", [lambda mesh: mesh.stop(), lambda mesh: sys.exit(0)], ids=["stop", "exit"])
def test_other_ends_raise(close):
    with pytest.raises(UsageError, match=UNFINISHED), Allocation.local().processes() as mesh:
        mesh.call(train).get(STARTUP)
        close(mesh)


def test_an_evaluation_is_no_retry_although_both_are_partials():
    def evaluate():
        with as_rank():
            pass

    with pytest.raises(UsageError, match=UNFINISHED), Allocation.local().processes() as mesh:
        mesh.call(partial(train, True)).get(STARTUP)
        mesh.call(partial(evaluate)).get(STARTUP).check()


def test_a_launched_job_fails_although_it_never_closes_its_mesh():
    def main(allocation):
        return allocation.split(training=1)["training"].processes(restart="replica").call(train).get()

    with pytest.raises(Exception, match=UNFINISHED):
        Cluster("local").launch(main, nodes=1).result()


def test_the_allocation_raises_for_a_run_that_has_failed_earlier():
    with pytest.raises(UsageError, match="the same failure") as raised, Allocation.local() as allocation:
        mesh = allocation.processes(restart="replica", policy=Policy(same_failures=1))
        mesh.call(train).get(STARTUP)
        wait_until(lambda: "stopped" in repr(mesh), STARTUP)
        allocation.processes()
    assert raised.value.exit_code == 93


NEVER_CLOSES = """
import atexit, os, sys
atexit.register(print, "cleaned up")
from slurm_ft.mesh import Allocation, as_rank

def train():
    with as_rank():
        os.kill(os.getpid(), 9)

Allocation.local().processes(restart=sys.argv[1]).call(train).get()
notes = open("notes", "w")
notes.write("buffered")
"""


@both_kinds
def test_a_script_that_never_closes_its_mesh_fails_after_its_cleanup(restart):
    done = run_command([sys.executable, "-c", NEVER_CLOSES, restart])
    assert (done.returncode, done.stdout, Path("notes").read_text()) == (1, "cleaned up\n", "buffered")
    assert "check()" in done.stderr


@both_kinds
def test_a_program_may_give_up(restart):
    with Allocation.local() as allocation, allocation.processes(restart=restart) as mesh:
        assert mesh.call(train).get(STARTUP).failed()


@both_kinds
def test_a_requested_restart_is_no_failure(restart):
    with Allocation.local().processes({"gpu": 2}, restart=restart) as mesh:
        mesh.call(train, dies=False)
        wait_until(Path("entered").exists, STARTUP)
        mesh.restart().get(STARTUP)


def test_a_handler_may_accept_the_loss():
    with Allocation.local().processes({"gpu": 2}) as mesh:
        mesh.on_failure(lambda failure: True)
        mesh.call(train).get(STARTUP)


def test_a_torchft_peer_may_finish_the_training():
    def finish():
        with as_rank():
            progress.send("commit", step=0, committed=True, quorum_id=1)

    with Allocation.local(2).processes(replicas=2) as mesh:
        mesh.slice(replica=1).call(train).get(STARTUP)
        mesh.slice(replica=0).call(finish).get(STARTUP)
