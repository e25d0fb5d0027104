"""The snapshot that a `keep` loop takes for a stop, with the real controller and agents on the virtual cluster."""

import os
import signal

import pytest

from slurm_ft.controller.checkpoints.last_write import LastWrite
from slurm_ft.core.events import Kind
from slurm_ft.core.saves import NO_SNAPSHOT_IN_TIME, NOT_HANDLED, STOP
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.train.runtime import progress
from tests.simulations.virtual import programs
from tests.simulations.virtual.cluster import training
from tests.simulations.virtual.kernel import sleep, this_process, wait_until


class Loop:
    """Its ranks act on a request at the end of a step. `saves` says whether it has `on_save`."""

    def __init__(self, monkeypatch):
        self.step_seconds = 2.0
        self.saves = False
        self.hung_rank = None
        self.commands = {}  # by process and type
        monkeypatch.setattr(programs.Training, "rank", lambda model, process: self.rank(process))
        monkeypatch.setattr(progress, "COMMANDS", dict.fromkeys(("pause", "save"), self.receive))

    def receive(self, packet):
        self.commands[this_process(), packet["type"]] = packet

    def rank(self, process):
        send = programs.connect_to_agent().send
        rank = int(os.environ["RANK"])
        send("can_pause", method=STOP)
        if self.saves:
            send("can_save", every="", keep=0)
        while rank != self.hung_rank:
            sleep(self.step_seconds - process.kernel.now % self.step_seconds)
            step = round(process.kernel.now / self.step_seconds)
            if pause := self.commands.get((process, "pause")):
                send("paused", id=pause["id"], step=step, error="")
                break
            send("progress", step=step)
            if save := self.commands.pop((process, "save"), None):
                sleep(5.0)
                kind = {"own": False, "final": False, "all_ranks": True, "files": "", "format": ""}
                send("checkpoint", id=save["id"], step=7, ended=True, wrote=True, path="", error="", **kind)
        wait_until(lambda: False, [])


@pytest.fixture
def loop(monkeypatch):
    return Loop(monkeypatch)


def results(cluster):
    (paused,) = cluster.events(Kind.SAVE_PAUSED)
    (ended,) = cluster.events(Kind.SAVE_ENDED)
    (ending,) = cluster.events(Kind.STEP_ENDING)
    assert paused.t <= ended.t <= ending.t
    return paused, ended


@pytest.mark.parametrize("step_seconds", [2.0, 50.0])
def test_stop_waits_until_all_nodes_have_their_snapshot(loop, step_seconds):
    loop.step_seconds = step_seconds
    with training(1, 1, hosts=2) as cluster:
        cluster.paths.stop.touch()
        assert cluster.ended() == 143
        paused, ended = results(cluster)
        assert paused.data["step"] and not paused.data["error"]
        assert (ended.data["complete"], ended.data["why"]) == (False, NOT_HANDLED)  # storage does not have it yet


def test_snapshot_follows_the_own_checkpoint_of_a_script(loop):
    loop.saves = True
    with training(1, 1, hosts=2) as cluster:
        cluster.paths.save.touch()
        cluster.until(lambda: cluster.events(Kind.SAVE_ENDED, complete=True))
        assert not [kind for _, kind in loop.commands if kind == "pause"]
        cluster.paths.stop.touch()
        assert cluster.ended() == 143
        assert len(cluster.events(Kind.SAVE_ENDED, complete=True)) == 2
        assert cluster.events(Kind.SAVE_PAUSED, error="")[0].t > cluster.events(Kind.SAVED)[-1].t


def test_new_controller_goes_on_waiting_for_the_snapshot(loop):
    loop.step_seconds = 30.0
    with training(1, 1, hosts=2) as cluster:
        cluster.paths.stop.touch()
        cluster.until(lambda: len(cluster.events(Kind.SAVE_ASKED)) == 2)
        cluster.signal(signal.SIGKILL, "controller")
        assert cluster.ended() == 143
        assert not results(cluster)[0].data["error"]


def test_new_controller_knows_the_step_of_the_snapshot(loop, monkeypatch):
    known = {}  # by the controller's PID

    def may_end(last_write, code):
        known[os.getpid()] = dict(last_write.background.states.paused_at_stop)
        return len(known) > 1

    monkeypatch.setattr(LastWrite, "may_end", may_end)
    with training(1, 1, hosts=2) as cluster:
        cluster.paths.stop.touch()
        cluster.until(lambda: known)
        cluster.wait(1.0)
        cluster.signal(signal.SIGKILL, "controller")
        assert cluster.ended() == 143
        assert list(known.values()) == 2 * [{0: results(cluster)[0].data["step"]}]


def test_stop_gives_up_on_a_hung_rank(loop):
    with training(1, 1, hosts=2) as cluster:
        loop.hung_rank = 1
        cluster.wait(3.0)
        cluster.paths.stop.touch()
        assert cluster.ended() == 143
        assert cluster.events(Kind.SAVE_ENDED)[0].data["why"] == NO_SNAPSHOT_IN_TIME


@pytest.mark.parametrize(("hung_rank", "error"), [(None, ""), (1, NO_SNAPSHOT_IN_TIME)])
def test_preemption_leaves_the_keepers_a_part_of_the_grace_time(loop, hung_rank, error):
    with training(1, 1, hosts=2) as cluster:
        loop.hung_rank = hung_rank
        cluster.wait(3.0)
        grace_ends = cluster.now + 40
        cluster.slurm.preempt(grace_ends)
        assert cluster.ended() == EXIT_TRY_AGAIN
        paused, ended = results(cluster)
        assert paused.data["error"] == error and ended.t < grace_ends - 10
