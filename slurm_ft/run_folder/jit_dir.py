"""Manages the directory of a run's just-in-time checkpoints."""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import tempfile
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder import jit_files, lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup, private
from slurm_ft.util.coherence import read_shared
from slurm_ft.util.storage import retry


def jit_directory(paths: RunPaths, spec: RunSpec) -> Path:
    """Returns the directory, which may not exist yet.

    Under `--jit-dir`, its name derives from the start of the run's first head and not from the run folder. So a moved
    run finds its checkpoint, and a new run in the place of a deleted one does not.
    """
    if not spec.replica.jit_dir:
        return paths.jit
    first = retry(lease.read, paths.lease, 1)
    return Path(spec.replica.jit_dir, f"slurm-ft-{hashlib.sha256(repr(first.at).encode()).hexdigest()[:16]}")


def create_jit_directory(paths: RunPaths, spec: RunSpec) -> None:
    """Creates the directory under `--jit-dir`, so that containers can mount it and a mistake shows before the first
    failure. Raises RunFolderError."""
    if not spec.replica.jit_dir:
        return
    try:
        directory = jit_directory(paths, spec)
        retry(lambda: directory.parent.mkdir(parents=True, exist_ok=True))  # other users may share `--jit-dir`
        retry(private.make_folder, directory)
        retry(lambda: tempfile.TemporaryFile(dir=directory).close())
    except OSError as error:
        raise RunFolderError(
            f"--jit-dir `{spec.replica.jit_dir}` cannot be written: {error.strerror}",
            "choose a directory on a file system that all nodes share",
        ) from None


def _places(directory: Path) -> list[Path]:
    """Returns the trainings' folders, and the folders in their output directories that stand in for them."""
    places = [folder for folder in lookup.glob(directory, "*/*") if lookup.is_dir(folder)]
    for notes in lookup.glob(directory, f"*/*/{jit_files.TRAINING_NOTES}"):
        with contextlib.suppress(OSError, ValueError):
            places += map(Path, json.loads(read_shared(notes)).get("spare_places", ()))
    return places


def jit_checkpoints(directory: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        spare = (place for place in _places(directory) if directory not in place.parents)
        return [
            *lookup.glob(directory, "**/step-*"),
            *(folder for place in spare for folder in lookup.glob(place, "step-*")),
        ]
    return []


def stored_checkpoints(paths: RunPaths, spec: RunSpec) -> list[jit_files.Manifest]:
    """Returns those that are complete in storage, or none if it cannot be read."""
    with contextlib.suppress(OSError):
        manifests = jit_files.read_manifests(_places(jit_directory(paths, spec))).values()
        return [manifest for manifest in manifests if jit_files.is_stored(manifest.paths, manifest)]
    return []


def delete_jit_checkpoints(paths: RunPaths, spec: RunSpec) -> None:
    """Frees the space of a finished run's checkpoints. Errors are ignored."""
    with contextlib.suppress(OSError):
        directory = jit_directory(paths, spec)
        for checkpoint in jit_checkpoints(directory):
            shutil.rmtree(checkpoint, ignore_errors=True)
        for place in _places(directory):
            for folder in jit_files.folders_in(place):
                shutil.rmtree(folder, ignore_errors=True)
            if directory not in place.parents:
                with contextlib.suppress(OSError):
                    place.rmdir()
                    place.parent.rmdir()
