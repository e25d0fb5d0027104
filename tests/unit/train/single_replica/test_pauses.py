"""A rank's part in the snapshot for a planned move or a stop."""

from types import SimpleNamespace

import pytest

from slurm_ft.train.runtime import automatic
from slurm_ft.train.runtime.stopping import pause, sigterm

moving = pytest.importorskip("slurm_ft.train.single_replica.memory.moving")


class Store(dict):
    def add(self, key, amount):
        self[key] = self.get(key, 0) + amount
        return self[key]

    def set(self, key, value):
        self[key] = value

    def check(self, keys):
        return keys[0] in self


@pytest.fixture
def packets(monkeypatch):
    sent = []
    channel = SimpleNamespace(send=lambda type, **data: sent.append((type, data)), flush=lambda: None)
    monkeypatch.setattr(pause.progress, "channel", lambda: channel)
    monkeypatch.setattr(pause.progress, "send", channel.send)
    monkeypatch.setattr(moving, "report_phase", lambda phase: None)
    monkeypatch.setattr(moving, "_open", set())
    monkeypatch.setattr(sigterm, "watch", lambda: True)
    monkeypatch.setattr(sigterm, "received", False)
    monkeypatch.setattr(pause, "_command", {"id": "", "method": "", "number": 0})
    return sent


@pytest.mark.parametrize("is_keep_loop", [True, False])
def test_only_a_keep_loop_that_is_training_offers_a_snapshot_for_a_stop(packets, monkeypatch, is_keep_loop):
    monkeypatch.setattr(automatic, "script_keeps_state", is_keep_loop)
    state = moving.MovingState({})
    state.open()
    assert packets == [("can_pause", {"method": "snapshot"})]
    assert not state.due(1) and not state.due(2)
    state.close()
    offers = [{"method": "stop"}, {"method": "stop", "withdrawn": True}]
    assert [data for _, data in packets[1:]] == (offers if is_keep_loop else [])


def test_stop_needs_no_copy_and_holds_the_rank_until_its_script_gets_sigterm(packets, monkeypatch):
    monkeypatch.setattr(sigterm, "is_handled_by_script", lambda: True)
    monkeypatch.setattr(pause, "time", SimpleNamespace(sleep=lambda _: setattr(sigterm, "received", True)))
    state = moving.MovingState({})
    state.open()
    pause.receive({"id": "s", "method": pause.STOP, "number": 1})
    assert state.due(5) == "s"
    state.complete("s", 5, lambda needs_copy: "there is no neighbor" if needs_copy else "")
    assert packets[-1] == ("paused", {"id": "s", "step": 5, "error": ""}) and sigterm.received
    assert state.due(6) == ""


@pytest.mark.parametrize(("seen_by", "expected"), [((0, 1), "move"), ((0,), "")])
def test_ranks_agree_although_they_learn_at_different_steps_that_a_move_is_off(monkeypatch, seen_by, expected):
    store = Store()
    monkeypatch.setattr(moving, "replica_store", lambda: store)
    ranks = [moving._Agreement(), moving._Agreement()]
    for step in (1, 2):
        assert not any(ranks[rank].reached("move", step, 2) for rank in seen_by)
    assert [ranks[0].reached("move", 3, 2), ranks[1].reached("", 3, 2)] == [expected] * 2
