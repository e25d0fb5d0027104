"""Ranks in containers on a real Slurm. The run loses a rank, an agent and a node, recovers at the usual restart levels,
and resumes from the keeper's memory."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft import Cluster
from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, Job
from tests.support import images
from tests.support.images import Image


def oci_conf(folder: Path) -> str:
    """Returns a Slurm oci.conf for runc, with runc's state in `folder`."""
    commands = {"Query": "state", "Kill": "kill --all", "Delete": "delete --force", "Run": "run --bundle %b"}
    lines = (f'RunTime{action}="runc --root={folder} {command} %n.%u.%j.%s.%t"' for action, command in commands.items())
    return "\n".join(lines) + "\n"


@pytest.fixture(params=["podman", "oci"])
def image(request: pytest.FixtureRequest, devcluster: DevCluster, tmp_path: Path) -> Iterator[Image]:
    if why := images.unavailable_reason(request.param):
        pytest.skip(why)
    folder = tmp_path / "image"
    folder.mkdir()
    conf = devcluster.folder / "oci.conf"
    conf.write_text(oci_conf(tmp_path / "runc"))
    yield images.make(request.param, folder)
    conf.unlink()


def _resumed_step(job: Job, replica: int, attempt: int) -> int:
    """Returns the step that an attempt restored from the keeper."""
    log = job.run / "replicas" / str(replica) / f"attempt_{attempt}" / "0.log"
    match = job.wait_until(lambda: log.exists() and re.search(r"resumes from step (\d+)", log.read_text()))
    return int(match[1])


@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_rank_agent_and_node_failures_recover_in_containers(
    submit, devcluster: DevCluster, image: Image, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in image.environ.items():
        monkeypatch.setenv(name, value)
    finish = tmp_path / "finish"
    program = ("--", "python", str(PROGRAMS / "kept_steps.py"), str(finish))
    job: Job = submit("--replicas", "3", "--spares", "1", "--keeper", "live", *image.options, *program)
    for replica in (0, 1, 2):
        job.until(Kind.PROGRESSED, replica)
        assert _resumed_step(job, replica, 1) == 0
    job.kill_rank(0)
    job.kill_agent(1)
    for replica in (0, 1):
        job.until(Kind.PROGRESSED, replica, lambda event: event.data["attempt"] == 2)
        assert _resumed_step(job, replica, 2) > 0
    assert job.events(Kind.RANKS_STARTED, 0)[-1].data["rung"] == "in place"
    assert [event.data["step"] for event in job.events(Kind.STEP_LAUNCHED, 1)] == [1, 2]
    dead = job.events(Kind.AGENT_JOINED, 2)[-1].data["host"]
    devcluster.kill_host(dead)
    try:
        assert job.until(Kind.HOST_REPLACED, 2).data["bad"] == dead
        job.until(Kind.PROGRESSED, 2, lambda event: event.data["attempt"] == 2)
        finish.touch()
        job.finish(0)
    finally:
        devcluster.revive_host(dead)


@pytest.mark.parametrize("image", ["podman"], indirect=True)
def test_training_mesh_runs_in_the_sites_image(devcluster, image, tmp_path, monkeypatch):
    for name, value in (devcluster.environ | image.environ).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    settings = {"image": image.name, "container_runtime": image.runtime, "binds": images.binds()}
    Path("slurm-ft.toml").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
    with Cluster(shared=True, time="5").allocate(1) as allocation, allocation.processes(restart="replica") as mesh:
        assert mesh.call_one(Path("/.singularity.d").exists).get(120)
