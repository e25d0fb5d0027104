"""The `slurm-ft top` command."""

from __future__ import annotations

import os
import sys

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.observe import runs
from slurm_ft.util.installation import install_hint

FALLBACK_HINT = "`slurm-ft status --follow` works without it"


@common.command("top", examples=("slurm-ft top", "slurm-ft top titan-4711"))
@common.run_argument
def top_command(run: str | None, runs_folder: str) -> None:
    """Watch a run in a full-screen terminal view.

    Shows throughput, loss, replicas and recent incidents. Arrow keys select a replica; `l` follows its log, `e`
    explains its state, `s` shows its latest stack dumps, and `q` quits.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()) or os.environ.get("TERM", "dumb") == "dumb":
        raise UsageError("`slurm-ft top` needs a terminal to draw on", FALLBACK_HINT)
    paths = runs.find(run, runs_folder)
    try:
        import textual  # noqa: F401 - imported separately, so other import errors are not masked
    except ImportError:
        hint = f"{FALLBACK_HINT}; otherwise {install_hint('top')}"
        raise UsageError("`slurm-ft top` needs textual, which is not installed", hint) from None
    from slurm_ft.observe.render import top
    from slurm_ft.observe.render.top_data import Watch

    top.Top(Watch(paths)).run(mouse=False)  # keep the terminal's text selection working
