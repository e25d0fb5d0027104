"""The controller's process: `python -m slurm_ft.controller.main --run-dir DIR --epoch N ...`."""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import garbage

    garbage.collect_rarely()

import argparse
import asyncio
import atexit
import contextlib
import gc
import logging
import logging.handlers
import os
import queue
import signal
import sys
import threading

from slurm_ft import optional
from slurm_ft.controller.controller import Controller
from slurm_ft.controller.exits import EXIT_CRASHED
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder.lease import Lease, LeaseHolder
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import garbage, log_level
from slurm_ft.util.files import read_json
from slurm_ft.util.processes import avoid_blocking_vfork, raise_open_file_limit
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry
from slurm_ft.wire.channel import AgentServer

LOG_FLUSH_TIMEOUT = 2.0
log = logging.getLogger("slurm_ft.controller")


def _log_in_a_thread() -> None:
    """Writes log lines from a thread, because the run folder's file system may stall. Waits briefly for it at exit."""
    lines: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    listener = logging.handlers.QueueListener(lines, handler)
    listener.start()
    logging.basicConfig(level=logging.INFO, handlers=[logging.handlers.QueueHandler(lines)])

    def stop() -> None:
        stopper = threading.Thread(target=listener.stop, daemon=True)
        stopper.start()
        stopper.join(LOG_FLUSH_TIMEOUT)

    atexit.register(stop)


def prepare(hosts: int) -> None:
    """Tunes the open file limit and the garbage collector for a run with this many nodes."""
    raise_open_file_limit(hosts)
    # With a thousand replicas, a full collection pauses the controller for 40 ms and frees almost nothing. The first
    # threshold must exceed the number of temporary objects in one scan of all nodes.
    gc.set_threshold(garbage.YOUNG_OBJECTS + 50 * hosts, 10, 500)


async def _main(options: argparse.Namespace) -> int:
    paths = RunPaths(options.run_dir)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    session = retry(Session.read, paths)
    prepare(spec.replicas * spec.replica.hosts + spec.spares)
    holder = LeaseHolder(retry(Lease.share, paths.lease, options.epoch))
    server = AgentServer(paths, options.address, holder.epoch)
    launcher = backend_of(spec.cluster).launcher(spec, session)
    controller = Controller(paths, spec, launcher, server, session.id, holder, session.copy)
    controller.services += launcher.watch(paths, controller.supervisor, controller.stopper, holder.epoch)
    code = await controller.run(list(session.hosts), session.job_id, options.host)
    if not holder.deposed_by and controller.supervisor.state.ended is not None:
        with contextlib.suppress(BrokenPipeError):  # the head has died
            os.write(options.result_fd, str(code).encode())
    return code


def _make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("run-dir", "host", "address"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--epoch", type=int, required=True, help="the lease epoch that the head has acquired")
    parser.add_argument("--result-fd", type=int, required=True, help="file descriptor to write the run's exit code to")
    return parser


def main() -> None:
    optional.import_journal()
    ignore_stdio_errors()
    avoid_blocking_vfork()
    parser = _make_parser()
    _log_in_a_thread()
    log_level.configure("controller")
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the children's exit codes
    try:
        sys.exit(asyncio.run(_main(parser.parse_args())))
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
    except Exception:
        log.exception("the controller failed")
        sys.exit(EXIT_CRASHED)


if __name__ == "__main__":
    main()
