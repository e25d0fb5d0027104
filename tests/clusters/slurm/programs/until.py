"""Reports steps until the given file exists. Does not use torch."""

import sys
import time
from pathlib import Path

from slurm_ft.train import report

step = 0
while not Path(sys.argv[1]).exists():
    step += 1
    time.sleep(0.05)
    report(step, loss=1.0 / step, tokens=10 * step)
