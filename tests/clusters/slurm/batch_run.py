"""Watches a run that has no waiting client, such as one submitted with sbatch."""

from pathlib import Path

from slurm_ft.core.events import Kind
from tests.support.watched_run import WatchedRun

REQUEUE_CODE = 75


class BatchRun(WatchedRun):
    def __init__(self, run_folder: Path) -> None:
        self.run_folder = run_folder

    @property
    def event_log(self) -> Path:
        return self.run_folder / "events.jsonl"

    def exited(self) -> bool:
        """Does not ask Slurm, which would cost a process for each poll."""
        return any(ended.data["code"] != REQUEUE_CODE for ended in self.events(Kind.RUN_ENDED))
