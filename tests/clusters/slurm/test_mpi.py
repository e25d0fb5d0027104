"""Programs that load the real mpi4py, as tasks of an srun on a site whose default is PMI-2."""

import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.errors import EXIT_PERMANENT

BIN = Path(sys.executable).parent
MPI = Path(sys.prefix, "mpi")
pytestmark = pytest.mark.skipif(not (MPI / "mpi4py").exists(), reason="scripts/test --all installs mpi4py")

JOB = f"""#!/bin/bash
#SBATCH --nodes=1 --ntasks-per-node=2 --time=10 --output=job.log
export PATH="{BIN}:$PATH" PYTHONPATH="{MPI}" MPI4PY_LIBMPI="{MPI}/lib/libmpi.so.12" SLURM_MPI_TYPE=pmi2
export UCX_TLS=self FI_PROVIDER=shm  # or MPICH listens on the network
exec slurm-ft run --run-dir run -- srun python train.py
"""
FROM_MPI = """
import os
from mpi4py import MPI
rank = MPI.COMM_WORLD.Get_rank()
world_size = MPI.COMM_WORLD.Get_size()
"""
TRAINS = """
import torch
model = torch.nn.Linear(2, 1)
if world_size > 1:
    torch.distributed.init_process_group("gloo", rank=rank, world_size=world_size)
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(8):
    model(torch.ones(2) * rank).sum().backward()
    optimizer.step()
torch.save(model.state_dict(), f"model-{rank}.pt")
if world_size > 1:
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
"""
LIGHTNING_PROBES = """
import sys
from lightning.fabric.plugins.environments import MPIEnvironment
assert not MPIEnvironment.detect() and "mpi4py.MPI" in sys.modules
rank = world_size = 1
"""
WARNING = "warning: mpi4py makes each process rank 0 of 1"


@pytest.fixture
def run_job(devcluster, tmp_path):
    def run(program):
        (tmp_path / "train.py").write_text(program)
        (tmp_path / "job.sbatch").write_text(JOB)
        code = subprocess.run(["sbatch", "--wait", "job.sbatch"], cwd=tmp_path, env=devcluster.environ).returncode
        return code, (tmp_path / "job.log").read_text()

    return run


@pytest.mark.compares
def test_ranks_that_would_train_separate_models_are_stopped(run_job, tmp_path):
    code, log = run_job(FROM_MPI + TRAINS)
    assert code == EXIT_PERMANENT, log
    assert log.count(WARNING) == 1, log
    assert "its 2 ranks have no common process group" in log.splitlines()[-1], log
    assert "one model" not in log, log
    assert not list(tmp_path.glob("*.pt"))

    # The program follows the message, and still has its use of MPI.
    lines = log.splitlines()[-1].split("`")[1]
    code, log = run_job(FROM_MPI + lines + TRAINS)
    assert code == 0, log
    assert "2 ranks train one model" in log, log
    assert sorted(file.name for file in tmp_path.glob("*.pt")) == ["model-0.pt", "model-1.pt"]


def test_a_failure_repeats_the_warning(run_job, tmp_path):
    code, log = run_job(FROM_MPI + "assert world_size == 2")
    assert code == EXIT_PERMANENT, log
    assert log.count(WARNING) == 1, log
    assert log.splitlines()[-3].startswith("hint: mpi4py makes each process rank 0 of 1"), log
    explained = subprocess.run([BIN / "slurm-ft", "explain", tmp_path / "run"], capture_output=True, text=True)
    assert "SLURM_PROCID" in explained.stdout


@pytest.mark.long
def test_lightning_may_probe_mpi(run_job):
    code, log = run_job(LIGHTNING_PROBES + TRAINS)
    assert code == 0, log
    assert WARNING not in log, log
