"""How a rank notices and describes a failed link."""

import errno
import math
import os

import pytest

from slurm_ft.core import vote_errors
from slurm_ft.train.patches.torchft import ProcessGroupAborted
from slurm_ft.train.replicas import group_setup
from slurm_ft.train.runtime.progress import describe_error
from slurm_ft.wire.peer_stream import PeerRefused


@pytest.mark.parametrize(
    ("kind", "cause", "is_local"),
    [
        ("ncclSystemError", "Call to ibv_create_qp failed", True),
        ("ncclSystemError", "socketStartConnect: Connection refused", False),
        ("ncclRemoteError", "NET/IB: Got completion from peer with error 12", False),
    ],
)
def test_the_cause_of_an_nccl_error_is_kept(kind, cause, is_local):
    text = describe_error(RuntimeError(f"NCCL error in: NCCLUtils.cpp:94\n{kind}: A hint.\nLast error:\n{cause}"))
    assert text == f"RuntimeError: NCCL error in: NCCLUtils.cpp:94 {kind}: {cause}"
    assert vote_errors.is_local(text) is is_local


@pytest.mark.parametrize(
    ("number", "is_communication"), [(errno.EDQUOT, False), (errno.EIO, False), (errno.EHOSTDOWN, True)]
)
def test_a_file_system_error_is_no_failed_link(number, is_communication):
    text = describe_error(OSError(number, os.strerror(number)))
    assert bool(vote_errors.COMMUNICATION.search(text)) is is_communication


@pytest.mark.parametrize(
    ("why", "is_communication"),
    [
        ("sync step 7 has failed in the donor", True),
        ("the sync step has failed before the donor sent its state", True),
        ("the donor did not reach sync step 7 in time", False),
    ],
)
def test_a_heal_that_ends_with_its_sync_step_does_not_rule_out_a_link(why, is_communication):
    assert bool(vote_errors.COMMUNICATION.search(describe_error(PeerRefused(why)))) is is_communication


@pytest.mark.parametrize("error", [ProcessGroupAborted(), RuntimeError("aborted")])
def test_an_abort_is_no_cause(error):
    text = describe_error(error)
    assert vote_errors.specificity(text) == 0
    assert not vote_errors.is_local(text)


def test_the_time_to_connect_follows_earlier_setups():
    limit = group_setup.SetupLimit()
    seen = [limit.seconds]
    for event in (lambda: limit.on_connected(8), limit.on_expired, lambda: limit.on_connected(2)):
        event()
        seen.append(limit.seconds)
    assert seen == [math.inf, 80, 160, 80]
