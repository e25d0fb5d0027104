"""A job with GPUs on a socket where it has no cores. Slurm before 26.05.3 withholds those from overlapping steps."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import wait_until

RANK = """
echo $CUDA_VISIBLE_DEVICES >> masks
if [ $RANK = 0 ] && [ $SLURM_FT_ATTEMPT = 1 ]; then scancel --signal=KILL $SLURM_JOB_ID.$SLURM_STEP_ID; sleep 60; fi
"""
JOB = """#!/bin/bash
#SBATCH --nodes=1 --ntasks-per-node=1 --cpus-per-task=4 --gpus-per-node=4 --mem=1000 --output=job.log
slurm-ft run --run-dir run -- sh rank.sh; echo $? > codes
srun true; echo $? >> codes
"""
ONE_CORE_IS_TAKEN = "mkfifo started; srun -c1 --mem=0 sh -c 'echo > started; sleep 60' & cat started\n"


def two_sockets(cluster):
    conf = cluster.folder / "slurm.conf"
    text = re.sub(r" (CPUs|Sockets|CoresPerSocket|ThreadsPerCore)=\d+", "", conf.read_text())
    text = re.sub(r"(?m)^(NodeName=\S+)", r"\1 CPUs=8 Sockets=2 CoresPerSocket=4 ThreadsPerCore=1", text)
    conf.write_text(text.replace("CR_CPU_Memory", "CR_CPU_Memory,CR_CORE_DEFAULT_DIST_BLOCK"))
    gpus = f"Name=gpu File={cluster.folder}/gpu"
    conf.with_name("gres.conf").write_text(f"{gpus}[0-1] Cores=0-3\n{gpus}[2-3] Cores=4-7\n")
    cluster.stop_slurmctld()
    cluster.kill_host("node1")
    cluster.start_slurmctld()
    cluster.revive_host("node1")


@pytest.fixture
def sbatch(short_folder, slurm_root, tmp_path):
    """Runs a batch script on a node whose second socket belongs to another job."""
    with DevCluster(hosts=1, gpus=4, cpus=8, folder=short_folder, slurm_root=slurm_root) as cluster:
        two_sockets(cluster)
        environ = {**cluster.environ, "PATH": f"{Path(sys.executable).parent}:{cluster.environ['PATH']}"}

        def call(*argv):
            return subprocess.run(argv, env=environ, cwd=tmp_path, capture_output=True, text=True).stdout.split()

        other = ("sbatch", "--parsable", "-c4", "--mem=100", f"--output={os.devnull}", "--wrap=sleep 300")
        (first,) = call(*other)
        wait_until(lambda: call("squeue", "-h", "-o", "%T") == ["RUNNING"])
        call(*other)
        wait_until(lambda: call("squeue", "-h", "-o", "%T") == ["RUNNING"] * 2)
        call("scancel", first)
        (tmp_path / "rank.sh").write_text(RANK)

        def run(script):
            (tmp_path / "job.sh").write_text(script)
            call("sbatch", "--wait", "job.sh")
            return (tmp_path / "job.log").read_text()

        run.release = SlurmClient(environ=environ).version()
        yield run


def test_ranks_of_every_job_step_get_all_gpus_and_a_later_srun_starts(sbatch, tmp_path):
    log = sbatch(JOB)
    assert (tmp_path / "codes").read_text().split() == ["0", "0"], log
    assert (tmp_path / "run/replicas/0/step_2.log").exists()
    assert set((tmp_path / "masks").read_text().split()) == {"0,1,2,3"}


@pytest.mark.long
def test_run_stops_with_the_remedy_if_it_cannot_hold_the_cores(sbatch, tmp_path):
    if sbatch.release >= (26, 5):
        pytest.skip("this Slurm may have the fix")
    log = sbatch(JOB.replace("slurm-ft run", ONE_CORE_IS_TAKEN + "slurm-ft run").replace("srun true", "true"))
    assert (tmp_path / "codes").read_text().split()[0] == str(EXIT_LAUNCH), log
    assert "only 2 of the job's 4 GPUs on node1" in log
    assert "--exclusive" in log
    assert not (tmp_path / "masks").exists()
