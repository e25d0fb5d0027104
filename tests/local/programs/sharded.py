"""A rank without torch that asks for a keeper, and resumes from its snapshot or takes one: `sharded.py FOLDER`."""

import os
import sys
import time
import zlib
from pathlib import Path

from slurm_ft.keeper import memory_format as layout
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.train.progress import report
from slurm_ft.train.runtime.keeper_request import request_keeper

path = request_keeper()
rank = int(os.environ["RANK"])
if not path:
    print("no keeper")
    sys.exit()
keeper = KeeperClient.connect(path)
name = f"0-{rank}.snapshot"
if entry := keeper.get(name, claim=True, wait=10, include_previous=True):
    file = layout.SnapshotFile(entry.descriptors[0])
    print(os.pread(file.descriptor, 7, file.offset_of(file.commit_word)).decode(), "from", entry.neighbor or "here")
else:
    parts = layout.Parts.of(b"[]", layout.PAGE, layout.RING_SIZE)
    record = b'{"step": 8}'
    memory = keeper.allocate(parts.data + layout.RING_SIZE * layout.PAGE)
    os.pwrite(memory, layout.HEADER.pack(layout.MAGIC, layout.FORMAT, layout.COPIES, *parts), 0)
    os.pwrite(memory, b"shard %d" % rank, layout.SnapshotFile(memory).offset_of(1))
    os.pwrite(memory, layout.RECORD.pack(1, len(record), zlib.crc32(record), 0) + record, parts.record_at(1))
    os.pwrite(memory, layout.WORD.pack(1), layout.COMMIT_AT)
    keeper.put(name, {}, [memory])
report(8)
while not Path(sys.argv[1], "finish").exists():
    time.sleep(0.05)
