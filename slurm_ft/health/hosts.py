"""Runs the health checks on all nodes of a job with one srun (worker.py), and collects the results."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import __version__, env
from slurm_ft.health.checks import COLLECTIVES
from slurm_ft.health.heals.report import HealReport
from slurm_ft.health.heals.timing import time_heals
from slurm_ft.health.isolation import find_faults
from slurm_ft.health.node import NodeRequirements, folder_faults
from slurm_ft.health.pairs import PairTester
from slurm_ft.health.peers import clock_faults
from slurm_ft.health.runner import run_checks
from slurm_ft.health.slingshot import on_slingshot, vni_fault
from slurm_ft.health.worker import decode_responses
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.all_gpus import ensure_all_gpus, release_holder
from slurm_ft.launch.slurm.srun_command import PROBE_OPTIONS, helper_argv, site_allocation, step_environment
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.util import secrets
from slurm_ft.util.capacity import nearest_existing
from slurm_ft.util.own_python import own_python

TOTAL_TIMEOUT = 45.0
"""Seconds for the whole job step: srun's startup, the checks, the shared directory test and the peer probes."""
SEARCH_PATH_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "MODULEPATH")
NOISE = re.compile("lacks support for cpu binding|srun --help")
"""A harmless srun warning at sites without CPU binding, and the line that follows a usage error."""
NEEDS_FOLDER = frozenset({"network", "storage"})

Fault = tuple[str, str]


def check_hosts(
    hosts: Sequence[str], requirements: NodeRequirements, areas: frozenset[str], seconds: float, heal_seconds: float
) -> tuple[list[Fault], HealReport | None]:
    """Checks the nodes, allowing `seconds` for the checks on each. Returns the (node, fault) pairs.

    Unless `heal_seconds` is 0, it also returns the timing of heals, with that limit for each transport.
    """
    allocation = site_allocation(os.environ)
    holds_cores = ensure_all_gpus(allocation, hosts)
    try:
        pair_faults: list[Fault] = []
        if COLLECTIVES in areas and len(hosts) > 1:
            pair_faults, hosts = _check_pairs(allocation, hosts, requirements, seconds)
        faults = _check_each(hosts, requirements, areas, seconds) if hosts else []
        faults = pair_faults + faults
        if not heal_seconds:
            return faults, None
        faulty = {host for host, _ in faults}
        healthy = [host for host in hosts if host not in faulty]
        if len(healthy) < 2:
            return faults, HealReport(problem="that needs two healthy nodes")
        return faults, time_heals(allocation, (healthy[0], healthy[1]), requirements.environ, heal_seconds)
    finally:
        if holds_cores:
            release_holder(allocation)


def _check_pairs(
    allocation: JobAllocation, hosts: Sequence[str], requirements: NodeRequirements, seconds: float
) -> tuple[list[Fault], list[str]]:
    """Returns the faults, and the nodes that have responded. Any other would keep a common job step from starting."""
    allocation = replace(allocation, rate_limit=SlurmClient().rate_limit())
    tester = PairTester(allocation, step_environment(requirements.environ, ""), seconds)
    faults = asyncio.run(find_faults(hosts, tester.measure))
    return faults, [host for host in hosts if host in tester.responded]


def _check_each(
    hosts: Sequence[str], requirements: NodeRequirements, areas: frozenset[str], seconds: float
) -> list[Fault]:
    folder = None
    if areas & NEEDS_FOLDER and requirements.shared:
        # Check in a subprocess first, so that an unresponsive file server cannot hang this process.
        if problems := run_checks({"the run folder": partial(folder_faults, requirements.shared, "run")}, seconds):
            return [(os.uname().nodename, fault) for fault in problems]
        folder = nearest_existing(Path(requirements.shared)) / f".slurm-ft-check-{secrets.token_hex(8)}"
        try:
            folder.mkdir(mode=0o700)
        except OSError as error:
            return [(os.uname().nodename, f"the run folder {requirements.shared} cannot be written: {error.strerror}")]
    request = {
        "areas": sorted(areas),
        "gpus": requirements.gpus,
        # Workers inherit this process's environment, so send only what the settings add.
        "environ": {name: text for name, text in requirements.environ.items() if name not in os.environ},
        "shared": requirements.shared,
        "scratch": requirements.scratch,
        "state": requirements.state,
        "copies": requirements.copies,
        "workload": requirements.workload and vars(requirements.workload),
        "folder": str(folder or ""),
        "hosts": list(hosts),
        "folders": search_folders(os.environ),
        "word": secrets.token_hex(16),  # the secret for peer probes
        "seconds": seconds,
    }
    try:
        responses, stderr = _run_workers(hosts, request)
    finally:
        if folder is not None:
            shutil.rmtree(folder, ignore_errors=True)
    faults = collect_faults(hosts, responses, stderr)
    if "network" in areas and len(hosts) > 1 and not faults and on_slingshot(requirements.environ):
        vni_problem = vni_fault(site_allocation(os.environ), hosts)
        faults += [(hosts[0], vni_problem)] if vni_problem else []
    return faults


def search_folders(environ: Mapping[str, str]) -> dict[str, str]:
    """Maps each existing directory in PATH, LD_LIBRARY_PATH and similar variables to the variable that lists it."""
    folders: dict[str, str] = {}
    for variable in SEARCH_PATH_VARIABLES:
        for folder in environ.get(variable, "").split(":"):
            if folder.startswith("/") and Path(folder).is_dir():
                folders.setdefault(folder, variable)
    return folders


def worker_command(
    hosts: Sequence[str], request: Mapping[str, Any], environ: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    argv = [*own_python(), "-m", "slurm_ft.health.worker"]
    worker_environ = {**step_environment(environ, ""), env.CHECK: json.dumps(request)}
    allocation = site_allocation(environ)
    return helper_argv(allocation, "sft-check", hosts, argv, *allocation.gpus, *PROBE_OPTIONS), worker_environ


def _run_workers(hosts: Sequence[str], request: Mapping[str, Any]) -> tuple[list[dict[str, Any]], str]:
    argv, environ = worker_command(hosts, request, os.environ)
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
        return [], f"cannot start srun: {error.strerror}"
    try:
        stdout, stderr = process.communicate(timeout=TOTAL_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.terminate()  # srun forwards the signal; the job step also has a time limit of one minute
        try:
            stdout, stderr = process.communicate(timeout=5)
        except subprocess.TimeoutExpired:
            process.kill()
            stdout, stderr = process.communicate()
    return decode_responses(stdout), stderr


def collect_faults(hosts: Sequence[str], responses: Sequence[Mapping[str, Any]], stderr: str) -> list[Fault]:
    """Returns the (node, fault) pairs in the order of `hosts`. srun's `stderr` explains missing responses."""
    by_host = {str(response["host"]): response for response in responses}
    clocks = clock_faults(hosts, {host: response["ahead"] for host, response in by_host.items() if "ahead" in response})
    faults: list[Fault] = []
    for host in hosts:
        response = by_host.get(host)
        if response is None:
            faults.append((host, f"no response{_srun_error(stderr, host)}"))
            continue
        faults += [(host, str(fault)) for fault in response["faults"]]
        if response["version"] != __version__:
            faults.append((host, f"has slurm-ft {response['version']}, expected {__version__}"))
        if host in clocks:
            faults.append((host, clocks[host]))
    return faults


def _srun_error(stderr: str, host: str) -> str:
    lines = [line.strip() for line in stderr.splitlines() if line.strip() and not NOISE.search(line)]
    relevant = [line for line in lines if host in line] or [line for line in lines if "error" in line] or lines
    return f": {relevant[-1]}" if relevant else ""
