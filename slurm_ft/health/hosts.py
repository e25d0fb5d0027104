"""The same checks on all hosts of a job, by one srun: `python -m slurm_ft.health.hosts` on each host answers in JSON.

Some things a host can only find out together with the others: is the folder shared, are they reached, whose clock is
off. Each host writes a token with its address and port into a folder of the check's own. Who sees all tokens sees the
shared folder. Then each calls the next one of the list, so n hosts make n connections, and both tell their time. The
port is open for some seconds and answers one who knows the check's word with the time, and nothing else; where it was
asked for, libfabric is tried over the same connection. What is asked of a host is in a variable and not among its
arguments, which other users of the host could read.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import __version__, env
from slurm_ft.health.node import NodeRequirements
from slurm_ft.health.peers import clock_faults
from slurm_ft.health.runner import run_checks
from slurm_ft.health.slingshot import on_slingshot, vni_fault
from slurm_ft.health.storage import folder_faults, nearest_existing
from slurm_ft.health.worker import decode_responses
from slurm_ft.launch.srun import PROBE_OPTIONS, site_allocation, srun_argv, step_environment

TOTAL_TIMEOUT = 45.0
"""For all of it: some seconds for srun, the checks, the folder and the calls."""
SEARCH_PATH_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "MODULEPATH")
NOISE = "lacks support for cpu binding"
"""What srun says where the site binds no CPUs, and what is no fault."""
NEEDS_FOLDER = frozenset({"network", "storage"})

Fault = tuple[str, str]


def check_hosts(
    hosts: Sequence[str], wanted: NodeRequirements, areas: frozenset[str], seconds: float, transport: bool = False
) -> tuple[list[Fault], dict[str, str]]:
    """(host, fault) for each fault of each host. `seconds` bounds the checks of one host. With `transport` and the area
    `network` also how a state would travel from each host to the next."""
    folder = None
    if areas & NEEDS_FOLDER and wanted.shared:
        # Not in this process: a file server that does not answer must not hang it.
        if faults := run_checks({"the run folder": partial(folder_faults, wanted.shared, "run")}, seconds):
            return [(os.uname().nodename, fault) for fault in faults], {}
        folder = nearest_existing(Path(wanted.shared)) / f".slurm-ft-check-{secrets.token_hex(8)}"
        try:
            folder.mkdir(mode=0o700)
        except OSError as error:
            return [(os.uname().nodename, f"the run folder {wanted.shared} cannot be written: {error.strerror}")], {}
    order = {
        "areas": sorted(areas),
        "gpus": wanted.gpus,
        # The tasks have our environment by themselves; here is what the settings add to it.
        "environ": {name: text for name, text in wanted.environ.items() if name not in os.environ},
        "shared": wanted.shared,
        "scratch": wanted.scratch,
        "state": wanted.state,
        "copies": wanted.copies,
        "folder": str(folder or ""),
        "hosts": list(hosts),
        "folders": search_folders(os.environ),
        "word": secrets.token_hex(16),
        "seconds": seconds,
        "transport": transport,
    }
    try:
        answers, words = _run_workers(hosts, order)
    finally:
        if folder is not None:
            shutil.rmtree(folder, ignore_errors=True)
    found = collect_faults(hosts, answers, words)
    if "network" in areas and len(hosts) > 1 and not found and on_slingshot(wanted.environ):
        vnis = vni_fault(site_allocation(os.environ), hosts)
        found += [(hosts[0], vnis)] if vnis else []
    return found, {str(answer["host"]): str(answer["transport"]) for answer in answers if "transport" in answer}


def search_folders(environ: Mapping[str, str]) -> dict[str, str]:
    """The folders that are here of those in which programs and libraries are looked for, and the variable of each."""
    found: dict[str, str] = {}
    for variable in SEARCH_PATH_VARIABLES:
        for folder in environ.get(variable, "").split(":"):
            if folder.startswith("/") and Path(folder).is_dir():
                found.setdefault(folder, variable)
    return found


def worker_command(
    hosts: Sequence[str], order: Mapping[str, Any], surroundings: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    argv = [sys.executable, "-m", "slurm_ft.health.worker"]
    environ = {**step_environment(surroundings, ""), env.CHECK: json.dumps(order)}
    allocation = site_allocation(surroundings)
    return srun_argv(allocation, "sft-check", hosts, argv, *allocation.gpus, *PROBE_OPTIONS), environ


def _run_workers(hosts: Sequence[str], order: Mapping[str, Any]) -> tuple[list[dict[str, Any]], str]:
    argv, environ = worker_command(hosts, order, os.environ)
    try:
        process = subprocess.Popen(
            argv,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )
    except OSError as error:
        return [], f"srun cannot be started: {error.strerror}"
    try:
        out, words = process.communicate(timeout=TOTAL_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.terminate()  # srun hands it on to its tasks; Slurm ends the step after a minute in any case
        try:
            out, words = process.communicate(timeout=5)
        except subprocess.TimeoutExpired:
            process.kill()
            out, words = process.communicate()
    return decode_responses(out), words


def collect_faults(hosts: Sequence[str], answers: Sequence[Mapping[str, Any]], words: str) -> list[Fault]:
    """Put together what the hosts have answered, in the order of `hosts`. `words` are srun's own. Pure."""
    by_host = {str(answer["host"]): answer for answer in answers}
    clocks = clock_faults(hosts, {host: answer["ahead"] for host, answer in by_host.items() if "ahead" in answer})
    found: list[Fault] = []
    for host in hosts:
        answer = by_host.get(host)
        if answer is None:
            found.append((host, f"no answer{_srun_error(words, host)}"))
            continue
        found += [(host, str(fault)) for fault in answer["faults"]]
        if answer["version"] != __version__:
            found.append((host, f"slurm-ft there is {answer['version']}, and here {__version__}"))
        if host in clocks:
            found.append((host, clocks[host]))
    return found


def _srun_error(words: str, host: str) -> str:
    lines = [line.strip() for line in words.splitlines() if line.strip() and NOISE not in line]
    about = [line for line in lines if host in line] or [line for line in lines if "error" in line] or lines
    return f": {about[-1]}" if about else ""
