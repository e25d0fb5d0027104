"""Processes that start on every node, or before every run, import only what they need."""

import subprocess
import sys

import pytest

NEVER = ("torch", "jinja2", "submitit", "importlib.metadata", "urllib.request", "slurm_ft.agent.containers.runtimes")


@pytest.mark.parametrize(
    ("module", "unwanted"),
    [
        ("slurm_ft.agent.main", ("slurm_ft.core.state", "slurm_ft.slurm.client", "slurm_ft.train.titan")),
        ("slurm_ft.controller.main", ("slurm_ft.observe.report", "slurm_ft.launch.kubernetes")),
        ("slurm_ft.cli.run", ("slurm_ft.submit.slurm_job", "slurm_ft.train.recovery.saver")),
        ("slurm_ft.train", ("slurm_ft.train.recovery.saver", "click")),
        ("slurm_ft.train.hooks", ("slurm_ft.train.single_replica",)),
    ],
)
def test_optional_features_are_imported_on_use(module, unwanted):
    program = f"import sys, {module}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert set(imported.split()) & {*NEVER, *unwanted} == set()
