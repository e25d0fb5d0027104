"""Reads the newest checkpoint that a program has reported from the index in `saved.json`."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
import time
from collections.abc import Mapping
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder import saved
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torch_internals import default_store
from slurm_ft.train.recovery.file_formats import is_truncated
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.util import lookup
from slurm_ft.util.coherence import read_shared, refreshed
from slurm_ft.util.debug_log import debug, suppress_logged
from slurm_ft.util.files import absolute
from slurm_ft.util.storage import retry

TORCH_SUFFIXES = (".pt", ".pth", ".safetensors")
LISTING_TIMEOUT = 30.0
LISTING_POLL_INTERVAL = 0.1
_lookups = itertools.count()  # calls of last_save(): the first one, before any step, chooses the resume point
offered_step: int | None = None
"""The step of the checkpoint that the script was last offered, 0 if there was none, and None if it has not asked."""


@dataclass(frozen=True)
class LastSave:
    """A complete checkpoint of a run.

    Attributes:
        step: The training step at which it was written.
        path: Its location, or "" if the program did not report one.
        t: When it was written, in seconds since the epoch.
    """

    step: int
    path: str
    t: float


def last_save(run: str | os.PathLike[str] | None = None) -> LastSave | None:
    """Finds the checkpoint to resume from. It is the newest of the whole run, so this serves one training per run.

    Args:
        run: A run folder. Defaults to the run of this rank.

    Returns:
        The newest complete checkpoint whose path, if it has one, still exists. None if there is no such checkpoint.
    """
    global offered_step
    folder = run or os.environ.get("SLURM_FT_RUN")
    if not folder:
        return None
    newest = _newest_save(folder)
    if run:
        return newest
    if env.MESH_RANK in os.environ:
        warn("last_save", 'last_save() finds nothing on this mesh; use `Allocation.processes(restart="replica")`')
    protection.update(resumes=True)
    chooses_resume_point = not progress.latest and next(_lookups) == 0
    if chooses_resume_point:
        newest = _same_in_all_ranks(newest)
    debug(f"last_save(): the newest intact checkpoint in saved.json is {newest}")
    offered_step = newest.step if newest else 0
    return newest


def await_listing(step: int) -> None:
    """Waits a limited time until the controller has listed the checkpoint of `step`, or a later one."""
    deadline = time.monotonic() + LISTING_TIMEOUT
    while not _is_listed(step):
        if time.monotonic() > deadline:
            warn("unlisted", f"the checkpoint of step {step} is not complete yet, so last_save() does not find it")
            return
        time.sleep(LISTING_POLL_INTERVAL)


def holds_later_step(path: str, step: int) -> bool:
    """Returns whether this run lists a checkpoint after `step` at the absolute `path`."""
    saves = _listed_saves(os.environ[env.RUN]) if env.RUN in os.environ else []
    return any(save.step > step and absolute(save.path) == path for save in saves)


def _is_listed(step: int) -> bool:
    return any(save.step >= step for save in _listed_saves(os.environ[env.RUN]))


def _has_process_group() -> bool:
    distributed = sys.modules.get("torch.distributed")
    return distributed is not None and distributed.is_available() and distributed.is_initialized()


def _same_in_all_ranks(newest: LastSave | None) -> LastSave | None:
    """Returns the checkpoint that the first rank found. A peer may complete another while this replica starts."""
    if not _has_process_group():
        return newest
    from slurm_ft.train import signing  # a script without ranks need not load OpenSSL

    with suppress_logged("the ranks may choose different checkpoints", RuntimeError):
        store = default_store()
        key = f"slurm_ft/resume/{os.environ.get(env.REPLICA)}/{os.environ.get(env.ATTEMPT)}"
        fields = None if newest is None else astuple(newest)
        own = signing.sign(key, json.dumps(fields).encode())  # whoever chooses the path chooses what the ranks unpickle
        agreed = json.loads(signing.verify(key, store.compare_set(key, "", own)))
        return LastSave(*agreed) if agreed else None
    return newest


def _read_index(path: Path) -> Any:
    with contextlib.suppress(ValueError):
        return json.loads(retry(read_shared, path))
    time.sleep(LISTING_POLL_INTERVAL)  # on a full disk, the controller rewrites the file in place
    return json.loads(retry(read_shared, path))


def read_index(run: Path) -> Mapping[str, Any]:
    """Returns the content of `saved.json`, which is empty before the first checkpoint."""
    try:
        index: Mapping[str, Any] = _read_index(run / "saved.json")
    except (FileNotFoundError, NotADirectoryError, ValueError):  # as in `_listed_saves`
        return {}
    return index


def _listed_saves(folder: str | os.PathLike[str]) -> list[LastSave]:
    try:
        saves = saved.entries(_read_index(Path(folder, "saved.json")), folder)
        replica = os.environ.get("SLURM_FT_REPLICA", "")
        return [_parse_entry(item, replica) for item in saves if _is_for_replica(item, replica)]
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError) as error:
        debug(f"saved.json lists no checkpoint: {error!r}")
        return []  # other errors propagate: no checkpoint would make the program start over


def _newest_save(folder: str | os.PathLike[str]) -> LastSave | None:
    for save in reversed(_listed_saves(folder)):
        if not save.path or "://" in save.path:  # there is no file to check
            return save
        problem = retry(_problem_of, Path(save.path))
        if problem is None:
            return save
        print(f"slurm-ft: the checkpoint of step {save.step} {problem}: {save.path}", file=sys.stderr)
    return None


def _problem_of(path: Path) -> str | None:
    """Returns why a checkpoint cannot be loaded, as the end of a sentence, or None if it seems intact."""
    if not lookup.exists(refreshed(path)):
        return "no longer exists"
    is_torchs = path.suffix in TORCH_SUFFIXES and lookup.is_file(path)
    if is_torchs and is_truncated(path):
        return "was torn by a later write"
    return None


def _is_for_replica(item: Mapping[str, Any], replica: str) -> bool:
    """Returns whether an entry of `saved.json` serves `replica`. It has `parts` if replicas train independently."""
    if not replica:
        return True
    return replica in item.get("parts", [replica])


def _parse_entry(item: Mapping[str, Any], replica: str) -> LastSave:
    """Parses an entry of `saved.json`. If replicas train independently, returns the checkpoint of `replica`."""
    step, path = item.get("parts", {}).get(replica) or (item["step"], item["path"])
    return LastSave(int(step), str(path), float(item["t"]))
