"""The facts that the parts of checkpoint_guard.py share. Needs only the standard library."""

from __future__ import annotations

from slurm_ft.run_folder import preserved
from slurm_ft.train.runtime.guards.earlier_files import EarlierFiles


class GuardedAttempt:
    """One rank's attempt. Its `CheckpointGuard` tells it what happens, and the other parts only read it.

    Attributes:
        earlier: The files of the attempts before it.
        steps: Its optimizer steps so far.
        is_checkpointable: Whether the program is a submitit function with a `checkpoint` method.
        must_resume: Whether the run is to end if that function ignores its checkpoint.
    """

    def __init__(self, run: str, replica: str, rank: str) -> None:
        self.run = run
        self.replica = replica
        self.rank = rank
        self.earlier = EarlierFiles(run, replica)
        self.steps = 0
        self.is_checkpointable = False
        self.must_resume = False

    def record_step(self, step: int) -> None:
        self.steps = step

    def mark_checkpointable(self, must_resume: bool) -> None:
        self.is_checkpointable = True
        self.must_resume = must_resume

    @property
    def counts_any_file(self) -> bool:
        """Whether each rewritten file may be a checkpoint, and reading any written file may be a resume."""
        uses_optimizer = self.steps > 0 or self.earlier.steps > 0
        return self.is_checkpointable and not uses_optimizer

    @property
    def must_resume_from_any_file(self) -> bool:
        return self.must_resume and self.counts_any_file

    def current_series(self) -> preserved.Series:
        return preserved.current_series(self.run, self.replica)

    def all_series(self) -> list[preserved.Series]:
        return preserved.all_series(self.run, self.replica)
