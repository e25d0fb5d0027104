"""A rank that is asked for its flight records may time out a moment later."""

import pickle
import sys
import threading
from types import SimpleNamespace

import pytest

from slurm_ft import env
from slurm_ft.train.patches import flight_recorder
from slurm_ft.train.runtime import flight_records
from tests.support.flight_entries import entry


@pytest.fixture
def entries(monkeypatch, tmp_path):
    """The content of torch's recorder."""
    entries = []
    for name, value in {env.RUN: tmp_path, env.REPLICA: 0, env.ATTEMPT: 1, "RANK": 0, "WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    dump = {"entries": entries, "pg_config": {}}
    monkeypatch.setattr(flight_recorder, "dump", lambda with_frames: {"gloo": pickle.dumps(dump)})
    monkeypatch.setattr(flight_recorder, "group_members", lambda: {"0": []})
    monkeypatch.setattr(flight_records, "_has_timed_out", threading.Event())
    monkeypatch.setattr(flight_records, "_collected", None)
    monkeypatch.setattr(flight_records.atexit, "register", lambda function: None)
    return entries


@pytest.fixture
def sent(monkeypatch):
    """For each packet: whether it reports a timeout, and the number and state of the last collective."""
    sent = []

    def send(kind, records, timed_out, complete):
        last = records["collectives"][-1]
        sent.append((timed_out, last["number"], last["finished"]))

    monkeypatch.setattr(flight_records.progress, "send", send)
    return sent


def test_timeout_after_a_request_keeps_the_records_of_the_hang(entries, sent, tmp_path):
    entries[:] = [entry(6, backend="gloo")]
    flight_records.on_request({})
    entries[:] = [entry(6, backend="gloo", done=True), entry(7, backend="gloo", done=True)]  # the late rank has come
    flight_records.after_timeout()
    assert sent[-1] == (True, 6, False)
    file = tmp_path / "replicas/0/attempt_1/flight_records/gloo/rank_0"
    assert file.stat().st_mode & 0o777 == 0o600
    dump = pickle.loads(file.read_bytes())
    assert [each["collective_seq_id"] for each in dump["entries"]] == [6]


def test_failed_gloo_collective_is_corrected_after_a_request(entries, sent):
    entries[:] = [entry(6, backend="gloo", done=True)]
    flight_records.on_request({})
    flight_records.after_timeout(last_has_failed=True)
    assert sent[-1] == (True, 6, False)


def test_each_recorder_of_torch_is_read(monkeypatch):
    bindings = SimpleNamespace(_dump_fr_trace=lambda includeStackTraces, backend="gloo": backend.encode())
    monkeypatch.setitem(sys.modules, "torch._C._distributed_c10d", bindings)
    assert flight_recorder.dump(False) == {"gloo": b"gloo", "nccl2": b"nccl2", "nccl-lazy": b"nccl-lazy"}


def test_only_the_end_of_a_long_record_is_resolved(monkeypatch):
    resolved = []
    monkeypatch.setattr(flight_records.frames, "place_in_program", resolved.append)
    dump = {"entries": [entry(number, backend="gloo", done=True) for number in range(1, 101)]}
    summary = flight_records.summarize({"gloo": dump}, {"0": []}, last_has_failed=True)
    assert [(each["number"], each["finished"]) for each in summary["collectives"]] == [(99, True), (100, False)]
    assert len(resolved) == 2
