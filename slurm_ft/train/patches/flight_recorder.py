"""Reads torch's flight recorder, which has no public interface. Importable without torch."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

DEFAULT_GROUP = "0"


def dump(with_frames: bool) -> dict[str, bytes]:
    """Returns the pickled records of each backend. RCCL counts as NCCL. Never imports torch."""
    bindings = sys.modules.get("torch._C._distributed_c10d")
    dumps: dict[str, bytes] = {}
    if bindings is None:
        return dumps
    if hasattr(bindings, "_dump_nccl_trace"):
        dumps["nccl"] = bindings._dump_nccl_trace(includeStackTraces=with_frames)
    if hasattr(bindings, "_dump_fr_trace"):
        dumps["gloo"] = bindings._dump_fr_trace(includeStackTraces=with_frames)
        with contextlib.suppress(TypeError):  # an older torch has no such argument
            for backend in ("nccl2", "nccl-lazy"):
                dumps[backend] = bindings._dump_fr_trace(includeStackTraces=with_frames, backend=backend)
    return dumps


def group_members() -> dict[str, list[int]]:
    """Returns the ranks of each of this rank's process groups by its name, with an empty list for all ranks.

    Groups between replicas are not among them. Returns nothing if torch's numbers of the ranks are not slurm-ft's.
    """
    distributed = sys.modules["torch.distributed"]
    if not distributed.is_initialized():  # the program has destroyed its groups on the way out
        return {DEFAULT_GROUP: []}
    size = distributed.get_world_size()
    if (str(distributed.get_rank()), str(size)) != (os.environ.get("RANK"), os.environ.get("WORLD_SIZE")):
        return {}
    world = distributed.distributed_c10d._world
    members = {}
    for group, name in list(world.pg_names.items()):
        ranks = sorted(world.pg_group_ranks.get(group, ()))
        if len(ranks) > 1:
            members[name] = [] if len(ranks) == size else ranks
    return members


def within_replica(dump: dict[str, Any]) -> dict[str, Any]:
    """Returns a dump with the process groups of this replica alone, and with their ranks.

    torch's analyzer fails on a group between replicas. It also needs the ranks, which gloo omits before torch 2.16.
    """
    groups = {name: group for name, group in dump["pg_config"].items() if not _is_between_replicas(name)}
    entries = [entry for entry in dump["entries"] if not _is_between_replicas(entry["process_group"][0])]
    members = group_members()
    all_ranks = list(range(int(os.environ["WORLD_SIZE"])))
    for name, description in {tuple(entry["process_group"]) for entry in entries}:
        if name in members:
            groups.setdefault(name, {"name": name, "desc": description, "ranks": str(members[name] or all_ranks)})
    return {**dump, "pg_config": groups, "entries": entries}


def _is_between_replicas(group: str) -> bool:
    """torchft names its NCCL groups after the quorum, and gives those of gloo no name."""
    return not group or group.startswith("torchft_")
