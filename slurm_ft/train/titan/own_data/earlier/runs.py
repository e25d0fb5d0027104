"""Tells the runs of earlier releases from those that have begun with today's rules for data files."""

from __future__ import annotations

from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import write_atomic

MARKER = "data_rules"
"""A file in `titan/` of each run that has today's rules."""


def is_earlier(info: RankInfo) -> bool:
    """Returns whether the run has a checkpoint, but no marker."""
    if info.run is None:
        return False
    # In this order, because a peer writes the marker before its first checkpoint.
    has_checkpoint = any(lookup.glob(info.titan_folder, "*/step-*")) or last_save(info.run) is not None
    return has_checkpoint and not _is_marked(info)


def mark_if_new(info: RankInfo) -> None:
    """Call it before any checkpoint is written."""
    if info.run is None or _is_marked(info) or is_earlier(info):
        return
    info.titan_folder.mkdir(parents=True, exist_ok=True)
    write_atomic(info.titan_folder / MARKER, "2\n", sync=True)


def _is_marked(info: RankInfo) -> bool:
    return lookup.exists(refreshed(info.titan_folder / MARKER))
