"""`slurm-ft check --parameters` on a node with eight MI300X."""

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.memory import MemoryWorkload
from slurm_ft.health.node import NodeRequirements, workload_faults
from slurm_ft.node import gpus
from tests.unit.health.helpers import write_files


@pytest.fixture(autouse=True)
def mi300x(monkeypatch):
    monkeypatch.setattr(gpus, "all_gpus", lambda root: [gpus.Gpu("0000:c0:00.0", "MI300X", 192 * 10**9, 0, "rocm")] * 8)


def test_70b_with_diloco_does_not_fit_on_one_node():
    result = CliRunner().invoke(cli, ["check", "--gpus=8", "--parameters=70.6B", "--timeout=60"])
    assert result.exit_code == 1 and "memory per GPU: at least 247 GB" in result.stdout
    assert "but 192 GB are available; use more --nodes-per-replica or more --fragments" in result.stdout


def test_snapshots_must_fit_in_the_jobs_memory(tmp_path):
    write_files(tmp_path, **{"proc/meminfo": "MemAvailable: 2000000000 kB\n"})
    workload = MemoryWorkload(8e9, keeper="snapshot", copies=2)
    assert workload_faults(NodeRequirements(root=tmp_path), workload) == []
    job = {"SLURM_MEM_PER_GPU": "61440", "SLURM_GPUS_ON_NODE": "8"}
    (fault,) = workload_faults(NodeRequirements(root=tmp_path, environ=job), workload)
    assert "832 GB of memory per node" in fault and "515 GB are available" in fault


def test_run_options_need_a_model_size():
    result = CliRunner().invoke(cli, ["check", "--keeper=live"])
    assert result.exit_code == 2 and "--parameters 8B" in result.output
