"""A real Kubernetes on this machine, for trying and testing slurm-ft.

    python -m slurm_ft.testing.kubecluster up --nodes 3
    eval "$(python -m slurm_ft.testing.kubecluster env)"
    kubectl get nodes
    python -m slurm_ft.testing.kubecluster down

Each node is a containerd and a kubelet in their own network, PID and mount namespaces. Pods have addresses on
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

folder_option = click.option(
    "--folder", type=click.Path(path_type=Path), help="Cluster directory. [default: a per-user directory]"
)


def shape_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds an option for each field of Shape."""
    gpus = click.option("--gpus", type=int, default=Shape.gpus, show_default=True, help="Fake GPUs per node.")
    return click.option("--nodes", type=int, default=Shape.nodes, show_default=True, help="Number of nodes.")(
        gpus(command)
    )


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Run a real Kubernetes cluster on this machine."""
    # Unwind on SIGTERM as on Ctrl-C, so that `finally` blocks stop the daemons.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


@main.command()
@shape_options
@folder_option
@click.option("--die-with", type=int, metavar="PID", help="Stop the cluster when this process exits.")
def up(folder: Path | None, die_with: int | None, **shape: int) -> None:
    """Start a cluster. Returns when all nodes are ready."""
    cluster = KubeCluster(folder=folder, die_with=die_with or 0, **shape)
    cluster.up()
    option = f" --folder {shlex.quote(str(folder))}" if folder else ""
    click.echo(f'ready: {", ".join(cluster.nodes)}. To use them: eval "$({PROGRAM} env{option})"', err=True)


@main.command()
@folder_option
@click.option("--keep", is_flag=True, help="Keep the cluster directory and its logs.")
def down(folder: Path | None, keep: bool) -> None:
    """Stop the cluster and everything on it, and remove its directory. Also works after a crash."""
    KubeCluster(folder=folder).down(keep=keep)


@main.command()
@folder_option
def status(folder: Path | None) -> None:
    """Show the nodes, as the API server sees them."""
    cluster = attach_running(folder)
    states = cluster.states()
    click.echo(f"folder {cluster.folder}")
    for node in cluster.nodes:
        network = " network=cut" if cluster.network.is_cut(node) else ""
        click.echo(f"{node} {states.get(node, 'unknown')} processes={len(cluster.processes(node))}{network}")


@main.command()
@folder_option
def env(folder: Path | None) -> None:
    """Print the exports that point kubectl at this cluster; for `eval "$(... env)"`."""
    for name, value in attach_running(folder).settings.items():
        click.echo(f"export {name}={shlex.quote(value)}")


@main.command("kill-node")
@click.argument("node")
@folder_option
def kill_node(node: str, folder: Path | None) -> None:
    """Simulate a node failure: disconnect it and SIGKILL all its processes."""
    attach_running(folder).kill_node(node)


@main.command("revive-node")
@click.argument("node")
@folder_option
def revive_node(node: str, folder: Path | None) -> None:
    """Restart a killed node and wait until it is ready."""
    attach_running(folder).revive_node(node)


@main.command()
@click.argument("node")
@folder_option
def cut(node: str, folder: Path | None) -> None:
    """Disconnect a node and its pods from the network; they keep running."""
    attach_running(folder).cut(node)


@main.command()
@click.argument("node")
@folder_option
def heal(node: str, folder: Path | None) -> None:
    """Reconnect a node after `cut`."""
    attach_running(folder).heal(node)


@main.command(context_settings={"ignore_unknown_options": True})
@shape_options
@folder_option
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(folder: Path | None, command: tuple[str, ...], **shape: int) -> None:
    """Run COMMAND on the cluster. Starts a temporary cluster if none is running."""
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
    """Wait for the owner process to exit, then stop the cluster. Started by `up`."""
    KubeCluster(folder=folder).watch_process(*owner)


def attach_running(folder: Path | None) -> KubeCluster:
    """Returns the cluster in `folder`. Raises UsageError if it is not running."""
    cluster = KubeCluster.attach(folder)
    if not cluster.processes():
        raise UsageError(f"the Kubernetes cluster in {cluster.folder} is not running", hint=f"start it: `{PROGRAM} up`")
    return cluster


if __name__ == "__main__":
    main(prog_name=PROGRAM)
