"""The reaction of torch's ProcessGroupNCCL to a failed collective.

This follows Watchdog::runLoop and HeartbeatMonitor::runLoop in ProcessGroupNCCL.cpp, with their variables and defaults.
A group reads the variables when it is created. The dump signal is not passed to other ranks.
"""

import itertools
import os
import threading
import time

from emulated_gpu import log, terminate

TEAR_DOWN = 1
CLEAN_UP_ONLY = 2
SKIP_CLEAN_UP = 3
group_ids = itertools.count()
dump_signal = threading.Event()


def setting(name, default):
    return int(os.environ.get(f"TORCH_NCCL_{name}", default))


class Watchdog:
    def __init__(self, abort_communicator):
        self.stopped = False
        self._abort_communicator = abort_communicator
        self._mode = setting("ASYNC_ERROR_HANDLING", SKIP_CLEAN_UP) or SKIP_CLEAN_UP * setting("DESYNC_DEBUG", 0)
        self._dump_seconds = 4 * setting("WAIT_TIMEOUT_DUMP_MILSEC", 15_000) / 1000
        if next(group_ids) == 0 and setting("DUMP_ON_TIMEOUT", 1) and setting("ENABLE_MONITORING", 1):
            threading.Thread(target=self._monitor, args=(setting("HEARTBEAT_TIMEOUT_SEC", 480),), daemon=True).start()

    def on_error(self, error):
        """Handles a remote error or timeout. An abort prevents this only if it came first."""
        if self.stopped:
            return
        log(f"failure detected by watchdog: {str(error)[:120]}")
        dump_signal.set()
        time.sleep(self._dump_seconds)
        if self._mode in (TEAR_DOWN, CLEAN_UP_ONLY):
            self._abort_communicator()
        if self._mode in (TEAR_DOWN, SKIP_CLEAN_UP):
            terminate("the NCCL watchdog ends the process")

    def _monitor(self, seconds):
        """The first group of a process reacts to an error in any group."""
        dump_signal.wait()
        time.sleep(seconds)
        if not self.stopped:
            terminate("the NCCL heartbeat monitor ends the process")
