"""Trains the recipes of recipes.py in a local run."""

import importlib.util

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks.recipes import ALL_RECIPES_SECONDS, OPTIONS, command
from tests.processes.local.running import a_run

PACKAGES = {"keep": "accelerate", "trainer": "transformers", "lightning": "lightning", "trl": "trl"}


@pytest.fixture
def run(tmp_path):
    with a_run(tmp_path) as run:
        run.environment["OMP_NUM_THREADS"] = "1"
        yield run


def start(run, program, recipes, *options, ranks=3):
    if not importlib.util.find_spec(PACKAGES[program]):
        pytest.skip(f"needs {PACKAGES[program]}: scripts/test --all installs it")
    run.start(*OPTIONS, f"--ranks-per-node={ranks}", *options, command=command(program, run.python, **recipes))


def finish(run):
    """Returns the run's output and the ranks' logs."""
    code, output = run.ended(ALL_RECIPES_SECONDS)
    assert code == 0, output
    return output + "".join(log.read_text() for log in run.paths.root.rglob("*.log"))


def stated_costs(run):
    return [event.data["failed_rank"] for event in run.events(Kind.PROTECTION)]
