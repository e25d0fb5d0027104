"""A real Kubernetes on this machine, for tests. Run it from the root of the repository:

    python -m tests.clusters.kubernetes.kubecluster up --nodes 3
    eval "$(python -m tests.clusters.kubernetes.kubecluster env)"
    kubectl get nodes
    python -m tests.clusters.kubernetes.kubecluster down

Each node is a containerd and a kubelet in their own network, PID and mount namespaces. Pods have addresses on
one network with the nodes and the machine. Nothing is written outside the folder, and `down` leaves no process.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from slurm_ft.testing.cluster_commands import attach_running, command_group, examples
from slurm_ft.testing.folder_cluster import run_command
from tests.clusters.kubernetes.kubecluster_config import Shape
from tests.clusters.kubernetes.kubecluster_core import KubeCluster

__all__ = ["KubeCluster", "main"]

folder_option = click.option(
    "--folder", type=click.Path(path_type=Path), help="Cluster directory. [default: a per-user directory]"
)


def shape_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds an option for each field of Shape."""
    gpus = click.option("--gpus", type=int, default=Shape.gpus, show_default=True, help="Fake GPUs per node.")
    return click.option("--nodes", type=int, default=Shape.nodes, show_default=True, help="Number of nodes.")(
        gpus(command)
    )


main = command_group(KubeCluster, "Run a real Kubernetes cluster on this machine.", folder_option, shape_options)


@main.command()
@folder_option
def status(folder: Path | None) -> None:
    """Show the nodes, as the API server sees them."""
    cluster = attach_running(KubeCluster, folder)
    states = cluster.states()
    click.echo(f"folder {cluster.folder}")
    for node in cluster.nodes:
        network = " network=cut" if cluster.network.is_cut(node) else ""
        click.echo(f"{node} {states.get(node, 'unknown')} processes={len(cluster.processes(node))}{network}")


@main.command(epilog=examples(KubeCluster, "cut node2", "cut node1 --folder /tmp/mine"))
@click.argument("node")
@folder_option
def cut(node: str, folder: Path | None) -> None:
    """Disconnect a node from the network; its processes keep running."""
    attach_running(KubeCluster, folder).cut(node)


@main.command(epilog=examples(KubeCluster, "heal node2", "heal node1 --folder /tmp/mine"))
@click.argument("node")
@folder_option
def heal(node: str, folder: Path | None) -> None:
    """Undo `cut` for a node."""
    attach_running(KubeCluster, folder).heal(node)


@main.command("kill-node")
@click.argument("node")
@folder_option
def kill_node(node: str, folder: Path | None) -> None:
    """Simulate a node failure: disconnect it and SIGKILL all its processes."""
    attach_running(KubeCluster, folder).kill_node(node)


@main.command("revive-node")
@click.argument("node")
@folder_option
def revive_node(node: str, folder: Path | None) -> None:
    """Restart a killed node and wait until it is ready."""
    attach_running(KubeCluster, folder).revive_node(node)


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


if __name__ == "__main__":
    main(prog_name=f"python -m {KubeCluster.MODULE}")
