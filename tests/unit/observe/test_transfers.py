"""State transfers, from the ranks' packets to the report."""

import time

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.wire.protocol import payload
from tests.support.histories import History


def test_report_adds_up_the_ranks_of_each_heal():
    history = History()
    agent = ReportAggregator(2, lambda message: history.at(9, Kind(message["type"]), 1, **payload(message)), print)
    packet = {"type": "transfer", "m": time.monotonic(), "transport": "tcp", "donors": 3, "address": "10.1.0.2"}
    for rank, seconds in ((0, 16.0), (1, 20.0), (1, 0.0)):
        agent.handle_packet(rank, packet | {"bytes": 80 * 10**9, "seconds": seconds, "paused": 0.5})
    result = report.compute(Ledger(history.events))
    first, second = report.to_json(result)["transfers"]
    assert (first["bytes"], first["bytes_per_second"], first["transport"], first["ranks"]) == (160e9, 8e9, "tcp", 2)
    assert second["bytes_per_second"] is None
    assert any("(8.0 GB/s) over tcp to 10.1.0.2 from 3 donors" in line for line in report.lines(result))


def test_report_counts_the_cards_of_a_rank():
    history = History()
    agent = ReportAggregator(1, lambda message: history.at(9, Kind(message["type"]), 1, **payload(message)), print)
    addresses = ["10.1.0.2", "10.2.0.2", "10.3.0.2"]
    agent.handle_packet(0, {"type": "transfer", "m": time.monotonic(), "address": addresses[0], "addresses": addresses})
    result = report.compute(Ledger(history.events))
    assert report.to_json(result)["transfers"][0]["addresses"] == addresses
    assert any("to 10.1.0.2 and 2 more from" in line for line in report.lines(result))


@pytest.mark.parametrize(("paused", "remedy"), [(100.0, "--state-interface"), (1.0, "timeouts")])
def test_advice_names_a_transfer_that_held_up_the_peers(paused, remedy):
    history = History(4)
    for replica in range(4):
        history.launch(0.1, replica).ranks(0.5, replica).joins(2, replica).progressed(5, replica)
        for step in range(1, 21):
            history.commit(5 + step + 100 * (step > 10), replica, step, attempt=1 + (replica == 3 and step > 10))
    history.killed(15.3, 3).cleared(15.4, 3).ranks(15.6, 3, 2, "in place").progressed(115, 3, 2)
    history.at(115, Kind.TRANSFER, 3, attempt=2, rank=0, bytes=10**9, seconds=100.0, paused=paused)
    [advice] = report.compute(Ledger(history.ended(126).sorted())).advice
    assert remedy in advice
