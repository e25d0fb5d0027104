"""Supervises a run whose run.json a test has written, for policies that the command line cannot express."""

import os
import sys

from slurm_ft.head.session import supervise_run
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.placement import allocation_placement

sys.exit(supervise_run(RunPaths(sys.argv[1]), allocation_placement(os.environ)))
