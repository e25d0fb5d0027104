"""Commits one sync step, which transfers a state of 20 MB and all-reduces as much."""

import os
from datetime import timedelta

import torch
from torchft import ProcessGroupGloo

from slurm_ft.train.ft import Manager, PeerTransport

state = torch.rand(5_000_000)
manager = Manager(
    pg=ProcessGroupGloo(),
    min_replica_size=2,
    load_state_dict=lambda received: state.copy_(received["state"]),
    state_dict=lambda: {"state": state},
    use_async_quorum=False,
    checkpoint_transport=PeerTransport(timedelta(seconds=60)),
    replica_id=f"replica_{os.environ['REPLICA_GROUP_ID']}",
)
while not manager.current_step():
    manager.start_quorum()
    manager.allreduce(state.clone()).wait()
    manager.should_commit()
manager.shutdown()
