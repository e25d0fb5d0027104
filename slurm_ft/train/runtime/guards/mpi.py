"""Warns or stops a program that takes its ranks from mpi4py. Needs only the standard library.

Ranks are not tasks of srun, so MPI makes each of them rank 0 of 1. Such a program would silently train one model per
rank. There are two responses:

- `_MpiWatcher` warns when the program imports mpi4py or reads its COMM_WORLD.
- `_SeparateTrainingGuard` stops the run if it is known to differ from the user's srun: that would have connected the
  ranks, the program has read COMM_WORLD, and it trains without a process group of all ranks.

srun would have connected the ranks unless `--mpi`, SLURM_MPI_TYPE or the cluster's MpiDefault is `none`.
"""

from __future__ import annotations

import os
from types import ModuleType
from typing import Any

from slurm_ft import env
from slurm_ft.train.notices import MPI_WARNING
from slurm_ft.train.patches import mpi4py as mpi4py_patches
from slurm_ft.train.patches import observer
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic, progress, refusal
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.runtime.monitors.warm_up import WARM_UP_STEPS
from slurm_ft.train.runtime.program import is_called_by, world_size
from slurm_ft.train.runtime.stopping import ending

PROBES = ("lightning.fabric.plugins.environments.mpi", "lightning_fabric.plugins.environments.mpi")
"""Modules that only look whether there is an MPI world, and otherwise use the variables."""
SRUN_VARIABLES = ("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID")
LAUNCHER_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
ALONE = "mpi4py makes each process rank 0 of 1, because slurm-ft does not connect ranks through MPI"


def watch(channel: progress.Channel) -> None:
    """Starts to watch for mpi4py. Call it before the program, which may overwrite the variables with MPI's numbers."""
    if automatic.replica_size > 1:
        watcher = _MpiWatcher(channel, automatic.replica_size)
        after_import("mpi4py.MPI", watcher.on_import)


class _MpiWatcher:
    """Warns about the use of mpi4py, and starts the guard if the program relies on it."""

    def __init__(self, channel: progress.Channel, ranks: int) -> None:
        self._channel = channel
        self._pid = os.getpid()
        ranks_are_tasks = os.environ.get("SLURM_NTASKS") == str(ranks)  # behind a launcher, the tasks are the launchers
        variables = SRUN_VARIABLES if ranks_are_tasks else LAUNCHER_VARIABLES
        self._remedy = _describe_remedy(*variables)
        self._srun_would_connect_ranks = ranks_are_tasks and bool(os.environ.get(env.SRUN_MPI))
        self._guard = _SeparateTrainingGuard(ranks, self._remedy)

    def on_import(self, module: ModuleType) -> None:
        """Warns, and waits for a read of COMM_WORLD.

        An import alone shows no use of MPI: a parallel build of h5py imports mpi4py, for example.
        """
        if _has_mpi_world(module):
            return
        if not is_called_by(PROBES):
            self._warn()
        mpi4py_patches.before_world_read(module, self._before_world_read)

    def _before_world_read(self) -> bool:
        """Returns whether the program itself reads COMM_WORLD, so that later reads need not be observed."""
        if is_called_by(PROBES):
            return False
        self._warn()
        if self._srun_would_connect_ranks:
            self._guard.start()
        return True

    def _warn(self) -> None:
        """Sends the warning directly to the agent. From the rank's log, the job log would repeat it for each rank."""
        if os.getpid() == self._pid:  # a forked child has no channel
            text = f"{ALONE}. If the program takes its rank from MPI, {self._remedy}"
            self._channel.send("warning", key=MPI_WARNING, text=text)


class _SeparateTrainingGuard:
    """Stops the run if its ranks train without a common process group.

    A program may take some steps before it creates that group, as to find a batch size. So the check comes after
    WARM_UP_STEPS, or earlier if the training is about to leave a result: a checkpoint, or a successful exit.
    """

    def __init__(self, ranks: int, remedy: str) -> None:
        self._ranks = ranks
        self._remedy = remedy
        self._pid = os.getpid()
        self._optimizer_steps = 0
        self._reported_steps = 0
        self._has_had_group = False  # the program may destroy it before it saves or exits

    def start(self) -> None:
        # A training step shows as an optimizer step, or as a step that the program reports.
        observer.before_update.subscribe(self._on_optimizer_step)
        progress.step_completed.subscribe(self._on_reported_step)
        # These come before other subscribers, because such a training must neither touch a checkpoint nor succeed.
        observer.before_save.subscribe(self._before_save, first=True)
        observer.before_write.subscribe(self._before_write, first=True)
        ending.succeeded.subscribe(self._check, first=True)

    @property
    def _steps(self) -> int:
        return max(self._optimizer_steps, self._reported_steps)

    def _on_optimizer_step(self, optimizer: Any, step: int) -> None:
        self._optimizer_steps += 1
        self._check_after_warm_up()

    def _on_reported_step(self) -> None:
        self._reported_steps += 1
        self._check_after_warm_up()

    def _before_save(self, file: Any, saved: Any) -> None:
        is_file = observer.path_of(file) is not None  # pickling a tensor saves it to a buffer
        if is_file:
            self._check()

    def _before_write(self, path: str, flags: int) -> None:
        """Checks before an existing checkpoint is emptied. A program that opens the file itself does that first."""
        if not flags & os.O_TRUNC:
            return
        if is_checkpoint_name(path) and os.path.exists(path):
            self._check()

    def _check_after_warm_up(self) -> None:
        self._look_for_group()
        if not self._has_had_group and self._steps > WARM_UP_STEPS:
            self._check()

    def _look_for_group(self) -> None:
        if not self._has_had_group:
            self._has_had_group = world_size() >= self._ranks

    def _check(self) -> None:
        """Ends the run if this rank has trained, and has never had a process group of all ranks."""
        if self._steps == 0:
            return
        self._look_for_group()
        is_forked_child = os.getpid() != self._pid
        if self._has_had_group or is_forked_child:
            return
        refusal.refuse(
            f"its {self._ranks} ranks have no common process group, and {ALONE}",
            f"{self._remedy}. If the ranks need no MPI, give srun --mpi=none",
        )


def _describe_remedy(rank: str, size: str, local_rank: str) -> str:
    return (
        f'use `rank = int(os.environ["{rank}"]); world_size = int(os.environ["{size}"]); '
        f'local_rank = int(os.environ["{local_rank}"])` instead (see `slurm-ft docs jobs mpi`)'
    )


def _has_mpi_world(module: ModuleType) -> bool:
    """Returns whether this process has MPI peers after all, as when its rank has started it with mpirun."""
    try:
        is_running = module.Is_initialized() and not module.Is_finalized()
        return bool(is_running and module.COMM_WORLD.size > 1)
    except AttributeError:
        return False
