"""Keeps a new job off the nodes with a bad record, if the setting `bad_nodes` is `exclude`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import click

from slurm_ft.core.spec import HostSpec
from slurm_ft.launch import marks
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import compress

MAX_SHARE = 0.25
"""The most of a cluster's nodes to exclude, so that the job can still start if others go down while it waits."""


def exclude_options(
    host: HostSpec, options: Mapping[str, str], is_rejected: Callable[[tuple[str, ...]], bool]
) -> tuple[str, ...]:
    """Returns an --exclude to put after the job's sbatch `options`, or nothing.

    `is_rejected` asks `sbatch --test-only` about the job with more options. Slurm itself then checks the partition,
    constraints, reservations, required nodes and the nodes that are down. If the job could not start, fewer nodes are
    excluded.
    """
    if host.bad_nodes != "exclude":
        return ()
    marked = marks.load(host)
    if marked.warning:
        click.echo(f"warning: {marked.warning}", err=True)
    own = options.get("exclude", "").strip("\"'")
    if not marked.nodes or "/" in own:  # the name of a file, which cannot be combined with a list
        return ()
    known = SlurmClient().node_names()
    if isinstance(known, Unreachable):
        return ()
    candidates = [node for node in marked.nodes if node in known]  # sbatch rejects a node that was retired
    nodes = candidates[: max(1, int(MAX_SHARE * len(known)))]
    while nodes and is_rejected(_option(own, nodes)):
        nodes = nodes[: len(nodes) // 2]

    if nodes:
        click.echo(f"note: excluding {compress(sorted(nodes))}: `slurm-ft nodes` shows a bad record", err=True)
    if rest := candidates[len(nodes) :]:
        click.echo(f"note: not excluding {compress(sorted(rest))}, so that the job can start", err=True)
    return _option(own, nodes) if nodes else ()


def _option(own: str, nodes: list[str]) -> tuple[str, ...]:
    hostlists = filter(None, (own, compress(sorted(nodes))))
    return (f"--exclude={','.join(hostlists)}",)
