"""faulty_rank.py FAULT FOLDER: the GPU of rank 1's first node has this fault in every attempt."""

import os
import sys
import time
from pathlib import Path

from slurm_ft.native import Memory, load
from tests.gpus.rocm import faults

fault = faults.Fault[sys.argv[1]]
bad_node = Path(sys.argv[2], "bad_node")
finished_on = Path(sys.argv[2], "finished_on")
node = os.environ["SLURM_FT_HOST"]

if os.environ["RANK"] == "1":
    faults.forbid_core_files()
    memory = Memory.create(load("rocm"), 8)
    if not bad_node.exists():
        bad_node.write_text(node)
    if bad_node.read_text() == node:
        faults.suffer(fault, memory)
    finished_on.write_text(node)
while not finished_on.exists():
    time.sleep(0.1)
