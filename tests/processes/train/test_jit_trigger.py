"""A rank that receives SIGTERM writes its just-in-time checkpoint before it dies."""

import signal
import threading
from unittest import mock

import pytest
import replicas


def terminated_rank(checkpoint):
    from slurm_ft.train.recovery import trigger

    def write(tick, stop):
        return 1, checkpoint.write_text("state")

    trigger.arm(write)
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait()  # a collective with a dead peer


def test_sigterm_is_delayed_until_the_checkpoint_is_written(tmp_path):
    rank = replicas.CONTEXT.Process(target=terminated_rank, args=(tmp_path / "checkpoint",))
    rank.start()
    rank.join(replicas.DEADLINE)
    rank.kill()
    assert rank.exitcode == -signal.SIGTERM
    assert [file.read_text() for file in tmp_path.iterdir()] == ["state"]


@pytest.mark.parametrize(("to_storage", "keeper"), [(False, "socket"), (True, "")])
def test_agent_can_have_the_checkpoint_bypass_the_keeper(monkeypatch, to_storage, keeper):
    from slurm_ft.train.recovery import trigger
    from slurm_ft.train.runtime import keeper_request, progress

    used = []

    def write(tick, stop):
        used.append(keeper_request.lasting_keeper())

    monkeypatch.setattr(keeper_request, "_lasting", "socket")
    monkeypatch.setattr(trigger, "_result", {})
    monkeypatch.setattr(trigger, "sigterm", mock.Mock())
    monkeypatch.setattr(progress, "COMMANDS", {})
    trigger.arm(write)
    try:
        progress.COMMANDS["jit"]({"type": "jit", "to_storage": to_storage})
    finally:
        trigger.disarm(write)
    assert used == [keeper]
