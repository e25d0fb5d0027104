"""The AutoExecutor patch accepts slurm-ft's parameters and does not affect other clusters."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

PARAMETERS: list[dict[str, Any]] = [
    {"partition": "gpu"}, {"time": 30}, {"setup": ["module load cuda"]}, {"array_parallelism": 4}, {"gres": "gpu:1"},
    {"signal_delay_s": 30}, {"slurm_partition": "gpu"}, {"slurm_time": None}, {"nodes": 2, "tasks_per_node": 4},
    {"slurm_ft": 1}, {"spares": 1}, {"local_setup": ["true"]}, {"slurm_spares": 1},
]  # fmt: skip

PROGRAM = f"""
import json, sys, warnings
import submitit
from submitit.core import plugins
warnings.simplefilter("ignore")
if sys.argv[1] == "without":
    plugins._iter_submitit_entrypoints = lambda: []
found = []
for cluster in ("slurm", "local", "debug"):
    for parameters in {PARAMETERS!r}:
        executor = submitit.AutoExecutor("jobs", cluster=cluster, slurm_max_num_timeout=5)
        try:
            executor.update_parameters(**parameters)
            found.append(repr(executor._executor.parameters))
        except Exception as error:
            found.append(type(error).__name__)
print(json.dumps([found, sorted(name for name in sys.modules if name.startswith("slurm_ft"))]))
"""


def run_program(program: str, folder: Path, *arguments: str) -> str:
    srun = folder / "srun"
    srun.write_text("#!/bin/sh\n")
    srun.chmod(0o755)
    environ = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}
    argv = [sys.executable, "-c", program, *arguments]
    return subprocess.run(argv, cwd=folder, env=environ, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_other_clusters_are_unaffected_and_imports_stay_light(tmp_path: Path) -> None:
    without, _ = json.loads(run_program(PROGRAM, tmp_path, "without"))
    with_plugin, modules = json.loads(run_program(PROGRAM, tmp_path, "with"))
    assert "{'partition': 'gpu'}" in without and "NameError" in without
    assert with_plugin == without
    plugin_modules = ("auto_executor", "environment", "executor", "job")
    assert modules == [
        "slurm_ft",
        "slurm_ft.env",
        "slurm_ft.submit",
        "slurm_ft.submit.submitit_files",
        *(f"slurm_ft.submitit_plugin{name}" for name in ("", *(f".{module}" for module in plugin_modules))),
        "slurm_ft.util",
        "slurm_ft.util.coherence",
        "slurm_ft.util.lazy",
        "slurm_ft.util.lookup",
        "slurm_ft.util.own_python",
    ]


@pytest.mark.parametrize("cluster", ["slurm", "local", "debug"])
def test_other_clusters_ignore_slurm_ft_parameters_but_reject_typos(cluster: str, tmp_path: Path) -> None:
    program = f"""
import submitit
executor = submitit.AutoExecutor("jobs", cluster={cluster!r}, slurm_ft_python="python3")
executor.update_parameters(timeout_min=5, slurm_ft_spares=1, slurm_ft_partition="gpu")
print(sorted(executor._executor.parameters))
try:
    executor.update_parameters(slurm_ft_spare=1)
except NameError as error:
    print(error)
"""
    parameters, refused = run_program(program, tmp_path).splitlines()
    assert "spares" not in parameters and "partition" not in parameters
    assert "spare" in refused and "spares" in refused


def test_slurm_prefix_is_accepted_and_none_means_unset(tmp_path: Path) -> None:
    program = """
import warnings, submitit
warnings.simplefilter("ignore")
executor = submitit.AutoExecutor("jobs", cluster="slurm_ft", slurm_max_num_timeout=7, slurm_python="python3 -E")
executor.update_parameters(partition="gpu", slurm_time=30, slurm_ft_time=40, slurm_nodes=None, slurm_ft_spares=None)
print(executor._executor.max_num_timeout, executor._executor.python, executor._executor.parameters)
for name in ("slurm_ft_spare", "slurm_partitoin", "local_partition"):
    try:
        executor.update_parameters(**{name: 1})
    except NameError as error:
        print(name in str(error))
"""
    parameters, *refused = run_program(program, tmp_path).splitlines()
    assert parameters == "7 python3 -E {'time': 40, 'partition': 'gpu'}" and refused == ["True"] * 3
