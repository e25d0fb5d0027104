"""Two ordinary users share one installation. A node fails both of their runs, and later runs avoid it."""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder import event_log
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.centre.conftest import BASIC, SECONDS
from tests.clusters.slurm.conftest import slurm_programs, slurm_root
from tests.support.waiting import wait_until

__all__ = ["slurm_programs", "slurm_root"]

USERS = ("games", "news", "nobody")
"""Unprivileged accounts that every Debian has."""

PROGRAM = """\
import os, sys, time
from slurm_ft.train import report

if os.environ["SLURM_FT_HOST"] == "node2":
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
report(1)
while not os.path.exists("finish"):
    time.sleep(0.05)
"""
SCRIPT = "#!/bin/bash\n#SBATCH --nodes=2\nexec slurm-ft run -- python train.py\n"


@dataclass(frozen=True)
class Site:
    root: Path
    cluster: DevCluster

    def run(self, user: str, *argv: str, **variables: str) -> subprocess.CompletedProcess[str]:
        account = pwd.getpwnam(user)
        home = self.root / user
        prefix = self.root / "prefix"
        module = {"PATH": f"{prefix}/bin:{self.root}/bin:{BASIC['PATH']}", "SLURM_FT_ROOT": str(prefix)}
        environ = {**BASIC, **module, **self.cluster.settings, "HOME": str(home), **variables}
        identity = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": [], "umask": 0o077}
        return subprocess.run(argv, env=environ, cwd=home, capture_output=True, text=True, timeout=SECONDS, **identity)

    def submit(self, user: str, *arguments: str, **variables: str) -> str:
        options = ("--run-dir=run", "--local-run-dir", "--gpus-per-node=1", "--parsable")
        result = self.run(user, "slurm-ft", "submit", *options, *arguments, **variables)
        assert result.returncode == 0, result.stderr
        return result.stderr

    def events(self, user: str, kind: Kind) -> list[dict]:
        return [event.data for event in event_log.read(self.root / user / "run" / "events.jsonl") if event.kind is kind]

    def finish(self, user: str) -> dict:
        """Lets the user's run end, removes its folder, and returns the data of its first event."""
        home = self.root / user
        (home / "finish").touch()
        (ended,) = wait_until(lambda: self.events(user, Kind.RUN_ENDED), SECONDS, "the run ends")
        assert ended["code"] == 0
        wait_until(lambda: set(self.cluster.states().values()) == {"idle"}, SECONDS, "the job ends")
        (started,) = self.events(user, Kind.RUN_STARTED)
        (home / "finish").unlink()
        shutil.rmtree(home / "run")
        return started

    def records(self) -> dict[Path, str]:
        return {path: path.read_text() for path in (self.root / "records").glob("*/*/[!.]*.json")}


@pytest.fixture
def site(request: pytest.FixtureRequest, slurm_programs: None, slurm_root: str) -> Iterator[Site]:
    if os.geteuid() != 0 or not set(USERS) <= {account.pw_name for account in pwd.getpwall()}:
        pytest.skip(f"needs root, and the accounts {', '.join(USERS)}")
    centre = request.getfixturevalue("centre")
    with tempfile.TemporaryDirectory(prefix="sft-", dir="/tmp") as name, contextlib.ExitStack() as undo:
        root = Path(name)
        root.chmod(0o755)
        shutil.move(centre, root / "prefix")  # pytest's own folders are private
        undo.callback(shutil.move, root / "prefix", centre)
        subprocess.run(["install", "-d", "-m", "1777", root / "records"], check=True)
        settings = root / "prefix" / "etc" / "slurm-ft" / "config.toml"
        settings.write_text(f'node_records = "{root}/records"\n')
        undo.callback(settings.unlink)
        settings.chmod(0o644)
        subprocess.run(["install", "-d", root / "bin"], check=True)
        (root / "bin" / "python").symlink_to(sys.base_exec_prefix + "/bin/python3")
        for user in USERS:
            (root / user).mkdir(mode=0o700)
            (root / user / "train.py").write_text(PROGRAM)
            (root / user / "train.sbatch").write_text(SCRIPT)
            for path in (root / user, *(root / user).iterdir()):
                shutil.chown(path, user)
        with DevCluster(hosts=3, gpus=1, folder=root / "c", slurm_root=slurm_root, all_users=True) as cluster:
            yield Site(root, cluster)


@pytest.mark.long
def test_a_node_that_fails_two_users_is_named_and_avoided(site: Site) -> None:
    first, second, third = USERS
    with_spare = ("--nodes-per-replica=2", "--spares=1", "--", "python", "train.py", "--token=hunter2")
    jobs = []
    for user in (first, second):
        site.submit(user, *with_spare)
        folder = site.root / "records" / str(pwd.getpwnam(user).pw_uid)
        wait_until(  # while the job runs, so a kill would not lose it
            lambda folder=folder: any(
                folder in path.parents and "gpu_error" in text for path, text in site.records().items()
            ),
            SECONDS,
            "the failure is recorded",
        )
        # One user's word does not keep another's run off the node.
        started = site.finish(user)
        assert started["replicas"] == [["node1", "node2"]]
        jobs.append((user, started["job_id"]))

    records = site.records()
    for private in ("train", "hunter2", "ECC", str(site.root), *USERS):
        assert private not in "".join(records.values())
    site.run(third, "rm", "-rf", *map(str, (site.root / "records").iterdir()))
    assert site.records() == records

    table = site.run(third, "slurm-ft", "nodes").stdout
    assert "node2 has failed 2 runs of 2 users" in table
    assert "scontrol update NodeName=node2 State=DRAIN Reason=" in table
    (node,) = json.loads(site.run(third, "slurm-ft", "nodes", "--json").stdout)["nodes"]
    assert [(entry["user"], entry["job_id"]) for entry in node["evidence"]] == jobs
    assert site.cluster.states()["node2"] == "idle"

    site.submit(third, *with_spare, SLURM_FT_SHARE_RECORDS="no")
    started = site.finish(third)
    assert (started["replicas"], started["spares"]) == ([["node1", "node3"]], ["node2"])
    assert site.records() == records

    assert "excluding node2" in site.submit(third, "train.sbatch", SLURM_FT_BAD_NODES="exclude")
    started = site.finish(third)
    assert (started["replicas"], started["spares"]) == ([["node1", "node3"]], [])

    assert "not excluding node2" in site.submit(third, *with_spare, SLURM_FT_BAD_NODES="exclude")
    assert site.finish(third)["spares"] == ["node2"]
