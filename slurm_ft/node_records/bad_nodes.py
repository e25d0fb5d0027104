"""Prints the nodes with a bad record, for launch/marks.py.

python -m slurm_ft.node_records.bad_nodes FOLDER SECONDS
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.launch.marks import TIMEOUT
from slurm_ft.node_records.store import RecordReader
from slurm_ft.node_records.summary import Summary

READ_SECONDS = 2.0
"""After this long, the records that were read so far decide. Each user's newest come first."""


def main() -> None:
    signal.alarm(int(2 * TIMEOUT))  # in case the caller has died
    directory, seconds = sys.argv[1:]
    now = time.time()
    since = now - float(seconds)
    try:
        summary = Summary(RecordReader(Path(directory), since, now).read(READ_SECONDS), since, now)
    except UsageError as error:
        sys.exit(error.message)
    print(*summary.bad_nodes(os.geteuid()))


if __name__ == "__main__":
    main()
