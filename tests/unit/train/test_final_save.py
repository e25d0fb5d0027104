"""How replicas without a controller take turns to write the final model."""

from unittest.mock import Mock

import pytest

from slurm_ft.train.replicas import final_save, lighthouse, survivors


@pytest.mark.parametrize(
    ("ahead", "writes"),
    [([], True), (["lost"], True), (["silent"], True), (["alive"], False), (["silent", "alive"], False)],
)
def test_a_replica_writes_only_if_none_ahead_of_it_is_alive(monkeypatch, ahead, writes):
    status = lighthouse.LighthouseStatus(
        heartbeats={"own": 0.0, "alive": 0.0, "lost": 0.0, "silent": 2 * final_save.SILENCE}
    )
    monkeypatch.setattr(lighthouse, "fetch_status", lambda url: status)
    monkeypatch.setattr(survivors, "lost", {"lost": 0.0})
    monkeypatch.setattr(final_save, "has_handover", lambda: False)
    monkeypatch.setattr(final_save, "POLL_INTERVAL", 0.0)
    is_written = Mock(side_effect=[False, False, True])  # by a peer, if this replica waits that long

    assert final_save.wait_for_turn("final", 9, "own", ahead, is_written) is writes
