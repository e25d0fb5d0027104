"""The parts of `titan` on a file system that is slow or full. test_titan_parts.py runs them in forked processes."""

import errno
import os
import threading
from functools import partial
from unittest import mock

from train_workers import Vote, scripted

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime.rank_info import RankInfo
from tests.support.waiting import wait_until

QUOTA = OSError(errno.EDQUOT, "Disk quota exceeded")


def tensorboard(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    from slurm_ft.train.titan import metrics

    has_trained = threading.Event()

    def stall_and_fail(*_):
        has_trained.wait(30)
        raise QUOTA

    board = metrics.TensorBoard(folder, None)
    metrics.RETRY_DELAY = 3600
    with mock.patch.object(metrics.SummaryWriter, "add_scalar", stall_and_fail):
        for step in range(1, 100):
            board.log({"loss": 1.0}, step)
        assert not board._thread.drain(0)
        has_trained.set()
        assert board._thread.drain(60)
    metrics.RETRY_DELAY = 0
    board.log({"loss": 2.0}, 100)
    board.close()
    shown = EventAccumulator(str(folder)).Reload().Scalars("loss")
    assert [(item.step, item.value) for item in shown] == [(100, 2.0)]
    assert len(os.listdir(folder)) == 2


def profile():
    trainer = scripted([Vote(True), Vote(True)], 3)
    trainer._loop(mock.Mock(step=mock.Mock(side_effect=QUOTA)))
    assert trainer.committed_step == 6


def flight_recorder(folder):
    from slurm_ft.train.replicas.manager import Manager

    manager = mock.Mock(_original_fr_dump_temp_file=f"{folder}/traces/fr", _replica_id="a", _group_rank=3)
    for quorum, dynamic, name in [(-1, "0", "fr_quorum_-1_a_"), (7, "1", "fr_quorum_7_a_3")]:
        os.environ["TORCH_FR_DUMP_DYNAMIC_FILE_NAME"] = dynamic
        manager._quorum_id = quorum
        Manager._update_fr_path(manager)
        assert os.environ["TORCH_FR_DUMP_TEMP_FILE"] == f"{folder}/traces/{name}"
    assert list(folder.rglob("*")) == [folder / "traces"]


def reads():
    from slurm_ft.train.titan.local_step import LocalStep

    order = []

    def read():
        for number in range(9):
            order.append(f"read {number}")
            yield number

    step = mock.Mock()
    step._read_together = partial(LocalStep._read_together, step)
    step._trainer.batches_per_step = 2
    step.replay.has_mismatch = False
    step._trainer.is_skipped = False
    step._trainer.group.barrier = lambda: order.append("barrier")
    step.compute = lambda batches, _: order.append(f"train {next(batches)} {next(batches)}")
    batches = read()
    for _ in range(2):
        LocalStep.train(step, batches)
    assert order == ["read 0", "read 1", "barrier", "train 0 1", "read 2", "read 3", "barrier", "train 2 3"], order


def save_size(folder):
    import torch

    from slurm_ft.train.titan.storage import TitanStorage
    from slurm_ft.train.titan.trainer import Trainer, dist_utils

    paths = RunPaths(folder)
    paths.secret.mkdir()
    trainer = mock.Mock(_warm=False, sync=None, manager=None, replicas=1)
    trainer.config.comm.train_timeout_seconds = 100
    trainer.state.state_dict = lambda: {"model": [torch.zeros(10), torch.zeros(5, dtype=torch.bfloat16)]}
    trainer.dataloader.tokens = {0: 0}
    trainer.group.collect = lambda size: [size, 1000]
    storage = mock.Mock(_trainer=trainer, _info=RankInfo(run=folder))
    trainer._storage.publish_size = partial(TitanStorage.publish_size, storage)
    trainer._set_training_timeouts = partial(Trainer._set_training_timeouts, trainer)
    with mock.patch.object(dist_utils, "set_pg_timeouts"):
        Trainer._after_commit(trainer, False)
    wait_until(paths.sharded_save_bytes.exists)
    assert paths.sharded_save_bytes.read_text() == "1050"
