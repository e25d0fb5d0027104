"""Keeps a program that takes its ranks from mpi4py from going wrong in silence. Needs only the standard library.

Ranks are not tasks of srun, so MPI makes each of them rank 0 of 1. That is worth a warning. The run is stopped only if
it is known to differ from the user's srun: that would have connected the ranks, the program has asked for MPI's world,
and it trains without a process group of all ranks.

srun would have connected the ranks unless `--mpi`, SLURM_MPI_TYPE or the cluster's MpiDefault is `none`. The decision
comes after WARM_UP_STEPS, or earlier if the program saves, overwrites a checkpoint or finishes.
"""

from __future__ import annotations

import contextlib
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
from slurm_ft.train.runtime.monitors.protection import WARM_UP_STEPS, is_called_by, world_size
from slurm_ft.train.runtime.stopping import ending

PROBES = ("lightning.fabric.plugins.environments.mpi", "lightning_fabric.plugins.environments.mpi")
"""Modules that only look whether there is an MPI world, and otherwise use the variables."""
SRUN_VARIABLES = ("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID")
LAUNCHER_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
ALONE = "mpi4py makes each process rank 0 of 1, because slurm-ft does not connect ranks through MPI"


def watch(channel: progress.Channel) -> None:
    """Precedes the program, which may overwrite the variables with MPI's numbers."""
    if automatic.replica_size > 1:
        after_import("mpi4py.MPI", _MpiUse(channel, automatic.replica_size).on_import)


class _MpiUse:
    def __init__(self, channel: progress.Channel, ranks: int) -> None:
        self._channel = channel
        self._ranks = ranks
        self._pid = os.getpid()
        is_task = os.environ.get("SLURM_NTASKS") == str(ranks)  # behind a launcher, the tasks are the launchers
        self._lacks_world = is_task and bool(os.environ.get(env.SRUN_MPI))
        self._remedy = _remedy(*(SRUN_VARIABLES if is_task else LAUNCHER_VARIABLES))
        self._updates = 0
        self._reported_steps = 0
        self._has_had_group = False  # the program may destroy it before it saves or exits

    def on_import(self, module: ModuleType) -> None:
        if _has_peers(module):
            return
        if not is_called_by(PROBES):
            self._warn()
        mpi4py_patches.before_world_read(module, self._before_world_read)

    def _before_world_read(self) -> bool:
        """An import alone shows no use of MPI: a parallel build of h5py imports mpi4py, for example."""
        if is_called_by(PROBES):
            return False
        self._warn()
        if self._lacks_world:
            observer.before_update.subscribe(self._before_update)
            progress.step_completed.subscribe(self._on_reported_step)
            # First, because such a training must neither touch a checkpoint nor succeed.
            observer.before_save.subscribe(self._before_save, first=True)
            observer.before_write.subscribe(self._before_write, first=True)
            ending.succeeded.subscribe(self._stop_if_alone, first=True)
        return True

    def _warn(self) -> None:
        """Bypasses the rank's own log, from which the job log would repeat it for each rank."""
        if os.getpid() == self._pid:  # a forked child has no channel
            text = f"{ALONE}. If the program takes its rank from MPI, {self._remedy}"
            self._channel.send("warning", key=MPI_WARNING, text=text)

    def _before_update(self, optimizer: Any, step: int) -> None:
        self._updates += 1
        self._on_step()

    def _on_reported_step(self) -> None:
        self._reported_steps += 1
        self._on_step()

    def _on_step(self) -> None:
        """A program may take some steps before it creates its process group, as to find a batch size."""
        if not self._has_group() and max(self._updates, self._reported_steps) > WARM_UP_STEPS:
            self._stop_if_alone()

    def _before_save(self, file: Any, saved: Any) -> None:
        if observer.path_of(file) is not None:  # pickling a tensor saves it to a buffer
            self._stop_if_alone()

    def _before_write(self, path: str, flags: int) -> None:
        """A program that opens the file itself would have emptied it by the time of its save."""
        if flags & os.O_TRUNC and is_checkpoint_name(path) and os.path.exists(path):
            self._stop_if_alone()

    def _has_group(self) -> bool:
        self._has_had_group = self._has_had_group or world_size() >= self._ranks
        return self._has_had_group

    def _stop_if_alone(self) -> None:
        has_trained = self._updates > 0 or self._reported_steps > 0
        if has_trained and not self._has_group() and os.getpid() == self._pid:
            refusal.refuse(
                f"its {self._ranks} ranks have no common process group, and {ALONE}",
                f"{self._remedy}. If the ranks need no MPI, give srun --mpi=none",
            )


def _remedy(rank: str, size: str, local_rank: str) -> str:
    return (
        f'use `rank = int(os.environ["{rank}"]); world_size = int(os.environ["{size}"]); '
        f'local_rank = int(os.environ["{local_rank}"])` instead (see `slurm-ft docs jobs mpi`)'
    )


def _has_peers(module: ModuleType) -> bool:
    """Returns whether this process has an MPI world after all, as when its rank has started it with mpirun."""
    with contextlib.suppress(AttributeError):
        return bool(module.Is_initialized() and not module.Is_finalized() and module.COMM_WORLD.size > 1)
    return False
