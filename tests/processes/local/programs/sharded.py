"""A rank without torch that asks for a keeper, and resumes from its snapshot or takes one: `sharded.py FOLDER`."""

import json
import os
import sys
import time
import zlib
from pathlib import Path

from slurm_ft import env
from slurm_ft.keeper import memory_format as layout
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.protocol import TRAINING
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train import report
from slurm_ft.train.runtime.keeper_request import request_keeper

path = request_keeper()
rank = int(os.environ["RANK"])
if not path:
    print("no keeper")
    sys.exit()
keeper = KeeperClient.connect(path)
keepers = RemoteKeepers(RunPaths(os.environ[env.RUN]))
name = f"0-{rank}.snapshot.0"
manifest = Manifest("step-8-shards-1", 8, 0, int(os.environ["WORLD_SIZE"]), training="sharded")
record = json.dumps({"step": 8, "rank": rank, "manifest": manifest._asdict()}).encode()
parts = layout.Parts.of(b"[]", layout.PAGE, ring=1)
if entry := keeper.get(name, claim=True, wait=10):
    print(os.pread(entry.descriptors[0], 7, parts.data).decode(), "from here")
elif holder := keepers.registry.locate_copy(name)[1]:
    piece = keepers.read(holder, manifest.training, manifest.of_rank(rank))
    print(piece[parts.data :][:7].decode(), "from", holder)
else:
    memory = keeper.allocate(parts.data + layout.PAGE, is_snapshot=True)
    header = layout.RECORD.pack(layout.SNAPSHOT_NUMBER, len(record), zlib.crc32(record), 0)
    os.pwrite(memory, layout.stored_head(parts, b"[]", header[layout.WORD.size :] + record) + b"shard %d" % rank, 0)
    keeper.put(name, {TRAINING: manifest.training}, [memory])
    while keeper.copy(name, wait=1) != "":  # the neighbor's keeper may still be starting
        time.sleep(0.05)
report(8)
while not Path(sys.argv[1], "finish").exists():
    time.sleep(0.05)
