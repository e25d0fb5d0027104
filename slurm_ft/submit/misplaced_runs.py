"""Finds the runs that `slurm-ft submit SCRIPT` of earlier releases has put in another folder than the script names.

They took `--run-dir` as written and relative to the submission directory, whatever `cd` or `~` the script had. They
numbered the later runs of a script after its first.

A job whose own folder is empty continues such a run where it is, if the command and the working directory match.
Otherwise its log names that run.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.controller.earlier_jobs import previous_spec
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.world.pins import Pins
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json, write_json


def adopt(root: str, spec: RunSpec, environ: Mapping[str, str], dry_run: bool = False) -> tuple[str, str]:
    """Returns the folder to use for the `--run-dir` `root`, and a warning or ''."""
    own = RunPaths(root)
    home = os.path.expanduser("~")
    is_in_home = Path(root).is_relative_to(home)
    written = Path("~", os.path.relpath(root, home)) if is_in_home else Path(root)
    other = RunPaths(environ.get("SLURM_SUBMIT_DIR", "") / written)
    submitted = other.submitted
    reached = [stage for stage in job_record.read_own(environ) if stage.incarnation == job_record.incarnation(environ)]
    if reached and reached[0].root != str(other.root):
        submitted = RunPaths(reached[0].root).submitted
        other = RunPaths(f"{reached[0].root}.{len(reached) + 1}")
    with contextlib.suppress(OSError, SlurmFTError):
        if not lookup.exists(submitted) or lookup.exists(own.spec):
            return root, ""
        previous = previous_spec(other)
        if previous is None:
            return root, ""
        if lookup.exists(other.adopted):
            is_same = read_json(other.adopted).get("as") == str(own.root)
        else:
            has_same_command = previous.replica.command == spec.replica.command
            is_same = has_same_command and (is_in_home or _has_run_here(other, spec))
        if not is_same:
            found = f"an earlier release of `slurm-ft submit` would have used {other.root}"
            return root, f"this is a new run in {own.root}, but {found}; to continue that run, pass it to --run-dir"
        if not dry_run:  # the command may change later, for example to train for more steps
            write_json(other.adopted, {"as": str(own.root)})
        return str(other.root), f"the run continues in {other.root}, where an earlier `slurm-ft submit` has put it"
    return root, ""


def _has_run_here(paths: RunPaths, spec: RunSpec) -> bool:
    """Returns whether the run in `paths` had the current working directory.

    The only trace of that directory is that its ranks have looked up the command's words as files.
    """
    looked_up = Pins({env.PINNED: str(paths.pinned), env.REPLICA: "", env.ATTEMPT: ""}, "command").earlier_reads()
    relative = (word for word in spec.replica.command if not word.startswith(("/", "..")))
    return any(os.path.abspath(word) in looked_up for word in relative)
