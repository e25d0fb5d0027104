"""A host dies between two synchronisations of DiLoCo: what `--copies 2` saves, and what is lost without.

On a real Slurm. Each host has a network of its own, so a dead one answers nobody.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import SnapshotFile
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.keeper.protocol import close_all
from slurm_ft.paths import RunPaths
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.cluster.test_training import PROGRAMS, Job

STEPS = 160
"""Between two synchronisations: 8 s and more, which is longer than a repair."""
VICTIM = 1
NAME = f"{VICTIM}-0.snapshot"
WORDS = re.compile(r"goes on from (\w+) at step (\d+)")


@pytest.fixture(scope="module")
def cluster(slurm_programs: None) -> Iterator[DevCluster]:
    """Four replicas and a spare."""
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    with DevCluster(hosts=5, node_timeout=60, folder=parent / "c", die_with=os.getpid(), netns=True) as cluster:
        yield cluster
    shutil.rmtree(parent)


def start(cluster: DevCluster, folder: Path, *options: str) -> Job:
    replicas = ("--replicas", "4", "--min-replicas", "4", "--spares", "1", "--keeper", "snapshot")
    return Job(cluster, folder, *replicas, *options, "--", "python", str(PROGRAMS / "kept_diloco.py"), str(STEPS))


def end(cluster: DevCluster, job: Job) -> None:
    if job.process.poll() is None:
        subprocess.run(cluster.command(["scancel", "--full", "--user", "root"]), env=job.environ, timeout=30)
        job.output()


def copied_step(job: Job) -> int:
    """Of the newest copy of the victim's state; -1 without one."""
    _, holder = KeeperRegistry(RunPaths(job.run)).locate_copy(NAME)
    if not holder:
        return -1
    with KeeperClient.connect(socket_path(job.run, holder)) as keeper:
        found = keeper.get(f"copy.{NAME}")
    assert found is not None
    step = max(snapshot.step for snapshot in SnapshotFile(found.descriptors[0]).snapshots())
    close_all(found.descriptors)
    return step


def lose_the_host(cluster: DevCluster, job: Job) -> tuple[str, int, int]:
    """Kill the victim's host. Returns the source and step that its replica resumes from, and the last copied step."""
    host = job.events(Kind.AGENT_JOINED, VICTIM)[-1].data["host"]
    cluster.cut(host)
    copied = [copied_step(job)]  # The spare may have resumed before kill_host returns.
    cluster.kill_host(host)
    log = job.run / f"replicas/{VICTIM}/attempt_2/0.log"

    def resumed() -> re.Match[str] | None:
        step = copied_step(job)
        found = WORDS.search(log.read_text()) if log.exists() else None
        if not found:  # Once it has resumed, the new rank makes newer copies.
            copied.append(step)
        return found

    found = job.wait_until(resumed, 180, "the spare's rank begins")
    return found[1], int(found[2]), copied[-1]


def test_a_spare_goes_on_from_the_last_copy_of_a_dead_hosts_state(cluster: DevCluster, tmp_path: Path) -> None:
    job = start(cluster, tmp_path, "--copies", "2")
    try:
        job.wait_until(lambda: copied_step(job) >= STEPS // 4, 180, "a quarter of the interval is copied")
        source, step, copied = lose_the_host(cluster, job)
        assert (source, step) == ("snapshot", copied)
        job.finish(0)
    finally:
        end(cluster, job)
    (healed,) = [event.data for event in job.events(Kind.PHASE, VICTIM) if event.data.get("source")]
    assert healed["source"] == "neighbour" and healed["source_step"] >= STEPS // 4
    assert "state from: a neighbor's memory" in job.slurm_ft("report", str(job.run))
    for replica, attempt in ((0, 1), (VICTIM, 2)):
        log = (job.run / f"replicas/{replica}/attempt_{attempt}/0.log").read_text()
        assert f"synchronised after step {STEPS} with 4 replicas" in log


@pytest.mark.slow
def test_without_copies_the_interval_is_lost(cluster: DevCluster, tmp_path: Path) -> None:
    for host in cluster.hosts:
        if cluster.is_cut(host):
            cluster.revive_host(host)
    job = start(cluster, tmp_path)
    try:
        job.wait_until(lambda: [e for e in job.events(Kind.PROGRESS, 0) if e.data["step"] >= STEPS // 4], 180)
        assert lose_the_host(cluster, job) == ("none", 0, -1)
    finally:
        end(cluster, job)
