"""Checkpoint requests inside a rank, and the choice of the checkpoint to resume from."""

from __future__ import annotations

import errno
import json
import os
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.train import last_save
from slurm_ft.train.recovery import pending_checkpoint
from slurm_ft.train.recovery.pending_checkpoint import MAX_ERROR_LENGTH
from slurm_ft.train.recovery.saver import Saver
from slurm_ft.train.replicas.lighthouse import LighthouseStatus
from slurm_ft.train.replicas.optimizer.writers import FailedWrites
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD
from tests.unit.train.fake_store import Store


class Wire:
    """Records the results of requested checkpoints."""

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []

    def send(self, kind: str, **fields: Any) -> None:
        if kind == "checkpoint" and fields["ended"] and not fields["own"]:
            self.sent.append({name: fields[name] for name in ("id", "step", "path", "wrote", "error")})

    def flush(self) -> None:
        pass


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> Wire:
    wire = Wire()
    monkeypatch.setattr(progress, "channel", lambda: wire)
    return wire


def test_single_rank_answers_a_request_once(wire: Wire) -> None:
    saver = Saver(0, 1)
    steps = []
    saver.runner.callback = lambda step: steps.append(step) or f"/ckpt/{step}"
    saver.runner.at_step(1)
    saver.receive_request({"id": "a"})
    saver.runner.at_step(2)
    saver.receive_request({"id": "a"})  # said again by a controller that has not got the answer
    saver.runner.at_step(3)
    assert steps == [2]
    assert wire.sent == [{"id": "a", "step": 2, "path": "/ckpt/2", "wrote": True, "error": ""}]


@pytest.mark.parametrize(
    ("quorum", "saved_step"),
    [({"peer": 49}, 51), ({}, 15), ({"peer": 3}, 15), ({"own": 14, "peer": 15}, 15)],
    ids=["left behind", "no quorum", "peer is older", "member"],
)
def test_replica_that_was_left_behind_saves_after_its_heal(wire, monkeypatch, quorum, saved_step):
    status = LighthouseStatus(quorum)
    saver = Saver(0, 1)
    saver.runner.callback = lambda step: "/ckpt/latest"
    saver.receive_request({"id": "a"})
    for step in (15, 51):
        monkeypatch.setattr(managers, "is_left_behind", lambda step=step: status.has_passed("own", step))
        saver.runner.at_step(step)
    assert [answer["step"] for answer in wire.sent] == [saved_step]


class NoException(BaseException):
    """As torch's CheckpointException."""


@pytest.mark.parametrize("failure", [NoException("full " * 1000), ValueError("full")])
def test_callback_error_is_reported_and_truncated(wire: Wire, failure: BaseException) -> None:
    def save(step: int) -> str:
        raise failure

    saver = Saver(0, 1)
    saver.runner.callback = save
    saver.receive_request({"id": "a"})
    saver.runner.at_step(1)
    assert wire.sent[0]["error"].startswith(f"{type(failure).__name__}: full")
    assert len(wire.sent[0]["error"]) <= MAX_ERROR_LENGTH


def test_callback_result_need_not_be_a_path(wire: Wire) -> None:
    saver = Saver(0, 1)
    saver.runner.callback = lambda step: object()  # type: ignore[assignment, return-value]  # as dcp.save gives Metadata
    saver.receive_request({"id": "a"})
    saver.runner.at_step(1)
    assert (wire.sent[0]["path"], wire.sent[0]["wrote"]) == ("", True)


def test_closed_store_does_not_stop_training(wire: Wire) -> None:
    class Gone(Store):
        def check(self, keys: list[str]) -> bool:
            raise RuntimeError("Connection reset by peer")

    saver = Saver(1, 2, Gone)
    saver.runner.callback = str
    saver.runner.at_step(1)
    assert wire.sent == []


def test_independent_replicas_resume_from_their_own_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = {"step": 18, "path": "", "t": 1.0, "parts": {"0": [20, ""], "1": [18, str(tmp_path)]}}
    (tmp_path / "saved.json").write_text(json.dumps({"saves": [save]}))
    found = []
    for replica in ("0", "1"):
        monkeypatch.setenv("SLURM_FT_REPLICA", replica)
        found.append(last_save(tmp_path))
    assert [(save.step, save.path) for save in found if save] == [(20, ""), (18, str(tmp_path))]


def test_checkpoint_that_a_later_write_has_torn_is_passed_over(tmp_path: Path) -> None:
    (tmp_path / "20.pt").write_bytes(b"a whole file")
    (tmp_path / "40.pt").touch()
    saves = [{"step": step, "path": str(tmp_path / f"{step}.pt"), "t": 1.0} for step in (20, 40)]
    (tmp_path / "saved.json").write_text(json.dumps({"saves": saves}))
    assert last_save(tmp_path).step == 20


