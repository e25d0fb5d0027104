"""Jobs that do not fit a run on a real Slurm are refused before they disturb it."""

import sys

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.testing import devcluster_network
from tests.clusters.slurm import joined_run as driver
from tests.clusters.slurm.programs import joining_loop
from tests.support.requirements import needs_torchft

joined_run = driver.joined_run  # the fixture


@needs_torchft
def test_only_a_job_with_the_same_versions_and_network_joins(joined_run, tmp_path):
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    run = joined_run(hosts=3, netns=True, fast_links=1)
    program = f"{sys.executable} {joining_loop.__file__} 0.3"
    run.start(1, f"--replicas 2 --min-replicas 1 --state-interface hsn -- {program}")
    run.trains(0, attempt=1)

    (tmp_path / "other" / "torchft").mkdir(parents=True)
    (tmp_path / "other" / "torchft" / "__init__.py").touch()
    (tmp_path / "other" / "torchft-0.0.1.dist-info").mkdir()
    other_version = run.sbatch(f"PYTHONPATH={tmp_path}/other exec slurm-ft join run", "--partition=low")
    assert run.job_event(Kind.JOB_REFUSED, other_version).data["why"].endswith("and this job has 0.0.1")

    run.cluster.cut("node3", "hsn0")
    cut_off = run.join("--nodelist=node2,node3", "--nodes=2")
    refusal = run.job_event(Kind.JOB_REFUSED, cut_off).data
    assert refusal["why"].startswith("node3 cannot reach node1 on hsn0")
    assert refusal["hint"].endswith("--exclude=node3")
    assert not run.events(Kind.STEP_LAUNCHED, 1)

    healthy = run.join("--nodelist=node2")
    run.trains(1, attempt=1)
    assert "without it" not in run.job_log(healthy), "the probe has run"
    assert refusal["why"] in run.job_log(cut_off)
    assert not run.failures_since(0)
