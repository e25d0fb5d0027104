"""Reports the given number of steps and exits with code 0. Does not use torch."""

import sys
import time

from slurm_ft.train import report

for step in range(1, int(sys.argv[1]) + 1):
    time.sleep(0.05)
    report(step, loss=1.0 / step, tokens=10 * step)
