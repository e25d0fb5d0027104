"""`kept_steps.py FILE` counts steps in the keeper's memory until FILE exists. Does not use torch."""

import mmap
import os
import socket
import struct
import sys
import time
from pathlib import Path

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.train import report

name = f"{os.environ['SLURM_FT_REPLICA']}-{os.environ['RANK']}"
keeper = KeeperClient.connect(os.environ["SLURM_FT_KEEPER"], timeout=10)
entry = keeper.get(name, claim=True, wait=10)
descriptor = entry.descriptors[0] if entry else keeper.allocate(4096)
memory = mmap.mmap(descriptor, 4096)
step = int.from_bytes(memory[:8], "little")
pid, _, _ = struct.unpack("3i", keeper._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
print(f"keeper {pid}: resumes from step {step}", flush=True)
if entry is None:
    keeper.put(name, {}, [descriptor])
while not Path(sys.argv[1]).exists():
    step += 1
    memory[:8] = step.to_bytes(8, "little")
    report(step, loss=1.0 / step, tokens=10 * step)
    time.sleep(0.02)
