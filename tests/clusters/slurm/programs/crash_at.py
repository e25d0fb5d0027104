"""Reports progress up to the given step, and always fails there."""

import sys
import time

from slurm_ft.train import report

last = int(sys.argv[1])
for step in range(1, last + 1):
    time.sleep(0.05)
    report(step, loss=1.0 / step)
raise ValueError(f"the data is broken at step {last}")
