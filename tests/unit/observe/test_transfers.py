"""State transfers, from the ranks' packets to the report."""

import time

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.protocol import payload
from tests.histories import History


def test_report_adds_up_the_ranks_of_each_heal():
    history = History()
    agent = ReportAggregator(2, lambda message: history.at(9, Kind(message["type"]), 1, **payload(message)))
    packet = {"type": "transfer", "m": time.monotonic(), "transport": "tcp", "donors": 3, "address": "10.1.0.2"}
    for rank, seconds in ((0, 16.0), (1, 20.0), (1, 0.0)):
        agent.handle_packet(rank, packet | {"bytes": 80 * 10**9, "seconds": seconds, "paused": 0.5})
    result = report.compute(Ledger(history.events))
    first, second = report.to_json(result)["transfers"]
    assert (first["bytes"], first["bytes_per_second"], first["transport"], first["ranks"]) == (160e9, 8e9, "tcp", 2)
    assert second["bytes_per_second"] is None
    assert any("(8.0 GB/s) over tcp to 10.1.0.2 from 3 donors" in line for line in report.lines(result))
