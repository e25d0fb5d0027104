"""Opens the checkpoints that a program writes without a request, and sees to it that each is reported once."""

from __future__ import annotations

from concurrent.futures import Future

from slurm_ft.core.request_ids import OWN_PREFIX
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint
from slurm_ft.train.recovery.save_options import has_keep_saves_option
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.util.files import absolute


class OwnCheckpoints:
    """The unrequested checkpoints of one rank. Their IDs come from the step and a count, and so are equal in all ranks.

    A script may call `optimizer.save`, `saved` or both for the same checkpoint.
    """

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._last_of_optimizer: PendingCheckpoint | None = None

    def open(self, step: int, final: bool, removable: bool = True) -> PendingCheckpoint:
        step = int(step)
        count = self._counts.get(step, 0) + 1
        self._counts[step] = count
        removable = removable and has_keep_saves_option()  # on_save(keep=) covers only what its callback writes
        return PendingCheckpoint(f"{OWN_PREFIX}{step}.{count}", step, own=True, final=final, removable=removable)

    def track_optimizer_write(self, step: int, folder: str, write: Future[bool], final: bool, id: str) -> None:
        """Makes a call of `optimizer.save` a checkpoint. It is reported if it is final or still being written."""
        pending = self.open(step, final)
        pending.add_write(folder, write, final, id)
        protection.update(resumes=True, own_checkpoints=not final)
        self._last_of_optimizer = pending
        if final or not write.done():
            pending.finish(folder)

    def open_for_script(self, step: int, path: str, wrote: bool, final: bool) -> PendingCheckpoint | None:
        """Opens a checkpoint that the script reports by itself. Returns None if `optimizer.save` has reported it."""
        pending = self.open(step, final)
        reported = self._written_by_optimizer(step, path)
        if reported is not None:
            names_other_path = bool(path) and absolute(path) not in reported.writes
            if not final and not names_other_path:
                return None
            pending.share_writes_of(reported)  # saved() after optimizer.save() cannot vouch for more than that wrote
        if final and wrote and not pending.writes:
            pending.announce()  # the run fails if another rank dies before it has reported its part
        return pending

    def _written_by_optimizer(self, step: int, path: str) -> PendingCheckpoint | None:
        """Returns the last checkpoint of `optimizer.save`, if it has this step or this path."""
        last = self._last_of_optimizer
        if last is None:
            return None
        if absolute(path) in last.writes or last.step == step:
            return last
        return None
