"""Reads the saves, config pickles and output folders of earlier releases.

A default for a missing key stays where that key is read. own_data/earlier/ reads the data files of those releases.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.util import lookup

logger = logging.getLogger(__name__)

MOVED_MODULES = {
    "slurm_ft.train.patches.titan.v0_4.attention": "slurm_ft.train.patches.titan.v0_5.attention",
    "slurm_ft.train.patches.titan.engine.attention": "slurm_ft.train.patches.titan.v0_5.attention",
}
"""The present names of the modules that config pickles refer to."""


def infer_versions(config_pickle: bytes) -> dict[str, str]:
    """Returns the versions that have written a config pickle of release 0.4.0, which did not record them.

    The fields of the model show its torchtitan, and the paths of its closures the Python.
    """
    versions = {"torchtitan": "0.4" if b"local_compile_regions" in config_pickle else "0.3"}
    if path := re.search(rb"/python(3\.\d+)/site-packages/torchtitan/", config_pickle):
        versions["Python"] = path[1].decode()
    return versions


def infer_offsets(
    folder: Path, name: str, shape: tuple[int, ...], shard_shapes: Sequence[Sequence[int]]
) -> list[tuple[int, ...]]:
    """Returns the offsets of the first shards of a tensor, for a save that has none. The other shards are copies.

    With one kind of sharding, the shards are in the order of the ranks. Two kinds raise UsageError: FSDP on top of TP
    splits some tensor of each layer in two dimensions. On top of EP it leaves no such trace, but takes four ranks.
    """
    sizes = zip(shape, shard_shapes[0], strict=False)
    split = [dimension for dimension, (whole, part) in enumerate(sizes) if whole != part]
    along = split[0] if split else 0
    located = []
    offsets = [0] * len(shape)
    for shard_shape in shard_shapes:
        if offsets[along] < shape[along]:
            located.append(tuple(offsets))
            offsets[along] += shard_shape[along]
    may_be_on_top_of_ep = "routed_experts" in name and len(located) >= 4
    is_ambiguous = len(split) > 1 or may_be_on_top_of_ep
    if is_ambiguous or offsets[along] != shape[along]:
        raise UsageError(
            f"an earlier release wrote {folder}, and did not record how its shards form {name} {list(shape)}",
            "if the model is the same, resume that run, and use the checkpoint of `slurm-ft save`",
        )
    return located


def infer_fragment_names(keys: Iterable[str], weights: Collection[str]) -> list[str] | None:
    """Returns the names of a DiLoCo fragment's weights, for a save that has none. None if its keys do not tell."""
    names = [*map(upstream.canonical_fqn, keys)]
    if all(name in weights for name in names):
        return names
    logger.warning("an earlier release has not named DiLoCo's weights; using those of the replica that saved")
    return None


def has_ignored_dump_folder(config: Any, titan_folder: Path) -> bool:
    """Returns whether the checkpoints are only in the run folder, although the config names a `dump_folder`."""
    name = config.checkpointer.folder
    return lookup.exists(Path(titan_folder, name)) and not lookup.exists(Path(config.dump_folder, name))
