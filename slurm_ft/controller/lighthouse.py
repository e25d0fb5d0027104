"""torchft's Lighthouse as a process of its own: `python -m slurm_ft.controller.lighthouse --host HOST ...`.

torchft's extension module is loaded by its path, without the package around it: importing `torchft` imports torch,
which costs seconds and hundreds of megabytes that a quorum server does not need.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import os
import signal
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from slurm_ft import env
from slurm_ft.controller.join_timeout import JoinTimeout
from slurm_ft.controller.quorum_ids import MARGIN, advance, highest_seen
from slurm_ft.event_log import Follower, log_size
from slurm_ft.files import write_atomic
from slurm_ft.processes import raise_open_file_limit
from slurm_ft.rank_command import is_python
from slurm_ft.stdio import ignore_stdio_errors

EXTENSION = "_torchft"
LOOK_INTERVAL = 0.5
"""Seconds between two looks at the run's pace."""
RECENT = 8 << 20
"""Bytes of the log that tell a new Lighthouse of the pace."""


def extension_path() -> Path | None:
    """torchft's extension module, or None where torchft is not installed. Imports nothing."""
    spec = importlib.util.find_spec("torchft")
    for folder in (spec.submodule_search_locations or []) if spec else []:
        for path in sorted(Path(folder).glob(f"{EXTENSION}.*.so")):
            return path
    return None


def missing_warning(command: Sequence[str], replicas: int, surroundings: Mapping[str, str]) -> str:
    """What to say when a run of Python programs that may want to meet has no Lighthouse, nor one of the user's own;
    '' when there is nothing."""
    if replicas < 2 or not is_python(command[0]) or env.LIGHTHOUSE in surroundings or extension_path() is not None:
        return ""
    return (
        "there is no Lighthouse, because torchft is not installed beside slurm-ft: each replica trains for itself "
        "(pip install --no-deps torchft==0.2.0 there; the Lighthouse needs no torch)"
    )


def _load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(EXTENSION, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _leave_when_too_short(log: Follower, arrivals: JoinTimeout, join_timeout: float, address_file: Path) -> None:
    """End this process when its time-out has become too short for the run's pace: the server cannot be told another.
    The same holds when the quorum is lowered. By then who asks for a Lighthouse waits for the next one."""
    too_short, lowered = False, arrivals.lowered
    while not too_short:
        threading.Event().wait(LOOK_INTERVAL)
        with contextlib.suppress(OSError):  # the run folder is away
            arrivals.read(log)
            too_short = arrivals.is_too_short(join_timeout) or arrivals.lowered != lowered
            if too_short:
                write_atomic(address_file, "", 0o600)
    if arrivals.lowered == lowered:
        print(f"slurm-ft: quorums wait {join_timeout:.0f} s for who is late: too short for this run's pace", flush=True)
    os.kill(os.getpid(), signal.SIGTERM)


def _serve(torchft: ModuleType, options: argparse.Namespace, port: int, join_timeout: float) -> Any:
    return torchft.LighthouseServer(
        bind=f"{options.host}:{port}",
        min_replicas=options.min_replicas,
        join_timeout_ms=round(1000 * join_timeout),
        quorum_tick_ms=options.quorum_tick_ms,
        heartbeat_timeout_ms=options.heartbeat_timeout_ms,
    )


def main() -> None:
    ignore_stdio_errors()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", required=True, help="the address to listen on, which agents connect to")
    parser.add_argument("--port", type=int, default=0, help="the port to listen on, if it can be had")
    parser.add_argument("--address-file", type=Path, required=True)
    parser.add_argument("--events", type=Path, required=True, help="the run's log, which holds the ids that were seen")
    for name in ("min-replicas", "join-timeout-ms", "quorum-tick-ms", "heartbeat-timeout-ms"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--most-join-timeout-ms", type=int, default=0, help="what the join time-out may grow to")
    parser.add_argument("--between", action="store_true", help="the run trains on between two synchronisations")
    options = parser.parse_args()
    path = extension_path()
    if path is None:
        parser.error("torchft is not installed; install slurm-ft[train]")
    # Blocked before the server starts its threads, so that the signal waits for sigwait and ends no thread.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
    raise_open_file_limit(MOST_REPLICAS)
    torchft = _load(path)
    least, most = options.join_timeout_ms / 1000, options.most_join_timeout_ms / 1000
    arrivals = JoinTimeout(least, max(least, most), options.between)
    log = Follower(options.events, max(0, log_size(options.events) - RECENT))
    arrivals.read(log)
    join_timeout = arrivals.seconds
    if arrivals.lowered:
        options.min_replicas = 1
    try:
        server = _serve(torchft, options, options.port, join_timeout)
    except RuntimeError:
        if not options.port:
            raise
        server = _serve(torchft, options, 0, join_timeout)  # somebody else has the port now
    address = f"http://{options.host}:{server.address().rpartition(':')[2]}"
    seen = highest_seen(options.events)
    if seen:
        reached = advance(torchft, address, seen + MARGIN, options.min_replicas)
        print(f"slurm-ft: the Lighthouse counts its quorums on from {reached}; {seen} had been seen", flush=True)
    elif options.port:  # it is not the first one, and those who had asked that one ask again: all are to be heard of
        advance(torchft, address, 1, options.min_replicas)
    write_atomic(options.address_file, f"{address}\n", 0o600)
    watched = log, arrivals, join_timeout, options.address_file
    threading.Thread(target=_leave_when_too_short, args=watched, daemon=True).start()
    signal.sigwait({signal.SIGTERM, signal.SIGINT})
    server.shutdown()


MOST_REPLICAS = 8192
"""That may be connected at once."""


if __name__ == "__main__":
    main()
