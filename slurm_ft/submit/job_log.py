"""Where a run happens, and what `slurm-ft run` does in a batch step beside looking after the run.

**The warning before the time limit.** `#SBATCH --signal=B:USR2@120` goes to the process of the batch script alone.
With `exec slurm-ft run` that is slurm-ft. Without it that is bash, which dies of the signal, and the job with it; a
bash with a trap runs it only when its child has ended, unless the child is in the background and bash waits for it
with `wait`. Without `B:` the signal goes to all processes of all steps, and not to the batch script. So the head
looks at the clock as well (`alarm`), and early enough that the run is over before a warning that would end it.

**Several of us.** `srun slurm-ft run` in a script starts one on each host. The first looks after the run, the others
wait: many sites end a step some seconds after its first task has ended.

**The log of the job** is what people follow with `tail -f`: the run tells its events there, by threads that read them
from the run folder. A log that cannot be written, or a run folder that is away, costs lines and never holds the run
up.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import BinaryIO, cast

from slurm_ft.event_log import SNAPSHOT_INTERVAL, log_size
from slurm_ft.observe import live, logs
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.paths import RunPaths

POLL_INTERVAL = 1.0
FLUSH_TIMEOUT = 5.0


@contextlib.contextmanager
def stream_to_job_log(paths: RunPaths, rank: str = "", verbose: bool = False) -> Iterator[None]:
    """For as long as the run goes on here, write its events to stderr, and what `rank` prints: a selector as
    `slurm-ft logs` takes it. What earlier sessions have told is not told again. Raises UsageError for the selector.

    Now and then the log is read for those who will ask (`events.by_snapshot`)."""
    # A descriptor of their own: a thread that is stuck in a write must not hold the lock of the stream that we use.
    raw = io.FileIO(os.dup(sys.stderr.fileno()), "w")
    out = io.TextIOWrapper(cast(BinaryIO, raw), errors="replace", write_through=True)
    over = threading.Event()
    begins = [log_size(paths.events)]

    def pause(seconds: float) -> None:
        over.wait(max(seconds, POLL_INTERVAL))

    def events() -> None:
        since = begins.pop() if begins else log_size(paths.events)
        live.follow(paths, out, False, over.is_set, wait=pause, since=since, verbose=verbose)

    work = [events]
    if rank:
        target = logs.LogTarget.parse(rank)
        work.append(lambda: logs.follow(paths, target, cast(BinaryIO, raw), over.is_set, lines=0, wait=pause))

    def read_ahead() -> None:
        while not over.wait(SNAPSHOT_INTERVAL):
            ledger_of(paths)

    work.append(read_ahead)
    threads = [
        threading.Thread(target=_retry_on_io_error, args=(each, over), name="job log", daemon=True) for each in work
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join(FLUSH_TIMEOUT)
        if not any(thread.is_alive() for thread in threads):
            out.close()


def _retry_on_io_error(work: Callable[[], None], over: threading.Event) -> None:
    while True:
        with contextlib.suppress(OSError):
            work()
            return
        if over.wait(POLL_INTERVAL):
            return
