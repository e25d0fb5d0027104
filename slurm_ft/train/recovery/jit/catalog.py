"""The just-in-time checkpoints in a training's folder (journal.py)."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import threading
from pathlib import Path

from slurm_ft import env
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.recovery.candidate import JIT, Candidate
from slurm_ft.train.recovery.journal import read_json
from slurm_ft.train.runtime import collectives
from slurm_ft.train.runtime.pickles import require_private
from slurm_ft.util import private
from slurm_ft.util.files import write_json

FORMAT = 1
MANIFEST = "complete.json"
SET_ASIDE = "set-aside"


class Catalog:
    """Only rank 0 searches the catalog. Any rank may add a checkpoint, and delete older ones."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def create(self, step: int, stage: int, token: str) -> Candidate:
        """Survivors with the same `token` write one checkpoint together."""
        folder = self._folder / f"step-{step}.{stage}-{token}"
        private.make_folder(folder)
        return Candidate(JIT, step, path=str(folder), stage=stage)

    def complete(self, checkpoint: Candidate, ranks: int) -> None:
        manifest = {"format": FORMAT, "step": checkpoint.step, "stage": checkpoint.stage, "ranks": ranks}
        write_json(Path(checkpoint.path, MANIFEST), manifest)

    def candidates(self) -> list[Candidate]:
        """Returns the newest complete checkpoint, if these ranks can use it. Deletes the others, to make room."""
        manifests = {folder: read_json(folder / MANIFEST) for folder in self._folder.glob("step-*")}
        complete = [
            Candidate(JIT, m["step"], path=str(folder), stage=m["stage"]) for folder, m in manifests.items() if m
        ]
        newest = max(complete, key=lambda checkpoint: (checkpoint.step, checkpoint.stage), default=None)
        if newest is not None:
            require_private(Path(newest.path))
        _delete([folder for folder in manifests if newest is None or str(folder) != newest.path])
        if newest is None:
            return []
        manifest = manifests[Path(newest.path)]
        if (manifest["format"], manifest["ranks"]) != (FORMAT, collectives.replica().size):
            self.set_aside(newest, "it was written by another number of ranks or another version of slurm-ft")
            return []
        return [newest]

    def set_aside(self, checkpoint: Candidate, why: str) -> None:
        """Moves a checkpoint out of the way. Only the last such checkpoint is kept, because they are large."""
        _delete(list(self._folder.glob(f"{SET_ASIDE}/step-*")))
        target = set_aside(Path(checkpoint.path))
        warn(
            f"jit_set_aside:{os.environ.get(env.REPLICA, 0)}:{checkpoint.step}",
            f"moved the just-in-time checkpoint of step {checkpoint.step} to {target}: {why}",
        )

    def delete_before(self, step: int) -> None:
        with contextlib.suppress(OSError):
            folders = self._folder.glob("step-*")
            _delete([folder for folder in folders if read_json(folder / MANIFEST).get("step", step) < step])


def set_aside(path: Path, parent: Path | None = None) -> Path:
    """Moves a file or directory to where no search for checkpoints finds it. Returns its new path."""
    target = (parent or path.parent) / SET_ASIDE / f"{path.name}.{secrets.token_hex(3)}"
    target.parent.mkdir(exist_ok=True)
    return path.rename(target)


def _delete(folders: list[Path]) -> None:
    for folder in folders:
        (folder / MANIFEST).unlink(missing_ok=True)  # from here on it is incomplete, however slow the rest is
        threading.Thread(target=shutil.rmtree, args=(folder, True), name="slurm-ft delete", daemon=True).start()
