"""The run of a Monarch job: a training mesh with one replica of one rank for each worker loop."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import threading
from dataclasses import replace
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.spec import Policy, ReplicaSpec
from slurm_ft.head.requeue import is_requeued
from slurm_ft.launch.node_assignment import assign
from slurm_ft.mesh.allocation import Allocation
from slurm_ft.mesh.calls.state import MeshState
from slurm_ft.mesh.extent import Extent
from slurm_ft.mesh.jobs import raise_stopped
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.mesh.values import log
from slurm_ft.node.rank_command import MESH_WORKER
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.time_limit import warning_would_kill
from slurm_ft.util import lookup

NAME = "monarch"
SCRIPT_DIES_FIRST = (
    "a preemption without a grace time would end the batch script before this program has saved; "
    "start the program with `exec`"
)

_taken: set[Path] = set()
"""The default folders of this program's jobs."""


def default_folder(allocation: Allocation) -> Path:
    """Returns a new folder. Only a program that is called again gets its folders twice, in the same order."""
    if not (allocation.job_id or allocation.runs):
        return Path(tempfile.mkdtemp(prefix="slurm-ft-monarch-"))
    runs = allocation.runs or os.environ.get(env.RUNS) or "runs"
    job = allocation.job_id or f"L{os.getpid()}"
    may_exist = allocation.is_repeatable and bool(allocation.job_id)
    folder = _first_free_folder(Path(runs), f"{NAME}-{job}", may_exist)
    _taken.add(folder)
    if is_requeued(allocation.environ or {}) and not may_exist:
        log.warning("SlurmFTJob starts a new run in %s in this requeued job; to continue one, pass folder", folder)
    return folder


def _first_free_folder(runs: Path, stem: str, may_exist: bool) -> Path:
    """Returns the first of `stem`, `stem-2` and so on that no other job of this program has.

    Unless `may_exist`, it also skips the folders that contain a run.
    """

    def is_free(folder: Path) -> bool:
        if folder in _taken:
            return False
        return may_exist or not lookup.exists(RunPaths(folder).spec)

    folder = runs / stem
    number = 1
    while not is_free(folder):
        number += 1
        folder = runs / f"{stem}-{number}"
    return folder


def start_ranks(
    allocation: Allocation, paths: RunPaths, roles: tuple[str, ...], spares: int, policy: Policy
) -> ProcessMesh:
    """Starts a run with one rank for each entry of `roles`. Returns its mesh once the controller is up."""
    # The failures of different actors look alike to the controller, so only the budgets end a crash loop.
    policy = replace(policy, requeue=policy.requeue and allocation.is_repeatable, same_failures=0)
    shared = allocation._holdings.pool.share_of(spares)
    layout = assign(allocation.hosts[: len(roles) + spares - shared], len(roles), 1)
    mesh_state = MeshState(NAME, paths, layout, Extent(("replica",), (len(roles),)), policy)
    # These ranks train nothing themselves. Without a zygote, their parent is the agent (rank.py).
    replica = ReplicaSpec((sys.executable, *MESH_WORKER), zygote=False, hooks=False, compile_cache=False)
    spec = replace(mesh_state.run_spec(replica, allocation.kind), roles=roles)
    return allocation._starter.start_training_mesh(
        mesh_state, spec, owner=None, fault_hook=lambda failure: None, shared_spares=shared
    )


class DelayedSigterm:
    """Lets the program save before SIGTERM ends it, as at a preemption without a grace time.

    It turns the signal into a stop of the run, and delivers it afterwards. A program's own handler is left alone.
    """

    def __init__(self, runtime: TrainingRuntime) -> None:
        self._runtime = runtime
        self._previous = signal.getsignal(signal.SIGTERM)
        self._pid = os.getpid()
        if _is_main_thread() and self._previous in (signal.SIG_DFL, raise_stopped):
            signal.signal(signal.SIGTERM, self._on_signal)
        if warning_would_kill(os.environ, parent=self._pid, number=signal.SIGTERM):
            log.warning("%s", SCRIPT_DIES_FIRST)

    def _on_signal(self, number: int, frame: object) -> None:
        is_forked_child = os.getpid() != self._pid
        if is_forked_child or self._runtime.run.ended.is_set():
            signal.signal(signal.SIGTERM, self._previous)
            signal.raise_signal(signal.SIGTERM)
        else:
            threading.Thread(target=self._stop, name="slurm-ft-sigterm", daemon=True).start()

    def _stop(self) -> None:
        self._runtime.stop_soon(128 + signal.SIGTERM, "the program received SIGTERM")
        self._runtime.run.ended.wait()
        os.kill(self._pid, signal.SIGTERM)

    def remove(self) -> None:
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, self._previous)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
