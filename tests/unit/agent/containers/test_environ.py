from __future__ import annotations

from slurm_ft.agent.containers.environ import drop_host_variables, split_by_precedence


def test_host_variables_are_dropped_and_rank_variables_override_the_image() -> None:
    environment = {
        "PATH": "/host/bin", "LD_LIBRARY_PATH": "/host/lib", "PYTHONPATH": "/host", "VIRTUAL_ENV": "/host/env",
        "NCCL_DEBUG": "INFO", "HF_HOME": "/data/hf", "RANK": "3", "ROCR_VISIBLE_DEVICES": "0",
        "SLURM_PROCID": "3", "SEED": "1", "PYTHONHASHSEED": "0",
    }  # fmt: skip
    filtered = drop_host_variables(environment, {"SEED": "1"})
    assert filtered.keys() == {
        "NCCL_DEBUG",
        "HF_HOME",
        "RANK",
        "ROCR_VISIBLE_DEVICES",
        "SLURM_PROCID",
        "SEED",
        "PYTHONHASHSEED",
    }
    assert drop_host_variables(environment, {"PATH": "/host/bin"})["PATH"] == "/host/bin"
    inherited, own = split_by_precedence(filtered, {"SEED": "1"})
    assert inherited.keys() == {"NCCL_DEBUG", "HF_HOME", "PYTHONHASHSEED"}
    assert own == {"RANK": "3", "ROCR_VISIBLE_DEVICES": "0", "SLURM_PROCID": "3", "SEED": "1"}
