"""Runs torchft's Lighthouse as a process: `python -m slurm_ft.controller.lighthouse.server --host HOST ...`.

It loads torchft's extension module by path. Importing the `torchft` package would import torch, which costs seconds and
hundreds of megabytes.
"""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import garbage

    garbage.collect_rarely()

import argparse
import contextlib
import functools
import importlib.machinery
import importlib.util
import itertools
import os
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from slurm_ft import env
from slurm_ft.controller.lighthouse.join_timeout import JoinTimeout
from slurm_ft.controller.lighthouse.placeholders import Placeholders
from slurm_ft.controller.lighthouse.quorum_ids import RPC_TIMEOUT, advance, reserve
from slurm_ft.node.rank_command import is_python
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.event_log import Follower, log_size
from slurm_ft.util import lookup
from slurm_ft.util.installation import install_hint
from slurm_ft.util.own_python import find_user_package
from slurm_ft.util.processes import raise_open_file_limit
from slurm_ft.util.stdio import ignore_stdio_errors

EXTENSION = "_torchft"
POLL_INTERVAL = 0.5
"""Seconds between checks of the run's step time."""
LOG_TAIL_BYTES = 8 << 20
"""Bytes at the end of the event log from which a new Lighthouse estimates the step time."""
MAX_REPLICAS = 8192
"""The number of connections that the open file limit must allow."""


def extension_path() -> Path | None:
    """Returns the path of torchft's extension module without importing it, or None if torchft is not installed.

    A torchft on PYTHONPATH is that of the ranks, whose protocol must match. It is used if this Python can load it.
    """
    for spec in (find_user_package("torchft"), importlib.util.find_spec("torchft")):
        directories = (spec.submodule_search_locations or []) if spec else []
        for directory, suffix in itertools.product(directories, importlib.machinery.EXTENSION_SUFFIXES):
            path = Path(directory, f"{EXTENSION}{suffix}")
            if lookup.exists(path):
                return path
    return None


def missing_warning(command: Sequence[str], replicas: int, environ: Mapping[str, str]) -> str:
    """Returns a warning if several Python replicas would run without any Lighthouse, or ''."""
    if replicas < 2 or not is_python(command[0]) or env.LIGHTHOUSE in environ or extension_path() is not None:
        return ""
    return (
        "there is no Lighthouse, because torchft is not installed beside slurm-ft: each replica trains on its own; "
        + _torchft_hint()
    )


def _torchft_hint() -> str:
    if importlib.util.find_spec("torch") is not None:  # the ranks may use this Python, and then import all of torchft
        return install_hint("torchft")
    return install_hint("torchft", "--no-deps", "torchft<0.4")  # the Lighthouse needs no torch


