"""Gives each W&B run of a rank an ID of its own, which a restart continues. Needs only the standard library.

The agent assigns one ID to the rank (agent/environ.py). The first run has it, and further ones add their number. The
folder `secret/wandb/<ID>/` has a file for each run, with a digest of its settings, and one for each claim on it.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import re
import sys
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.train.patches import wandb as wandb_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.observer import audit_event
from slurm_ft.train.world import volatile
from slurm_ft.util import private
from slurm_ft.util.coherence import read_shared


def watch() -> None:
    _hide_from_children()
    for event in ("subprocess.Popen", "os.system"):  # Accelerate, for one, exports all variables again
        audit_event(event).subscribe(_hide_from_children)
    after_import("wandb", lambda module: wandb_patches.patch_init(module, _assigned_id, claim))


def _hide_from_children(*_: object) -> None:
    """Removes the assigned ID from the environment that child processes inherit.

    The program can still read the ID. But a child without the hooks would log to this rank's run.
    """
    if _assigned_id():
        os.unsetenv(env.WANDB_ID)


def _assigned_id() -> str:
    """Returns the ID that the agent has assigned to this rank, or '' if the user or a sweep has chosen one."""
    run_id = os.environ.get(env.WANDB_ID, "")
    name = re.sub(r"[^A-Za-z0-9_.-]", "_", os.path.basename(os.environ.get(env.RUN, "")))[:40]  # as agent/planner.py
    assigned = rf"{re.escape(name)}-[0-9a-f]{{8}}-{os.environ.get(env.REPLICA)}-{os.environ.get('RANK')}"
    return run_id if re.fullmatch(assigned, run_id) else ""


def claim(settings: Any) -> str:
    """Returns the ID of the run that the program starts with these settings.

    It continues a run of an earlier attempt that had the same settings and command line. Those may contain what is new
    in each attempt, so the rank's only run is continued in any case.
    """
    assigned = _assigned_id()
    folder = Path(os.environ[env.RUN], "secret", "wandb", assigned)
    private.make_folder(folder)
    digest = hashlib.sha256(volatile.mask(repr([sys.argv, settings])).encode(errors="replace")).hexdigest()
    known = {int(file.name): read_shared(file).decode() for file in folder.iterdir() if file.name.isdecimal()}
    earlier = sorted(number for number in known if known[number] == digest or len(known) == 1)
    unused = itertools.count(max(known, default=0) + 1)
    for number in itertools.chain(earlier, unused):  # takes the first that this attempt has not claimed
        with contextlib.suppress(FileExistsError):
            (folder / f"{number}.{os.environ[env.ATTEMPT]}").touch(private.FILE_MODE, exist_ok=False)
            break
    private.write(folder / str(number), digest)
    return assigned if number == 1 else f"{assigned}-{number}"
