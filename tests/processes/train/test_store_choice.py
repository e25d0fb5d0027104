"""Which stores `keep` chooses."""

import pytest

pytest.importorskip("torch")

from slurm_ft.train.single_replica.keep import StoreSetup, choose_stores
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy

PLAIN = StoreSetup(
    modes=frozenset(),
    every=None,
    ranks=2,
    group_size=2,
    has_keeper=False,
    has_requested_keeper=False,
    is_sharded=False,
    ddp_wrappers=None,
    uses_deepspeed=False,
    uses_torchft=False,
    has_imported_torchft=False,
    obstacle="",
)
ALONE = {"ranks": 1, "group_size": 1, "ddp_wrappers": 0}
DDP = {"ddp_wrappers": 1}
SHARDED = {"is_sharded": True}
DEEPSPEED = SHARDED | {"uses_deepspeed": True}
ON_DEMAND = {"has_keeper": True, "has_requested_keeper": True}
SNAPSHOT = {"has_keeper": True, "modes": {"snapshot"}}
LIVE = {"has_keeper": True, "modes": {"live"}}
BOTH = {"has_keeper": True, "modes": {"live", "snapshot"}}
EACH_STEP = SnapshotPolicy(every=1, is_requested=True)
REQUESTED = SnapshotPolicy(is_requested=True)

CASES = {
    "independent ranks": ({}, "", SnapshotPolicy(can_meet=False)),
    "one rank": (ALONE, "jit", SnapshotPolicy()),
    "one rank that may create a Manager": (ALONE | {"has_imported_torchft": True}, "", SnapshotPolicy()),
    "one rank, snapshot": (ALONE | SNAPSHOT, "snapshot", EACH_STEP),
    "DDP": (DDP, "jit", SnapshotPolicy(can_meet=False)),
    "DDP, snapshot": (DDP | SNAPSHOT, "jit snapshot", REQUESTED._replace(can_meet=False)),
    "no process group": (SNAPSHOT | {"group_size": 1}, "snapshot", REQUESTED._replace(can_meet=False)),
    "sharded": (SHARDED | ON_DEMAND, "snapshot", SnapshotPolicy()),
    "sharded, no keeper starts": (SHARDED | ON_DEMAND | {"has_keeper": False}, "", SnapshotPolicy()),
    "sharded, every 5": (SHARDED | ON_DEMAND | {"every": 5}, "snapshot", REQUESTED._replace(every=5)),
    "sharded, snapshot": (SHARDED | SNAPSHOT, "snapshot", EACH_STEP),
    "sharded, live": (SHARDED | LIVE, "live", SnapshotPolicy()),
    "sharded, both": (SHARDED | BOTH, "live snapshot", REQUESTED),
    "DeepSpeed, live": (DEEPSPEED | LIVE, "snapshot", EACH_STEP),
    "DeepSpeed, offloaded": (DEEPSPEED | ON_DEMAND | {"obstacle": "it is offloaded"}, "", SnapshotPolicy()),
    "torchft, snapshot": (SNAPSHOT | {"uses_torchft": True}, "snapshot", REQUESTED),
}


@pytest.mark.parametrize(("facts", "stores", "policy"), CASES.values(), ids=list(CASES))
def test_choice_of_stores(facts, stores, policy):
    names = set(stores.split())
    assert choose_stores(PLAIN._replace(**facts)) == (names - {"jit"}, "jit" in names, policy)
