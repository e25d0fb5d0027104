"""A plain devcluster with the guests' Slurm settings, whose nodes share this machine's disk."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from nfs_guests.cluster import ENVIRONMENT, JOB_MEMORY_MB, KILL_WAIT, NODE_TIMEOUT, CheckError, host_names
from slurm_ft.testing.devcluster import DevCluster


class PeerCluster:
    def __init__(self, hosts: int) -> None:
        self.hosts = host_names(hosts)
        self._folder = Path(tempfile.mkdtemp(prefix="nfs-peer-"))
        self._shared = self._folder / "shared"
        self.local = self._folder / "local"
        self._slurm = DevCluster(
            hosts=hosts,
            cpus=1,
            memory=JOB_MEMORY_MB,
            folder=self._folder / "slurm",
            node_timeout=NODE_TIMEOUT,
            kill_wait=KILL_WAIT,
            proctrack="pgid",
        )

    def up(self) -> None:
        self._shared.mkdir()
        self.local.mkdir()
        self._slurm.up()

    def down(self) -> None:
        self._slurm.down()
        shutil.rmtree(self._folder)

    def run(self, command: str, host: str = "login") -> str:
        environment = ENVIRONMENT | self._slurm.settings | {"HOME": str(self._shared)}
        done = subprocess.run(
            ["bash", "-c", command], cwd=self._shared, env=environment, capture_output=True, text=True
        )
        if done.returncode:
            raise CheckError(f"a command failed on {host}: {done.stderr.strip()}")
        return done.stdout

    def read_local(self, host: str, name: str) -> str:
        return _read(self.local / name)

    def read_stored(self, name: str) -> str:
        return _read(self._shared / name)

    def power_off(self, host: str) -> None:
        self._slurm.kill_host(host)

    def copy_logs(self, folder: Path) -> None:
        subprocess.run(["cp", "--recursive", self._shared, self.local, self._slurm.folder / "log", folder])


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError:
        return ""
