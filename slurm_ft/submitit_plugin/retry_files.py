"""The files through which the tasks and attempts of a submitit job agree on what a retry runs.

The files are in `submitit_files.retry_folder`:

    <requeues>-<attempt>.started    the attempt has run the function
    <attempt>.claimed               no further task may call the method: one does, or one has finished
    <attempt>.pkl                   what the method has returned
"""

from __future__ import annotations

import os
from pathlib import Path

from slurm_ft.util import lookup, private


class RetryFiles:
    """The folder, as one attempt uses it."""

    def __init__(self, folder: Path, attempt: int) -> None:
        self._folder = folder
        self._attempt = attempt
        self._claim_file = folder / f"{attempt}.claimed"
        self.result_file = folder / f"{attempt}.pkl"

    def record_start(self) -> bool:
        """Records this attempt. Returns whether the job's previous one has ended without a result of the method."""
        requeues = os.environ.get("SLURM_RESTART_COUNT", "0")
        private.make_folder(self._folder)
        started = [int(file.stem.partition("-")[2]) for file in lookup.glob(self._folder, f"{requeues}-*.started")]
        (self._folder / f"{requeues}-{self._attempt}.started").touch()
        earlier = [attempt for attempt in started if attempt < self._attempt]
        return bool(earlier) and not lookup.exists(self._folder / f"{max(earlier)}.pkl")

    def is_claimed(self) -> bool:
        return lookup.exists(self._claim_file)

    def try_claim(self) -> bool:
        """Takes the right to call the method. Returns False if another task has it."""
        try:
            self._claim_file.touch(exist_ok=False)
        except OSError:
            return False
        return True

    def stored_results(self) -> list[Path]:
        return list(lookup.glob(self._folder, "*.pkl"))
