"""The commands that the CLI of any FolderCluster has."""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from slurm_ft.errors import UsageError
from slurm_ft.testing.folder_cluster import FolderCluster

Cluster = TypeVar("Cluster", bound=FolderCluster)
Decorator = Callable[[Any], Any]


def examples(kind: type[FolderCluster], *lines: str) -> str:
    """Returns a help epilog with these example commands."""
    return "\n".join(["\b", "Examples:", *(f"  python -m {kind.MODULE} {line}" for line in lines)])


def attach_running(kind: type[Cluster], folder: Path | None) -> Cluster:
    """Returns the cluster in `folder`. Raises UsageError if it is not running."""
    cluster = kind.attach(folder)
    if not cluster.processes():
        raise UsageError(f"the cluster in {cluster.folder} is not running", f"start it: `python -m {kind.MODULE} up`")
    return cluster


def command_group(
    kind: type[FolderCluster], summary: str, folder_option: Decorator, shape_options: Decorator
) -> click.Group:
    """Returns the CLI of this kind of cluster, to which its module adds its own commands."""

    @click.group(
        help=summary,
        context_settings={"help_option_names": ["-h", "--help"]},
        epilog=examples(kind, "up --gpus 4", "run -- bash my_test.sh"),
    )
    def main() -> None:
        # Unwind on SIGTERM as on Ctrl-C, so that `finally` blocks stop the daemons.
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))

    @main.command(epilog=examples(kind, "up --gpus 4", "up --folder /tmp/mine --die-with $$"))
    @shape_options
    @folder_option
    @click.option("--die-with", type=int, metavar="PID", help="Stop the cluster when this process exits.")
    def up(folder: Path | None, die_with: int | None, **shape: Any) -> None:
        """Start a cluster. Returns when all nodes are ready."""
        cluster = kind(folder=folder, die_with=die_with or 0, **shape)
        cluster.up()
        option = f" --folder {shlex.quote(str(folder))}" if folder else ""
        nodes = ", ".join(cluster.shape.names)
        click.echo(f'ready: {nodes}. To use them: eval "$(python -m {kind.MODULE} env{option})"', err=True)

    @main.command(epilog=examples(kind, "down", "down --keep --folder /tmp/mine"))
    @folder_option
    @click.option("--keep", is_flag=True, help="Keep the cluster directory and its logs.")
    def down(folder: Path | None, keep: bool) -> None:
        """Stop the cluster and everything on it, and remove its directory. Also works after a crash."""
        kind(folder=folder).down(keep=keep)

    @main.command(epilog=examples(kind, "env", "env --folder /tmp/mine"))
    @folder_option
    def env(folder: Path | None) -> None:
        """Print the exports that point commands at this cluster, for `eval "$(... env)"`."""
        for name, value in attach_running(kind, folder).settings.items():
            click.echo(f"export {name}={shlex.quote(value)}")

    @main.command("watch", hidden=True)
    @click.option("--folder", type=click.Path(path_type=Path), required=True)
    @click.option("--owner", type=(int, int), metavar="PID START_TIME", required=True)
    def watch_owner(folder: Path, owner: tuple[int, int]) -> None:
        """Wait for the owner process to exit, then stop the cluster. Started by `up`."""
        kind(folder=folder).watch_process(*owner)

    return main
