"""A keeper whose node has moved to another replica."""

import os
import subprocess

from slurm_ft.keeper.protocol import TRAINING, VERSION
from slurm_ft.keeper.server import handle_request
from slurm_ft.keeper.store import MemoryStore


def test_a_claim_frees_only_what_the_lender_cannot_use():
    store = MemoryStore(1 << 20)
    useless = {"1-0.live": {}, "1-0.snapshot": {TRAINING: "replica-1-model"}}
    needed = {"1-1.snapshot": {TRAINING: "/run/jit/1"}, "copy.1-2.snapshot": {}, "2-0.live": {}, "2-1.live": {}}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as rank:
        for name, meta in (useless | needed).items():
            store.put(name, meta, [store.allocate(16)], rank.pid)
    store.put("3-0.in-use", {}, [store.allocate(16)], os.getpid())
    handle_request(store, {"v": VERSION, "op": "get", "name": "2-0.live", "claim": True, "wait": 0}, [], os.getpid())
    assert set(store.names()) == {*needed, "3-0.in-use"}
