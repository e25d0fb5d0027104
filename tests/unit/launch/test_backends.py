"""How each backend starts and detaches the head that an agent has claimed the lease for."""

import os
import signal
import subprocess

import pytest

from slurm_ft import env
from slurm_ft.core.spec import CLUSTERS, HostSpec, ReplicaSpec, RunSpec
from slurm_ft.launch.backend import HeadRequest
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder.paths import RunPaths

HEAD = ["python", "-m", "head"]


def start_head(cluster, tmp_path, monkeypatch):
    """Returns the command line and the environment with which the backend starts a head."""
    paths = RunPaths(tmp_path / "run")
    paths.create()
    Session("s", "12", ("n1", "n2")).write(paths)
    spec = RunSpec("run", ReplicaSpec(("true",)), cluster=cluster, host=HostSpec(srun_args=("--site",)))
    monkeypatch.setenv(env.STEP, "the agent's job step")
    monkeypatch.setattr(subprocess, "Popen", lambda argv, env, **options: (argv, env))
    return backend_of(cluster).start_head(HeadRequest(paths, spec, "n2", 3, HEAD))


def test_a_slurm_head_gets_a_job_step_with_the_options_of_the_site(tmp_path, monkeypatch):
    argv, _ = start_head("slurm", tmp_path, monkeypatch)
    assert argv[:4] == ["srun", "--jobid=12", "--job-name=sft-head-3", "--nodelist=n2"]
    assert argv[-4:] == ["--site", *HEAD]


def test_a_local_head_does_not_belong_to_the_job_step_of_its_agent(tmp_path, monkeypatch):
    argv, environ = start_head("local", tmp_path, monkeypatch)
    assert argv == HEAD
    assert environ.keys() == os.environ.keys() - {env.STEP}


def test_a_kubernetes_head_gets_a_pod(tmp_path, monkeypatch):
    argv, _ = start_head("kubernetes", tmp_path, monkeypatch)
    assert argv[-4:] == ["-m", "slurm_ft.launch.kubernetes.head_pod", str(tmp_path / "run"), "3"]


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_detaching_kills_only_a_client_of_the_head(cluster):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        was_killed = backend_of(cluster).detach_head(process)
    assert (was_killed, process.returncode) == ((False, 0) if cluster == "local" else (True, -signal.SIGKILL))
