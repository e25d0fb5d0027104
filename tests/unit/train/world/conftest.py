"""Runs programs through the bootstrap, with the variables of successive attempts and an agent that never answers."""

import os
import subprocess
import sys

import pytest

from slurm_ft import env
from slurm_ft.agent.planner import Planner
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.seed import create_seed
from slurm_ft.run_folder.submission import begin_submission


class Project:
    def __init__(self, folder):
        self.folder = folder
        self.paths = RunPaths(folder / "run")
        self.paths.create()
        self.attempt = 0
        self.options = {}

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def submit(self):
        create_seed(self.paths)
        begin_submission(self.paths, "7", ())
        self.restart()

    def restart(self):
        self.attempt += 1

    def environment(self, command, rank=0, replica=0):
        spec = RunSpec("r", ReplicaSpec(command, ranks_per_host=2, **self.options))
        planner = Planner(self.paths, spec, replica, ["a"], 0, "@no agent", "", "", 0)
        environment = {**planner.plans(self.attempt, "127.0.0.1", 0)[rank].environment, env.WORKDIR: str(self.folder)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        environment["PATH"] = f"{os.path.dirname(sys.executable)}:{os.defpath}"
        return environment

    def run(self, *arguments, command=None, **placement):
        environment = self.environment(command or ("python", *arguments), **placement)
        argv = command or (sys.executable, BOOTSTRAP, *arguments)
        return subprocess.run(argv, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=120)

    def output(self, *arguments, code=0, **options):
        done = self.run(*arguments, **options)
        assert done.returncode == code, done.stderr
        return done.stdout.split()


@pytest.fixture
def new_project(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    return lambda name: Project(tmp_path / name)


@pytest.fixture
def project(new_project):
    return new_project("project")