def test_failed_checkpoint_does_not_stop_training(wire: Wire) -> None:
    def full(step: int) -> str:
        raise OSError("no space")

    saver = Saver(0, 1)
    saver.runner.callback = full
    saver.receive_request({"id": "a"})
    saver.runner.at_step(5)
    assert wire.sent[0]["error"] == "OSError: no space" and not wire.sent[0]["wrote"]


@pytest.mark.parametrize("first", [0, 1], ids=["rank 0 steps first", "rank 1 steps first"])
def test_ranks_save_at_the_same_step(wire: Wire, first: int) -> None:
    """A rank ahead of its peer in a collective save would wait for it for ever."""
    store = Store()
    ranks = [Saver(rank, 2, lambda: store) for rank in (0, 1)]
    saves: dict[int, list[int]] = {0: [], 1: []}
    for step in range(1, 12):
        if step in (3, 8):
            ranks[0].receive_request({"id": f"s{step}"})
        if step in (4, 9):
            ranks[1].receive_request({"id": f"s{step - 1}"})
        for rank in (first, 1 - first):
            if ranks[rank].due():
                saves[rank].append(step)
                ranks[rank].answer(step, "", True, "")
    assert saves[0] == saves[1] == [3 + STEPS_AHEAD, 8 + STEPS_AHEAD]
    assert [(sent["id"], sent["step"]) for sent in wire.sent] == [("s3", 5), ("s3", 5), ("s8", 10), ("s8", 10)]


def test_resumes_from_the_newest_existing_checkpoint(tmp_path: Path) -> None:
    (tmp_path / "step_400").mkdir()
    saves = [{"step": 400, "path": f"{tmp_path}/step_400", "t": 1.0}, {"step": 437, "path": "/gone/step_437", "t": 2.0}]
    (tmp_path / "saved.json").write_text(json.dumps({"schema": 1, "saves": saves}))
    found = last_save(tmp_path)
    assert found is not None and found.step == 400


@pytest.mark.parametrize("text", [None, "", "{", "[]", '{"saves": 3}'])
def test_missing_or_corrupt_index_means_no_checkpoint(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "saved.json").write_text(text)
    assert last_save(tmp_path) is None


def test_api_does_nothing_outside_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    from slurm_ft import train

    monkeypatch.setattr(progress, "channel", lambda: None)
    train.on_save(lambda step: None)
    assert not train.save_requested()
    train.saved(3)


def test_checkpoint_is_flushed_before_it_is_reported(
    wire: Wire, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "model.pt").touch()
    reports_at_flush = {}

    def fsync(descriptor: int) -> None:
        reports_at_flush[os.readlink(f"/proc/self/fd/{descriptor}")] = len(wire.sent)

    monkeypatch.setattr(os, "fsync", fsync)
    saver = Saver(0, 1)
    saver.runner.callback = lambda step: tmp_path
    saver.receive_request({"id": "a"})
    saver.runner.at_step(1)
    assert reports_at_flush == {str(tmp_path / "model.pt"): 0, str(tmp_path): 0, str(tmp_path.parent): 0}
    assert [report["error"] for report in wire.sent] == [""]


def test_slow_flush_lets_training_continue_and_its_failure_fails_the_checkpoint(
    wire: Wire, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server_answers = threading.Event()

    def fsync(descriptor: int) -> None:
        server_answers.wait()
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(pending_checkpoint, "FLUSH_PATIENCE", 0.0)
    saver = Saver(0, 1)
    saver.receive_request({"id": "a"})
    assert saver.due(1)
    flushed = pending_checkpoint.flush_briefly(str(tmp_path))
    saver.answer(1, str(tmp_path), True, "", flushed=flushed)
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "checkpoint-flush"]
    reported_early = list(wire.sent)
    server_answers.set()
    thread.join()
    assert reported_early == []
    assert not pending_checkpoint.is_flushed(flushed)
    (report,) = wire.sent
    assert "not flushed to disk: OSError: [Errno 122] Disk quota exceeded" in report["error"]


def test_failed_write_changes_the_writer_only_of_its_series_and_between_writes():
    failed = FailedWrites()
    first = Future()
    second = Future()
    failed.track("/step-9", first, is_requested=True)
    first.set_exception(OSError())
    failed.track("/step-10", second, is_requested=False)
    assert failed.count() == 0
    second.set_exception(FloatingPointError())
    assert failed.count() == 1
    failed.by_member = {"a": 1, "b": 0}
    assert failed.affect("/step-11") and not failed.affect("/best")
    assert failed.reorder("a", [], ["a", "b", "healing"]) == ["b"]
    assert failed.reorder("b", ["a"], ["a", "b"]) == []


def test_no_write_is_left_to_a_restarted_peer_that_does_not_know_its_series():
    first = FailedWrites()
    restarted = FailedWrites()
    write = Future()
    write.set_exception(OSError())
    first.track("/step-9", write, is_requested=True)
    for is_asked in (False, True):
        restarted.track("/step-10", Future(), is_requested=is_asked)
        first.by_member = restarted.by_member = {"a": first.count(), "b": restarted.count()}
        assert first.affect("/step-11") == restarted.affect("/step-11") == is_asked
