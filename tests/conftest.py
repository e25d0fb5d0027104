"""Settings that all tests share. Shared helpers are in `tests.support`."""

import hashlib
import os

import hypothesis
import pytest

pytest_plugins = [
    "tests.support.plugins.tiers",
    "tests.support.plugins.diagnostics",
    "tests.support.plugins.long_tier",
    "tests.support.plugins.reruns",
    "tests.support.plugins.runner",
    "tests.support.plugins.seeds",
    "tests.support.plugins.skips",
    "tests.support.plugins.warm",
    "tests.support.plugins.rig_fixtures",  # it imports the previous one
    "tests.processes.same_training.plugin",
]

# pytest shows the values in a failed assertion of a shared module only if the module is listed here.
pytest.register_assert_rewrite(
    "tests.clusters.slurm.jobs",
    "tests.clusters.slurm.ledger",
    "tests.clusters.slurm.preemptible_job",
    "tests.clusters.slurm.user_folder",
    "tests.gpus.cuda.rig",
    "tests.processes.frameworks.in_process",
    "tests.processes.frameworks.interruptions",
    "tests.processes.frameworks.recipe_runs",
    "tests.processes.mesh.manual_examples",
    "tests.gpus.native.lost_peers",
    "tests.unit.keeper.nodes",
    "tests.unit.keeper.storing_cluster",
    "tests.unit.mesh.fake_workers",
    "tests.unit.observe.top_screen",
    "titan_runs",
)

# Tests start thousands of Python processes. Without cached bytecode, each would compile slurm_ft again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# As in a rank: torch does a DNS lookup for each connection, and a lost query must not cost 5 s.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:3")

# Set before torch and torchft are imported, and for all folders, so that no test depends on what else is collected.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RUST_LOG", "error")

# Many programs give all replicas one batch, so that their weights are those of plain PyTorch whoever fails.
os.environ["SLURM_FT_SAME_BATCHES"] = "1"

# No deadline, because a loaded machine is slow. No randomness, so that failures are reproducible.
hypothesis.settings.register_profile("slurm-ft", deadline=None, max_examples=50, derandomize=True)
hypothesis.settings.load_profile("slurm-ft")


@pytest.fixture(autouse=True)
def own_job_records(tmp_path_factory, request):
    """The clusters of the tests all count their jobs from 1, and must leave nothing in the home directory."""
    name = hashlib.sha256(request.node.nodeid.encode()).hexdigest()[:12]
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.getbasetemp() / "state" / name)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--slurm-root", default="", metavar="DIR", help="run the cluster tests on the Slurm in DIR/bin and DIR/sbin"
    )
    parser.addoption("--cuda-stack", default="", help="the versions for tests/gpus/cuda, from cuda_rig/packages.py")
