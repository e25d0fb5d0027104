"""A real Slurm cluster on this machine, for trying and testing slurm-ft.

    python -m slurm_ft.testing.devcluster up --hosts 4 --gpus 4
    eval "$(python -m slurm_ft.testing.devcluster env)"
    srun -N4 hostname
    python -m slurm_ft.testing.devcluster down

It runs munged, slurmctld and one slurmd per node in one folder and on free ports. The daemons are
reachable from this machine and this user only. Nothing is written outside the folder, and `down` leaves no process.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing.cluster_commands import attach_running, command_group, examples
from slurm_ft.testing.devcluster_core import DevCluster
from slurm_ft.testing.folder_cluster import run_command

__all__ = ["DevCluster", "main"]

folder_option = click.option(
    "--folder",
    type=click.Path(path_type=Path),
    help="Cluster directory. [default: $SLURM_FT_DEVCLUSTER, or a per-user directory]",
)
interface_option = click.option("--interface", default="", help="Only this interface, such as hsn1. [default: all]")


def shape_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds an option for each field of Shape."""
    texts = {
        "hosts": "Number of nodes (one slurmd each).",
        "gpus": "Fake GPUs per node.",
        "cpus": "CPUs per node to declare to Slurm.",
        "memory": "Memory per node to declare to Slurm, in MB.",
        "node_timeout": "SlurmdTimeout in seconds. Slurm detects a dead node after about 1.7 times this.",
        "kill_wait": "Seconds between SIGTERM and SIGKILL at the end of a job.",
        "fast_links": "Interfaces per node besides eth0, named hsn0, hsn1 and so on. Needs --netns.",
    }
    for name, text in reversed(texts.items()):
        default = getattr(config.Shape, name)
        flag = f"--{name.replace('_', '-')}"
        command = click.option(flag, type=int, default=default, show_default=True, help=text)(command)
    command = click.option(
        "--netns", is_flag=True, help="Give each node a network namespace. Needs root and iproute2."
    )(command)
    command = click.option("--all-users", is_flag=True, help="Let every user submit jobs. Needs root.")(command)
    command = click.option("--accounting", is_flag=True, help="Run slurmdbd and MariaDB, for sacct.")(command)
    return click.option("--slurm-root", default="", metavar="DIR", help="Run the Slurm in DIR/bin, DIR/sbin.")(command)


main = command_group(DevCluster, "Run a real Slurm cluster on this machine.", folder_option, shape_options)


@main.command(epilog=examples(DevCluster, "status", "status --folder /tmp/mine"))
@folder_option
def status(folder: Path | None) -> None:
    """Show each node's Slurm state and processes."""
    cluster = attach_running(DevCluster, folder)
    states = cluster.states()
    click.echo(f"folder {cluster.folder}")
    for role in ("munged", "slurmctld", "watcher"):
        pids = [str(process.pid) for process in cluster.processes(role) if process.role == role]
        click.echo(f"{role} {pids[0] if pids else 'not running'}")
    for host in cluster.hosts:
        processes = cluster.processes(host)
        daemon = next((str(process.pid) for process in processes if process.role == "slurmd"), "none")
        jobs = sum(process.role == "job" for process in processes)
        network = " network=cut" if cluster.is_cut(host) else ""
        click.echo(f"{host} {states.get(host, 'unknown')} slurmd={daemon} job-processes={jobs}{network}")


@main.command("kill-host", epilog=examples(DevCluster, "kill-host node3", "kill-host node1 --folder /tmp/mine"))
@click.argument("host")
@folder_option
def kill_host(host: str, folder: Path | None) -> None:
    """Simulate a node failure: SIGKILL its slurmd and all its processes."""
    killed = attach_running(DevCluster, folder).kill_host(host)
    click.echo(f"{host}: killed {len(killed)} processes", err=True)


@main.command("revive-host", epilog=examples(DevCluster, "revive-host node3", "revive-host node1 --folder /tmp/mine"))
@click.argument("host")
@folder_option
def revive_host(host: str, folder: Path | None) -> None:
    """Restart a killed node and wait until Slurm can use it."""
    attach_running(DevCluster, folder).revive_host(host)


@main.command(epilog=examples(DevCluster, "cut node2", "cut node1 --interface hsn1"))
@click.argument("node")
@interface_option
@folder_option
def cut(node: str, interface: str, folder: Path | None) -> None:
    """Disconnect a node from the network; its processes keep running. Needs `up --netns`."""
    attach_running(DevCluster, folder).cut(node, interface)


@main.command(epilog=examples(DevCluster, "heal node2", "heal node1 --interface hsn1"))
@click.argument("node")
@interface_option
@folder_option
def heal(node: str, interface: str, folder: Path | None) -> None:
    """Undo `cut` and `slow` for a node."""
    attach_running(DevCluster, folder).heal(node, interface)


@main.command(epilog=examples(DevCluster, "slow node3 --rate 10mbit", "slow node3 --cpus 0.2"))
@click.argument("host")
@click.option("--delay", default="", help="Packet delay in each direction, such as 50ms. Needs netem.")
@click.option("--rate", default="", help="Bandwidth limit in each direction, such as 10mbit.")
@click.option("--cpus", type=click.FloatRange(0.01), default=None, help="CPU quota for the whole node, in cores.")
@interface_option
@folder_option
def slow(host: str, delay: str, rate: str, cpus: float | None, interface: str, folder: Path | None) -> None:
    """Throttle a node's network (needs `up --netns`) or CPU (needs root)."""
    attach_running(DevCluster, folder).slow(host, delay, rate, cpus or 0.0, interface)


@main.command(
    context_settings={"ignore_unknown_options": True},
    epilog=examples(DevCluster, "run -- srun -N4 hostname", "run --hosts 2 -- bash my_test.sh"),
)
@shape_options
@folder_option
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(folder: Path | None, command: tuple[str, ...], **shape: Any) -> None:
    """Run COMMAND on the cluster. Starts a temporary cluster if none is running."""
    cluster = DevCluster(folder=folder, **shape)
    if any(process.role == "slurmctld" for process in cluster.processes()):
        sys.exit(_run(command, attach_running(DevCluster, folder)))
    with cluster:
        code = _run(command, cluster)
    sys.exit(code)


def _run(command: tuple[str, ...], cluster: DevCluster) -> int:
    return run_command(cluster.command(list(command)), cluster.environ)


if __name__ == "__main__":
    main(prog_name=f"python -m {DevCluster.MODULE}")
