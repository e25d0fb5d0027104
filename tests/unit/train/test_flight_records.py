"""A rank that is asked for its flight records may time out a moment later."""

import pickle
import threading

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
