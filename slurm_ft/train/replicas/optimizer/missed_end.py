"""Gives the final weights to a replica 0 that was late for the last step, so that it runs the rest of its script.

Scripts write their files in replica 0, such as an export after the final save. Its peers do not wait for it: they write
the final model and exit. The controller then names that model (core/holders.py, `final_model_for`), and the replica
loads it twice:

1. In its next step, which fails. That ends the script's loop, and gives the code after the loop the trained weights.
2. In its own final save. The code before that call may have changed the state again, as by swapping in an average.

From then on it commits no step, and overwrites neither the final model nor another checkpoint of the last step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import LRScheduler

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.replicas.optimizer.schedulers import AdoptedScheduler
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo

if TYPE_CHECKING:
    from slurm_ft.train.replicas.manager import Manager
    from slurm_ft.wire.protocol import LoadFinalModel

SPARE_TRIES = 20
"""A loop over a fixed number of batches tries each step that it has missed. After this many more, it is endless."""

_command: LoadFinalModel | None = None


def _on_command(command: Any) -> None:
    global _command
    _command = command


class MissedEnd:
    """Notices that the peers have finished the training, and loads their final model.

    All ranks of the replica call each method together. `load` reads the checkpoint at a path.
    """

    def __init__(self, manager: Manager, load: Callable[[str], None]) -> None:
        self._manager = manager
        self._load = load
        self._final: LoadFinalModel | None = None  # equal in all ranks, which `_command` reaches at different times
        self._tries_left: int | None = None
        self._schedulers: list[tuple[LRScheduler | AdoptedScheduler, Any]] = []
        progress.COMMANDS["load_final_model"] = _on_command

    @property
    def is_known(self) -> bool:
        """Whether `check` has found that the peers have finished the training without this replica."""
        return self._final is not None

    def check(self) -> None:
        """Finds out whether the controller has named a final model for this replica. This is a collective."""
        info = RankInfo.from_environ()
        if info.replica == 0 and info.replicas > 1:
            self._final = collectives.replica().broadcast_patiently(lambda: _command)

    def is_final_model(self, folder: str) -> bool:
        return self._final is not None and folder in self._final["paths"]

    def skip_to_end(self, extra: Iterable[Any]) -> None:
        """Loads the final model if one is known, so that the script's loop ends. Call it after each failed step.

        `extra` are the script's other objects in the checkpoint. Raises UsageError if the loop does not end.
        """
        if self._final is None:
            return
        last_step = self._final["sync_steps"]
        if self._tries_left is None:
            self._tries_left = last_step - self._manager.current_step() + SPARE_TRIES
            schedulers = [part for part in extra if isinstance(part, LRScheduler | AdoptedScheduler)]
            self._schedulers = [(scheduler, scheduler.state_dict()) for scheduler in schedulers]
            self._load(self._final["paths"][0])
            # The final model has an earlier step if the peers have gone back to their best checkpoint.
            self._manager.load_state_dict(self._manager.state_dict() | {"step": last_step})
        self._tries_left -= 1
        if self._tries_left < 0:
            raise UsageError(
                f"the other replicas have finished the training at step {last_step}, but this one's loop goes on",
                "end the loop by optimizer.current_step() or optimizer.extra, also after step() has returned False",
            )

    def rewind_schedulers(self) -> None:
        """Gives the schedulers the state that they had before the final model was loaded.

        The script may advance them even after a failed step, and OneCycleLR raises beyond its last one.
        Call it once the step has marked its rollback, which gives them their final state back before any save.
        """
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)

    def load_final_model(self, folder: str) -> None:
        """Loads the final model in place of the final save to `folder`. Its report ends the controller's timer."""
        if self._final is None:
            return
        self._load(folder if self.is_final_model(folder) else self._final["paths"][0])
        warn(
            "missed_end",
            "replica 0 has missed the last step, and goes on with the final model of its peers; "
            "changes that only it makes before its final save are not in that model",
        )
        progress.report_phase("healed", source="peer", step=self._final["sync_steps"], donor=self._final["writer"])
