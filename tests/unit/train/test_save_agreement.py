"""titan's replicas agree on the training step and the writer of a requested checkpoint."""

import pytest

from slurm_ft.train.titan.save_agreement import Agreement, EarlySync, SaveProposal, agree, early_step


def test_joining_replicas_neither_write_nor_set_the_step():
    proposals = [
        SaveProposal("s", True, EarlySync(1, 0)),
        SaveProposal("", False, None),
        SaveProposal("s", False, EarlySync(47, 0)),
        SaveProposal("s", False, EarlySync(45, 0)),
    ]
    received = {replica: SaveProposal.decode(proposal.encode()) for replica, proposal in enumerate(proposals)}
    assert agree(received) == Agreement("s", 2, EarlySync(45, 0))
    assert agree({0: received[0]._replace(request=""), 1: received[1]}) == Agreement(writer=1)
    assert agree({1: received[1]}) == Agreement(writer=1)


@pytest.mark.parametrize(
    ("step", "committed", "delay", "seconds", "expected"),
    [(45, 40, 0, 15, 45), (45, 40, 0, 0.1, None), (59, 40, 0, 15, 59), (58, 40, 2, 15, 57), (58, 57, 2, 15, None)],
)
def test_early_step(step, committed, delay, seconds, expected):
    assert early_step(step, committed, 20, delay, seconds) == expected


@pytest.mark.parametrize("request_id", ["", "stop"])
@pytest.mark.parametrize(("failures", "writer"), [((1, 0, 0), 1), ((1, 1, 0), 2), ((1, 1, 1), 0)])
def test_first_replica_with_the_fewest_failed_writes_is_the_writer(request_id, failures, writer):
    sent = [SaveProposal(request_id, False, None, count).encode() for count in failures]
    assert agree(dict(enumerate(map(SaveProposal.decode, sent)))) == Agreement(request_id, writer)
