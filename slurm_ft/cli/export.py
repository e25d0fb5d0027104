"""The `slurm-ft export` command."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.observe import runs
from slurm_ft.train.patches.versions import naming_newer_titan, titan_conflict
from slurm_ft.util import garbage, lookup
from slurm_ft.util.installation import install_hint
from slurm_ft.util.own_python import user_path

EXAMPLES = ("slurm-ft export runs/8b model", "slurm-ft export runs/8b/titan/saves/step-2000 model --dtype bfloat16")


@common.command("export", examples=EXAMPLES)
@click.argument("source")
@click.argument("output", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--dtype",
    type=click.Choice(["float32", "bfloat16", "float16"]),
    help="Type of the exported weights. [default: the config's checkpoint.export_dtype]",
)
@common.runs_option
def export_command(source: str, output: Path, dtype: str | None, runs_folder: str) -> None:
    """Convert a checkpoint of `titan` to a model that transformers loads from the new folder OUTPUT.

    SOURCE is a checkpoint's folder, or a run, which stands for its newest complete checkpoint. The run may still be
    training. The command needs the run's version of torchtitan, and no GPU.
    """
    if lookup.exists(output) and any(output.iterdir()):
        raise UsageError(f"{output} is not empty", "name a new folder")
    folder = Path(source)
    if folder.name.startswith("step-") and not lookup.exists(folder):
        hint = "a run keeps only its last checkpoints (--keep-saves); name the run to export the newest"
        raise UsageError(f"there is no checkpoint {folder}", hint)
    is_checkpoint = lookup.is_dir(folder) and not runs.is_run(folder)
    run = None if is_checkpoint else runs.find(source, runs_folder).root
    sys.path[:] = user_path()  # from here on, this process needs the libraries and the config that the ranks had
    if not all(map(importlib.util.find_spec, ("torchft", "torchtitan"))):
        raise UsageError("an export needs torchtitan and torchft", install_hint("torchtitan"))
    if conflict := titan_conflict():
        raise UsageError(*conflict)
    garbage.collect_at_exit()  # otherwise triton buries the result under a list of leaked objects
    with naming_newer_titan():
        from slurm_ft.train.titan import export

        checkpoint = export.newest_checkpoint(run) if run else folder
        export.export(checkpoint, output, dtype)
    common.print_message(f"exported {checkpoint} to {output}")
