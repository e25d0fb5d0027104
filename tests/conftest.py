"""Settings that all tests share. Helpers are in `tests.waiting` and `tests.world`."""

import os
from pathlib import Path

import hypothesis
import pytest

pytest_plugins = ["tests.diagnostics"]

# Tests start thousands of Python processes. Without cached bytecode, each would compile slurm_ft again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# As in a rank: torch does a DNS lookup for each connection, and a lost query must not cost 5 s.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:3")

# No deadline, because a loaded machine is slow. No randomness, so that failures are reproducible.
hypothesis.settings.register_profile("slurm-ft", deadline=None, max_examples=50, derandomize=True)
hypothesis.settings.load_profile("slurm-ft")


def pytest_configure(config: pytest.Config) -> None:
    # Linux shares the CPU between sessions (autogroup), and each agent of a run starts its own. In a common session,
    # all xdist workers and the commands they call would together get the share of one agent.
    if hasattr(config, "workerinput") and os.getpgrp() != os.getpid():
        os.setsid()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--slurm-root", default="", metavar="DIR", help="run the cluster tests on the Slurm in DIR/bin and DIR/sbin"
    )


SLOW = (
    "cluster/test_accounting.py",
    "cluster/test_api.py",
    "cluster/test_containers.py",
    "cluster/test_devcluster.py",
    "cluster/test_drain.py",
    "cluster/test_failover.py",
    "cluster/test_faults.py",
    "cluster/test_health.py",
    "cluster/test_hostile_environment.py",
    "cluster/test_jit_survivors.py",
    "cluster/test_hydra.py",
    "cluster/test_keeper.py",
    "cluster/test_limits.py",
    "cluster/test_mesh.py",
    "cluster/test_monarch.py",
    "cluster/test_network.py",
    "cluster/test_restart_levels.py",
    "cluster/test_scripts.py",
    "cluster/test_site.py",
    "cluster/test_submitit_plugin.py",
    "cluster/test_templates.py",
    "cluster/test_training.py",
    "centre/",
    "local/test_bench.py",
    "local/test_catch_up.py",
    "local/test_failover.py",
    "local/test_faults.py",
    "local/test_keeper.py",
    "local/test_unmodified_programs.py",
    "local/test_training_scripts.py",
    "local/test_weights.py",
    "native/test_gpu_check.py",
    "native/test_headers.py",
    "native/test_sanitizers.py",
    "train/test_lighthouse.py",
    "train/test_same_model.py",
    "train/test_titan.py",
    "train/test_titan_saves.py",
)
"""Tests that only `scripts/test --all` runs. They take long, and quicker tests cover the same features in part."""

EXTENDED = (
    "cluster/test_frameworks.py::test_weights_are_bit_identical[lightning",
    "cluster/test_keeper_copies.py::test_without_copies_the_interval_is_lost",
    "cluster/test_scripts.py::test_configured_signal_warns_the_run_and_kills_no_rank[steps]",
    "cluster/test_scripts.py::test_head_uses_a_timer_when_slurms_warning_cannot_reach_it[a trap]",
    "cluster/test_submitit_plugin.py::test_job_is_requeued_without_its_dead_node[1]",
    "cluster/test_titan_tutorial.py::test_the_tutorial_survives_a_rank_a_node_and_the_job",
    "cluster/test_training.py::test_titan_survives_rank_and_agent_kills_while_peers_commit",
    "local/test_bench.py::test_figures_use_runs_with_and_without_faults",
    "local/test_bench.py::test_quick_goodput_uses_a_short_run",
    "local/test_training_scripts.py::test_all_ranks_end_with_one_model_after_a_kill_and_a_time_limit[train_ddp",
    "local/test_unmodified_programs.py::test_torchfts_own_diloco_and_local_sgd_end_with_one_model[diloco-voting",
    "local/test_unmodified_programs.py::test_torchfts_own_diloco_and_local_sgd_end_with_one_model[local_sgd-reducing",
    "local/test_unmodified_programs.py::test_torchtitans_own_experiment_ends_with_one_model_after_a_kill[None",
    "local/test_unmodified_programs.py::test_torchtitans_own_experiment_ends_with_one_model_after_a_kill[local_sgd",
    "native/test_gpu_check.py::test_every_check_runs_and_is_reported[cuda",
    "train/test_same_model.py::test_killed_stopped_and_resumed[stream-fsdp]",
    "train/test_titan.py::test_diloco_killed_between_sync_steps",
)
"""Long variants of tests that CI runs, and tests of benchmarks. `scripts/test -m extended` runs them."""

GROUPS = {
    # These create bridges and remove stale ones, which is not safe concurrently.
    "network": ("kubernetes/", "cluster/test_network.py", "cluster/test_keeper_copies.py", "cluster/test_rehearsal.py"),
    "native": ("native/", "gpu/", "cluster/test_fault_experiment.py"),
    "centre": ("centre/",),
}
"""Tests that share one xdist worker, because they conflict or share a build. Other tests are grouped by file."""

ORDER = (*GROUPS, "frameworks/", "cluster/", "train/", "local/", "mesh/", "")
"""Long groups start first, so that all workers finish at about the same time."""


def relative_path(item: pytest.Item) -> str:
    return item.path.relative_to(Path(__file__).parent).as_posix()


def group_of(item: pytest.Item) -> str:
    path = relative_path(item)
    return next((name for name, prefixes in GROUPS.items() if path.startswith(prefixes)), path)


@pytest.hookimpl(tryfirst=True)  # before xdist and -m read the markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        item.add_marker(pytest.mark.xdist_group(group_of(item)))
        if relative_path(item).startswith(SLOW):
            item.add_marker(pytest.mark.slow)
        if f"{relative_path(item)}::{item.name}".startswith(EXTENDED):
            item.add_marker(pytest.mark.extended)
    items.sort(key=lambda item: [*map(group_of(item).startswith, ORDER)].index(True))
