"""A node dies between two DiLoCo sync steps, with and without `--copies 2`.

Runs on a real Slurm. Each node has its own network namespace, so a dead node does not respond at all.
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
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, Job

STEPS = 160
"""Training steps per sync step. They take at least 8 s, which is longer than a recovery."""
VICTIM = 1
NAMES = [f"{VICTIM}-0.snapshot.{slot}" for slot in (0, 1)]
RESUME_LINE = re.compile(r"resumes from (\w+) at step (\d+)")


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
    """Returns the step of the newest copy of the victim's state, or -1 if there is none."""
    return max(step_of_copy(job, name) for name in NAMES)


def step_of_copy(job: Job, name: str) -> int:
    _, holder = KeeperRegistry(RunPaths(job.run)).locate_copy(name)
    if not holder:
        return -1
    with KeeperClient.connect(socket_path(job.run, holder)) as keeper:
        entry = keeper.get(f"copy.{name}")
    if entry is None:
        return -1
    try:
        file = SnapshotFile(entry.descriptors[0])
        return int(file.record(file.stamp)["step"])
    except ValueError:  # it is being overwritten
        return -1
    finally:
        close_all(entry.descriptors)


def kill_victim_node(cluster: DevCluster, job: Job) -> tuple[str, int, int]:
    """Kill the victim's host. Returns the source and step that its replica resumes from, and the last copied step."""
    host = job.events(Kind.AGENT_JOINED, VICTIM)[-1].data["host"]
    cluster.cut(host)
    copied = [copied_step(job)]  # The spare may have resumed before kill_host returns.
    cluster.kill_host(host)
    log = job.run / f"replicas/{VICTIM}/attempt_2/0.log"

    def resumed() -> re.Match[str] | None:
        step = copied_step(job)
        # Once it has resumed, the new rank makes newer copies. Its log may say so too late.
        if not (job.run / f"restored-{VICTIM}-2").exists():
            copied.append(step)
        return RESUME_LINE.search(log.read_text()) if log.exists() else None

    match = job.wait_until(resumed, "the spare's rank begins")
    return match[1], int(match[2]), copied[-1]


@pytest.mark.long
@pytest.mark.compares
def test_spare_resumes_from_the_last_copy_of_a_dead_nodes_state(cluster: DevCluster, tmp_path: Path) -> None:
    job = start(cluster, tmp_path, "--copies", "2")
    try:
        job.wait_until(lambda: copied_step(job) >= STEPS // 4, "a quarter of the interval is copied")
        source, step, copied = kill_victim_node(cluster, job)
        assert (source, step) == ("snapshot", copied)
        job.finish(0)
    finally:
        end(cluster, job)
    (healed,) = [event.data for event in job.events(Kind.PHASE, VICTIM) if event.data.get("source")]
    assert healed["source"] == "neighbour" and healed["source_step"] >= STEPS // 4
    assert job.events(Kind.PROTECTION)[0].data["failed_node"] == "since_snapshot"
    assert "state from: another node's memory" in job.slurm_ft("report", str(job.run))
    for replica, attempt in ((0, 1), (VICTIM, 2)):
        log = (job.run / f"replicas/{replica}/attempt_{attempt}/0.log").read_text()
        assert f"synchronized after step {STEPS} with 4 replicas" in log


@pytest.mark.long
@pytest.mark.compares
def test_without_copies_the_interval_is_lost(cluster: DevCluster, tmp_path: Path) -> None:
    for host in cluster.hosts:
        if cluster.is_cut(host):
            cluster.revive_host(host)
    job = start(cluster, tmp_path)
    try:
        job.wait_until(lambda: [e for e in job.events(Kind.PROGRESS, 0) if e.data["step"] >= STEPS // 4])
        assert kill_victim_node(cluster, job) == ("none", 0, -1)
        assert job.events(Kind.PROTECTION)[0].data["failed_node"] == "since_sync"
    finally:
        end(cluster, job)