def _load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(EXTENSION, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _read(log: Follower, estimate: JoinTimeout, placeholders: Placeholders) -> None:
    for event in log.stream():
        estimate.observe(event)
        placeholders.observe(event)
    estimate.on_log_read()
    placeholders.on_log_read()


def _exit_when_outdated(
    read_log: Callable[[], None], estimate: JoinTimeout, join_timeout: float, address_file: Path, address: str
) -> None:
    """Terminates this process when the join timeout no longer fits or must begin anew, or the minimum quorum changes.

    A running server cannot be reconfigured, so the head starts a new one. Clearing the address file first makes new
    connections wait for it. The address of another head's Lighthouse must stay, because nothing would publish it again.
    """
    requests = estimate.lowered, estimate.regroups
    provisional = estimate.provisional
    while True:
        threading.Event().wait(POLL_INTERVAL)
        with contextlib.suppress(OSError):  # the run folder is unavailable
            read_log()
            too_long = (provisional or estimate.follows_members) and estimate.is_too_long(join_timeout)
            if too_long or estimate.is_too_short(join_timeout) or (estimate.lowered, estimate.regroups) != requests:
                if linked_files.read(address_file).strip() == address:
                    linked_files.write(address_file, "")
                break
    if (estimate.lowered, estimate.regroups) == requests:
        why = f"its join timeout of {join_timeout:.0f} s is too {'long' if too_long else 'short'}"
        print(f"slurm-ft: restarting the Lighthouse: {why}", flush=True)
    os.kill(os.getpid(), signal.SIGINT)


def _serve(torchft: ModuleType, options: argparse.Namespace, port: int, join_timeout: float) -> Any:
    return torchft.LighthouseServer(
        bind=f"{options.host}:{port}",
        min_replicas=options.min_replicas,
        join_timeout_ms=round(1000 * join_timeout),
        quorum_tick_ms=options.quorum_tick_ms,
        heartbeat_timeout_ms=options.heartbeat_timeout_ms,
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", required=True, help="the address to listen on, which agents connect to")
    parser.add_argument("--port", type=int, default=0, help="the preferred port; a random one is used if it is taken")
    parser.add_argument("--address-file", type=Path, required=True)
    parser.add_argument("--events", type=Path, required=True, help="the run's event log, for quorum IDs and step times")
    for name in ("min-replicas", "join-timeout-ms", "quorum-tick-ms", "heartbeat-timeout-ms"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--most-join-timeout-ms", type=int, default=0, help="join timeout during a slow start")
    parser.add_argument("--between", action="store_true", help="each sync step covers several training steps")
    parser.add_argument("--outlast-sigterm", action="store_true", help="serve other jobs while Slurm ends this one")
    return parser


def main() -> None:
    ignore_stdio_errors()
    parser = _parser()
    options = parser.parse_args()
    path = extension_path()
    if path is None:
        parser.error(f"torchft is not installed; {_torchft_hint()}")
    # Block the signals before the server starts its threads, so that only sigwait receives them.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
    raise_open_file_limit(MAX_REPLICAS)
    # At its default level, the server logs every request and every member of every quorum. It also falls back to that
    # level for a value that it does not know, such as a filter that is meant for another program.
    if os.environ.get("RUST_LOG", "").lower() not in ("error", "info", "debug", "trace"):
        os.environ["RUST_LOG"] = "warn"
    torchft = _load(path)
    minimum = options.join_timeout_ms / 1000
    maximum = options.most_join_timeout_ms / 1000
    estimate = JoinTimeout(minimum, max(minimum, maximum), options.between)
    log = Follower(options.events, max(0, log_size(options.events) - LOG_TAIL_BYTES))
    placeholders = Placeholders(options.heartbeat_timeout_ms / 1000)
    read_log = functools.partial(_read, log, estimate, placeholders)
    read_log()
    join_timeout = estimate.seconds
    if estimate.lowered:
        options.min_replicas = 1
    try:
        server = _serve(torchft, options, options.port, join_timeout)
    except RuntimeError:
        if not options.port:
            raise
        server = _serve(torchft, options, 0, join_timeout)  # another process has taken the port
    address = f"http://{options.host}:{server.address().rpartition(':')[2]}"
    if first := reserve(options.events, options.address_file.parent):
        reached = advance(torchft, address, first, options.min_replicas, options.heartbeat_timeout_ms / 1000)
        print(f"slurm-ft: the Lighthouse continues from quorum ID {reached}", flush=True)
    client = torchft.LighthouseClient(address, connect_timeout=RPC_TIMEOUT)
    threading.Thread(target=placeholders.run, args=(client.heartbeat,), daemon=True).start()
    # Only now may agents connect: an earlier request could get a quorum ID that was used before.
    linked_files.write(options.address_file, f"{address}\n")
    args = read_log, estimate, join_timeout, options.address_file, address
    threading.Thread(target=_exit_when_outdated, args=args, daemon=True).start()
    signal.sigwait({signal.SIGINT} if options.outlast_sigterm else {signal.SIGTERM, signal.SIGINT})
    server.shutdown()


if __name__ == "__main__":
    main()
