"""What a rank's log leaves out of torchft's messages."""

import logging

import pytest

from slurm_ft.train.replicas import watching

COMMIT = "[replica_0/0 - step 140] should_commit=True enough_replicas=True"
FAILURE = "[replica_0/0 - step 141] should_commit=False enough_replicas=True"
NO_NCCL = "[replica_0/0 - step 0] Unable to reset NCCL flight recorder recording so traces will be incorrect."


@pytest.mark.parametrize(("level", "shown"), [("INFO", [FAILURE]), ("DEBUG", [COMMIT, FAILURE, NO_NCCL])])
def test_routine_messages_need_the_level_debug(caplog, monkeypatch, level, shown):
    for name in watching.TORCHFT_LOGGERS:
        monkeypatch.setattr(logging.getLogger(name), "filters", [])
    watching.quiet_torchft_log()
    caplog.set_level(level, "torchft")
    logger = logging.getLogger("torchft.manager")
    logger.info(COMMIT)
    logger.info(FAILURE)
    logger.warning(NO_NCCL)
    assert caplog.messages == shown
