"""What `titan` leaves out of its log."""

import logging

import pytest

from slurm_ft.train.titan.cli import _ShortLog


@pytest.mark.parametrize(("vote", "is_shown"), [(True, False), (False, True)])
def test_only_failed_commits_are_logged(vote, is_shown):
    record = logging.makeLogRecord({"msg": f"[replica_0/0 - step 140] should_commit={vote} enough_replicas=True"})
    assert _ShortLog().filter(record) == is_shown
