"""The folder in which a run records one training: its just-in-time checkpoints, and where its ordinary ones are.

A script may train several times, for example in stages. After a restart it runs from the top, and may skip stages that
it has finished. So a training is identified by a name and its place in the script, not by its number.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import shutil
import threading
import traceback
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from slurm_ft import env
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.runtime import collectives
from slurm_ft.train.runtime.pickles import require_private
from slurm_ft.util import private
from slurm_ft.util.files import write_json
from slurm_ft.util.storage import retry

FORMAT = 1
MANIFEST = "complete.json"
NOTES = "training.json"
SET_ASIDE = "set-aside"
MAX_RESUMES = 2
"""Resumes without a new update after which a checkpoint is set aside. One failure may be a coincidence."""
PACKAGE = str(Path(__file__).parents[3])

_opened: list[str] = []


class JitCheckpoint(NamedTuple):
    """`stage` counts the parts of the training step that had finished after its update."""

    step: int
    stage: int
    folder: Path


class Catalog:
    """Only rank 0 reads and changes the catalog. Any rank may add a checkpoint, and delete older ones."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.notes = _read(folder / NOTES)
        self.is_new = not self.notes
        self.is_only = True
        """Whether the run has no other training."""
        self._token = secrets.token_hex(4)  # keeps the shares of different attempts apart

    def note(self, **fields: Any) -> None:
        self.notes |= fields
        if collectives.replica().rank == 0:
            try:
                private.make_folder(self.folder)
                write_json(self.folder / NOTES, self.notes, sync=True)
            except OSError as error:
                warn("jit_folder", f"cannot write to {self.folder} ({error.strerror}), so a restart may lose work")

    def create(self, step: int, stage: int, layout_digest: str) -> JitCheckpoint:
        folder = self.folder / f"step-{step}.{stage}-{self._token}-{layout_digest[:8]}"
        private.make_folder(folder)
        return JitCheckpoint(step, stage, folder)

    def complete(self, checkpoint: JitCheckpoint, ranks: int) -> None:
        manifest = {"format": FORMAT, "step": checkpoint.step, "stage": checkpoint.stage, "ranks": ranks}
        write_json(checkpoint.folder / MANIFEST, manifest)

    def choose(self, min_step: int) -> JitCheckpoint | None:
        """Returns the checkpoint to resume from, and deletes the older and the incomplete ones."""
        manifests = {folder: _read(folder / MANIFEST) for folder in self.folder.glob("step-*")}
        complete = [JitCheckpoint(m["step"], m["stage"], folder) for folder, m in manifests.items() if m]
        newest = max((checkpoint for checkpoint in complete if checkpoint.step >= min_step), default=None)
        if newest is not None:
            require_private(newest.folder)
        _delete([folder for folder in manifests if newest is None or folder != newest.folder])
        if newest is None:
            return None
        manifest = manifests[newest.folder]
        if (manifest["format"], manifest["ranks"]) != (FORMAT, collectives.replica().size):
            self.set_aside(newest, "it was written by another number of ranks or another version of slurm-ft")
        elif self.resumes(newest) >= MAX_RESUMES:
            self.set_aside(newest, f"training failed {MAX_RESUMES} times after resuming from it")
        else:
            return newest
        return None

    def resumes(self, checkpoint: JitCheckpoint) -> int:
        """Returns how often training has resumed from a checkpoint without making a new update."""
        return int(self.notes.get("resumes", {}).get(checkpoint.folder.name, 0))

    def count_resumes(self, checkpoint: JitCheckpoint, number: int) -> None:
        self.note(resumes={checkpoint.folder.name: number})

    def set_aside(self, checkpoint: JitCheckpoint, why: str) -> None:
        """Moves a checkpoint out of the way. Only the last such checkpoint is kept, because they are large."""
        _delete(list(self.folder.glob(f"{SET_ASIDE}/step-*")))
        target = set_aside(checkpoint.folder)
        warn("jit_set_aside", f"moved the just-in-time checkpoint of step {checkpoint.step} to {target}: {why}")

    def reject(self, checkpoint: JitCheckpoint, why: str) -> NoReturn:
        """Gives up a resume that has begun. All ranks raise, and the next attempt uses an ordinary checkpoint."""
        collectives.replica().broadcast(lambda: self.set_aside(checkpoint, why))
        raise RuntimeError(f"cannot use the just-in-time checkpoint: {why}; the next attempt skips it")

    def delete_before(self, step: int) -> None:
        with contextlib.suppress(OSError):
            _delete([f for f in self.folder.glob("step-*") if _read(f / MANIFEST).get("step", step) < step])


def open_catalog(name: str) -> Catalog | None:
    """Returns the catalog of the training that the caller starts, or None if it cannot be identified. A collective."""
    frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None)]
    place = [(os.path.basename(file), line) for file, line in frames if not file.startswith(PACKAGE)]
    key = hashlib.sha256(repr((name, place)).encode()).hexdigest()[:12]
    return collectives.replica().broadcast(lambda: _open(key))


def _open(key: str) -> Catalog | None:
    root = Path(os.environ[env.JIT_DIR], os.environ.get(env.REPLICA, "0"))
    known = [Catalog(notes.parent) for notes in root.glob(f"*/{NOTES}")]
    catalog = next((catalog for catalog in known if catalog.notes.get("key") == key), None)
    if catalog is None and not _opened and len(known) == 1 and "finished" not in known[0].notes:
        catalog = known[0]  # the only training, although the script was edited or its name contains the time
    catalog = catalog or Catalog(root / secrets.token_hex(6))
    catalog.is_only = all(other is catalog for other in known)
    notes = {"key": key, "ambiguous": key in _opened or catalog.notes.get("ambiguous", False)}
    _opened.append(key)
    if not notes.items() <= catalog.notes.items():
        catalog.note(**notes)
    if not notes["ambiguous"]:
        return catalog
    warn(
        "jit_ambiguous",
        "the script trains several times from the same line, and slurm-ft cannot tell which training to resume: give "
        "each its own output directory, or its own name in keep()",
    )
    return None


def set_aside(path: Path) -> Path:
    """Moves a file or directory to where no search for checkpoints finds it. Returns its new path."""
    target = path.parent / SET_ASIDE / f"{path.name}.{secrets.token_hex(3)}"
    target.parent.mkdir(exist_ok=True)
    return path.rename(target)


def _read(path: Path) -> dict[str, Any]:
    """Returns {} for a missing or corrupt file. Other errors propagate, because training would start over."""
    try:
        return dict(json.loads(retry(path.read_bytes)))
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return {}


def _delete(folders: list[Path]) -> None:
    for folder in folders:
        (folder / MANIFEST).unlink(missing_ok=True)
        threading.Thread(target=shutil.rmtree, args=(folder, True), name="slurm-ft delete", daemon=True).start()
