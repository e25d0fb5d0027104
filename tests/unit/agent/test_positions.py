"""Which ranks the agent signals for their stacks, and which flight records it reports."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from slurm_ft.agent import positions


def packet(label, timed_out=False, complete=True):
    return {"records": label, "timed_out": timed_out, "complete": complete}


def gather(report, hangs):
    """Returns the report for the controller, and the ranks that were signaled."""
    ranks = mock.Mock(log_by_rank={rank: mock.Mock() for rank in range(4)}, pids={})
    ranks.logs.flush = mock.AsyncMock()
    files = SimpleNamespace(do=mock.AsyncMock(return_value={}))
    found = asyncio.run(report.gather(hangs, ranks, lambda rank: 1, files))
    return found, [call.args[1] for call in ranks.interrupt.call_args_list]


@pytest.fixture
def socket(monkeypatch):
    monkeypatch.setattr(positions, "STACK_DUMP_WAIT", 0)
    monkeypatch.setattr(positions, "can_answer", lambda pid: True)
    return mock.Mock(ranks=lambda: range(4))


@pytest.mark.parametrize(("hangs", "signaled", "asked"), [(True, [0, 3], [1, 2]), (False, [], [0, 1, 3])])
def test_rank_that_may_run_python_is_asked_and_not_signaled(socket, hangs, signaled, asked):
    report = positions.PositionReport(1, socket, agent_timeout=0)
    report.on_records(0, packet("done"))
    report.on_records(1, packet("collects", complete=False))
    report.on_records(2, packet("saves", timed_out=True))
    found, actual = gather(report, hangs)
    assert actual == signaled
    assert [call.args[0] for call in socket.send.call_args_list if call.args[1]["type"] == "show_stacks"] == asked
    assert found["records"] == [(0, "done"), (1, "collects"), (2, "saves")]


def test_later_timeout_of_a_late_rank_does_not_replace_its_records(socket):
    report = positions.PositionReport(1, socket, agent_timeout=0)
    report.collect_after_timeout()
    report.on_records(2, packet("has not entered"))
    report.on_records(2, packet("has entered", timed_out=True))
    assert gather(report, hangs=False)[0]["records"] == [(2, "has not entered")]
