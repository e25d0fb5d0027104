"""A real Kubernetes on this machine, to try slurm-ft on and to test it with.

    python -m slurm_ft.testing.kubecluster up --nodes 3
    eval "$(python -m slurm_ft.testing.kubecluster env)"
    kubectl get nodes
    python -m slurm_ft.testing.kubecluster down

Each node is a containerd and a kubelet with a network, process numbers and mounts of their own. Pods have addresses on
one network with the nodes and the machine. Nothing is written outside the folder, and `down` leaves no process.
"""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from slurm_ft.errors import UsageError
from slurm_ft.testing.folder_cluster import run_command
from slurm_ft.testing.kubecluster_config import Shape
from slurm_ft.testing.kubecluster_core import KubeCluster

__all__ = ["KubeCluster", "main"]

PROGRAM = "python -m slurm_ft.testing.kubecluster"

folder_option = click.option("--folder", type=click.Path(path_type=Path), help="Where it lives. [default: your own]")


def shape_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """--nodes and --gpus: the fields of Shape."""
    gpus = click.option("--gpus", type=int, default=Shape.gpus, show_default=True, help="Pretended GPUs of each node.")
    return click.option("--nodes", type=int, default=Shape.nodes, show_default=True, help="Number of nodes.")(
        gpus(command)
    )


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """A real Kubernetes on this machine, in a folder of its own."""
    # SIGTERM ends us through `finally`, like Ctrl-C does: what was started gets ended.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


@main.command()
@shape_options
@folder_option
@click.option("--die-with", type=int, metavar="PID", help="Take the cluster down when this process ends.")
def up(folder: Path | None, die_with: int | None, **shape: int) -> None:
    """Start a cluster. Returns when all nodes are ready."""
    cluster = KubeCluster(folder=folder, die_with=die_with or 0, **shape)
    cluster.up()
    where = f" --folder {shlex.quote(str(folder))}" if folder else ""
    click.echo(f'ready: {", ".join(cluster.nodes)}. To use them: eval "$({PROGRAM} env{where})"', err=True)


@main.command()
@folder_option
@click.option("--keep", is_flag=True, help="Leave the folder with its logs.")
def down(folder: Path | None, keep: bool) -> None:
    """End the cluster and all its pods, and remove its folder. Right after a crash, too."""
    KubeCluster(folder=folder).down(keep=keep)


@main.command()
@folder_option
def status(folder: Path | None) -> None:
    """Show the nodes, as the API server sees them."""
    cluster = running(folder)
    states = cluster.states()
    click.echo(f"folder {cluster.folder}")
    for node in cluster.nodes:
        network = " network=cut" if cluster.network.is_cut(node) else ""
        click.echo(f"{node} {states.get(node, 'unknown')} processes={len(cluster.processes(node))}{network}")


@main.command()
@folder_option
def env(folder: Path | None) -> None:
    """Print the export lines that lead kubectl to this cluster; for `eval "$(... env)"`."""
    for name, value in running(folder).settings.items():
        click.echo(f"export {name}={shlex.quote(value)}")


@main.command("kill-node")
@click.argument("node")
@folder_option
def kill_node(node: str, folder: Path | None) -> None:
    """A node dies: SIGKILL to all that runs on it, and it answers nobody."""
    running(folder).kill_node(node)


@main.command("revive-node")
@click.argument("node")
@folder_option
def revive_node(node: str, folder: Path | None) -> None:
    """A dead node boots again. Returns when it is ready."""
    running(folder).revive_node(node)


@main.command()
@click.argument("node")
@folder_option
def cut(node: str, folder: Path | None) -> None:
    """A node and its pods lose their network and live on."""
    running(folder).cut(node)


@main.command()
@click.argument("node")
@folder_option
def heal(node: str, folder: Path | None) -> None:
    """A node that was cut off has its network again."""
    running(folder).heal(node)


@main.command(context_settings={"ignore_unknown_options": True})
@shape_options
@folder_option
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(folder: Path | None, command: tuple[str, ...], **shape: int) -> None:
    """Run a command on the cluster; if none is up, on one that lives as long as the command."""
    cluster = KubeCluster(folder=folder, **shape)
    if cluster.processes():
        sys.exit(run_command(command, cluster.environ))
    with cluster:
        code = run_command(command, cluster.environ)
    sys.exit(code)


@main.command("watch", hidden=True)
@click.option("--folder", type=click.Path(path_type=Path), required=True)
@click.option("--owner", type=(int, int), metavar="PID START_TIME", required=True)
def watch_owner(folder: Path, owner: tuple[int, int]) -> None:
    """Started by `up`: wait for the end of the owner, then take the cluster down."""
    KubeCluster(folder=folder).watch_process(*owner)


def running(folder: Path | None) -> KubeCluster:
    """The cluster in the folder, which must be up."""
    cluster = KubeCluster.attach(folder)
    if not cluster.processes():
        raise UsageError(f"the Kubernetes in {cluster.folder} is not running", hint=f"start it: `{PROGRAM} up`")
    return cluster


if __name__ == "__main__":
    main(prog_name=PROGRAM)
