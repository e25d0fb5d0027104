"""`slurm-ft check --training` in a job, as the README has it."""

import json
import subprocess

import pytest


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.compares
def test_all_parts_pass_on_two_nodes(rig, devcluster, tmp_path):
    script = tmp_path / "job.sbatch"
    command = "slurm-ft check --training --json > report.json"
    script.write_text(f"#!/bin/bash\n# SLURM_FT --replicas=7 --run-dir=mine\n{command}\necho $? > code\n")
    argv = ["sbatch", "--wait", "--nodes=2", "--gpus-per-node=2", str(script)]
    subprocess.run(argv, cwd=tmp_path, env=rig.environ(devcluster.environ), check=True)
    report = json.loads((tmp_path / "report.json").read_text())["training"]
    assert "2 nodes with 2 x" in report["hardware"]
    for part in report["parts"]:
        assert part["figures"] or "deepspeed" in part["skipped"], part
        assert [problem for problem in part["problems"] if problem["kind"] != "speed"] == []
    assert int((tmp_path / "code").read_text()) == any(part["problems"] for part in report["parts"])
    assert not (tmp_path / "mine").exists()
