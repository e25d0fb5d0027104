"""A mesh in a real Slurm job recovers from a killed job step and a dead node, and cleans up."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.support.processes import parent
from tests.support.waiting import STARTUP, wait_until

CLIENT = Path(__file__).with_name("programs") / "mesh_client.py"


def processes_with(text: str) -> list[int]:
    pids = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and text.encode() in (entry / "environ").read_bytes().replace(b"\0", b"\n"):
                pids.append(int(entry.name))
        except OSError:
            continue
    return pids


@pytest.mark.usefixtures("impatient_cluster")
def test_mesh_survives_job_step_and_node_failures_and_cleans_up(devcluster: DevCluster, tmp_path: Path) -> None:
    exchange = tmp_path / "exchange"
    exchange.mkdir()
    log = tmp_path / "job.log"
    environ = {**devcluster.environ, "MESH_TEST": str(exchange), "SLURM_FT_RUNS": str(tmp_path / "runs")}
    # Two nodes and a spare. The first runs the batch script, and the test kills the second.
    argv = ["sbatch", "--parsable", "--nodes=3", "--no-kill", "--no-requeue", "--time=5", "--gres=gpu:4"]
    argv += [f"--output={log}", f"--wrap=exec {sys.executable} {CLIENT} {exchange}"]
    job = subprocess.run(argv, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=30, check=True)

    def value(name: str) -> Any:
        wait_until((exchange / name).exists, STARTUP, f"{name}, see {log}")
        return json.loads((exchange / name).read_text())

    killed = None
    try:
        _, _, hosts = value("folder")
        first = value("first")
        assert [row[0] for row in first] == [hosts[0]] * 2 + [hosts[1]] * 2 == [row[1] for row in first]
        assert {row[2] for row in first} == {"hello"} and len({row[3] for row in first}) == 4

        value("held")
        os.kill(parent(parent(first[0][3])), signal.SIGKILL)  # kills the node's process, ending its job step
        (exchange / "step-killed").touch()
        ok, failed, error, after = value("step")
        assert (ok, failed) == ([2, 3], [0, 1]) and "srun exited" in error
        assert [row[0] for row in after] == [row[0] for row in first]
        assert [row[3] for row in after][2:] == [row[3] for row in first][2:]
        assert not {row[3] for row in after[:2]} & {row[3] for row in first}

        value("held-again")
        killed = hosts[1]
        devcluster.kill_host(killed)
        (exchange / "host-killed").touch()
        ok, failed, error, after = value("host")
        assert (ok, failed) == ([0, 1], [2, 3]) and "failed" in error
        assert [row[0] for row in after] == [hosts[0]] * 2 + [hosts[2]] * 2

        (exchange / "end").write_text("hang")
        client = next(pid for pid in processes_with(f"MESH_TEST={exchange}") if _is_client(pid))
        os.kill(client, signal.SIGKILL)
        wait_until(
            lambda: not processes_with(f"MESH_TEST={exchange}"), 30, "nothing is left of the killed client's mesh"
        )
    finally:
        subprocess.run(["scancel", job.stdout.strip()], env=environ, timeout=30, check=False)
        if killed is not None:
            devcluster.revive_host(killed)


def _is_client(pid: int) -> bool:
    return str(CLIENT) in Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
