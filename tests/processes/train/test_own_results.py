"""What a loop over `optimizer.steps` leaves in a checkpoint of its own format, and without a run folder."""

import math
import os
from pathlib import Path

import pytest

pytest.importorskip("torchft")

from loop_workers import INPUTS, network, replicated, start

from slurm_ft.train import global_rank
from tests.support.waiting import wait_until


def resumes_its_dicts():
    start(has_lighthouse=False)
    model = network()
    optimizer = replicated(model, extra={"early": {"best": 1.0}, "late": {"bad": 2}})
    state = optimizer.state_dict()
    early = {"best": math.inf}
    resumed = replicated(model, extra={"early": early})
    resumed.load_state_dict(state)
    assert early == {"best": 1.0}
    resumed.extra["late"] = late = {"bad": 0}
    resumed.steps(1)
    assert late == {"bad": 2}


def test_own_checkpoint_has_the_dicts_of_extra(start_run):
    run = start_run(1)
    run.start(resumes_its_dicts, replica=0)
    assert run.join() == [0], run.log(0)


def ends_after_its_peer(folder, key):
    del os.environ["SLURM_FT_RUN"]
    os.environ["SLURM_FT_TRANSPORT_KEY"] = key
    start()
    model = network()
    optimizer = replicated(model)
    for _ in optimizer.steps(1, folder=folder):
        model(INPUTS[global_rank()]).square().mean().backward()
        has_committed = optimizer.step()
        if has_committed and optimizer.sync.writers_ahead() != []:
            wait_until(Path(folder, "final", ".metadata").exists)


def test_a_late_replica_leaves_its_peers_model_in_place(start_run, tmp_path):
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_bytes(os.urandom(32))
    run = start_run(2, min_replicas=2)
    for replica in range(2):
        run.start(ends_after_its_peer, str(tmp_path / "models"), str(key), replica=replica)
    assert run.join() == [0, 0], run.log(0) + run.log(1)
    assert (tmp_path / "models" / "final" / ".metadata").exists()
    assert not (tmp_path / "models" / "set-aside").exists()
