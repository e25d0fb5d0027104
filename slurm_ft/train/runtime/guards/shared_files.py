"""Refuses replicas that train separate models, and save them to the same file. Needs only the standard library.

Separate models may be an ensemble, so only the file proves a mistake. Rank 0 of each replica claims the path of its
first save of weights, in the run folder. The replica that comes second is given up before it writes.
Only `torch.save` and safetensors are seen.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import automatic, managers, refusal
from slurm_ft.train.runtime.monitors.own_saves import Content, content_of
from slurm_ft.train.runtime.program import world_size
from slurm_ft.util import private

HINT = "for one model, use --replicas 1 with --nodes-per-replica. For an ensemble, put $SLURM_FT_REPLICA into the path"


class FirstSave:
    """Observes one rank from its first optimizer step to its first save of weights."""

    def __init__(self, run: RunPaths, replica: str) -> None:
        self._run = run
        self._replica = replica

    def before_update(self, optimizer: Any, step: int) -> None:
        observer.before_update.unsubscribe(self.before_update)
        spans_replicas = world_size() > automatic.replica_size  # the program may destroy its group before it saves
        if not spans_replicas:
            observer.before_save.subscribe(self.before_save)

    def before_save(self, file: Any, saved: Any) -> None:
        path = observer.path_of(file)
        with contextlib.suppress(Exception):  # the object may be of any kind, and no save must fail for this check
            if managers.were_used:
                observer.before_save.unsubscribe(self.before_save)
            elif path is not None and content_of(saved) >= Content.WEIGHTS:
                observer.before_save.unsubscribe(self.before_save)
                self._require_own(Path(os.path.realpath(path)))

    def _require_own(self, file: Path) -> None:
        if not self._is_shared(file.parent):
            return
        owner = self._claim(file)
        if owner != self._replica:
            cause = f"replicas {owner} and {self._replica} train separate models, and both save to {file}"
            refusal.refuse_new_run("shared_file", cause, HINT)

    def _is_shared(self, folder: Path) -> bool:
        """Returns whether all nodes are known to see this folder. On a node's own disk, equal paths do no harm."""
        from slurm_ft.util.capacity import is_network_storage

        return folder.stat().st_dev == self._run.root.stat().st_dev or is_network_storage(folder)

    def _claim(self, file: Path) -> str:
        """Returns the replica that has first claimed the file in this submission. A symbolic link is atomic on NFS."""
        from slurm_ft.run_folder.submission import read_submission  # the hooks must load in an old Python

        key = os.fsencode(f"{read_submission(self._run).id}:{file}")
        claim = self._run.secret / "first_saves" / hashlib.sha256(key).hexdigest()
        private.make_folder(claim.parent)
        with contextlib.suppress(FileExistsError):
            claim.symlink_to(self._replica)
        return os.readlink(claim)


def watch() -> None:
    """Installs the guard in rank 0 of each of several replicas."""
    run = os.environ.get(env.RUN)
    has_peers = os.environ.get(env.NUM_REPLICA_GROUPS, "1") != "1"
    is_mesh = env.MESH_ID in os.environ or env.MESH_RANK in os.environ
    has_preset = bool(os.environ.get(env.PRESET))
    is_exempt = is_mesh or has_preset  # a mesh may connect its replicas in other ways, and a preset compares the paths
    if run and has_peers and os.environ.get("RANK") == "0" and not is_exempt:
        observer.before_update.subscribe(FirstSave(RunPaths(run), os.environ.get(env.REPLICA, "0")).before_update)
