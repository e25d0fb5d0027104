"""A devcluster with a login node, and a user who has set up SkyPilot for it."""

from __future__ import annotations

import json
import os
import subprocess
import time
from pathlib import Path

from skypilot_site import isolation, packages
from skypilot_site.isolation import HOME, TMP
from slurm_ft.testing.devcluster import DevCluster

TIMEOUT = 900.0
WORKDIR = HOME / "project"
USER_HASH = "0123abcd"
KEY = HOME / ".ssh/key"
"""Serves as the user's key and as the host's."""
SKY_CONFIG = {"allowed_clouds": ["slurm"], "slurm": {"gpu_partition_map": {"MI300X": "dev"}}}
"""The devcluster's GPUs have no type, so their partition stands for it."""
BUILD_WHEEL = "from sky.backends.wheel_utils import build_sky_wheel; print(build_sky_wheel()[1])"


class CheckError(Exception):
    """The template has not done what it should."""


class Site:
    """Starts the cluster and sshd. Both end with the namespaces of `isolation`."""

    def __init__(self, cache: Path) -> None:
        isolation.require()
        self._cache = cache
        self.cluster = DevCluster(hosts=4, gpus=1, cpus=4, memory=32000, node_timeout=30, netns=True, folder=TMP / "c")
        self.cluster.up()
        wheels = str(cache / "wheels")
        offline = {"UV_OFFLINE": "1", "UV_FIND_LINKS": wheels, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": wheels}
        self._environ = {**os.environ, **self.cluster.settings, **offline}
        WORKDIR.mkdir()
        self.call("mount", "--bind", self.cluster.network.hosts_file, "/etc/hosts")
        self._start_sshd()
        self._configure_client()

    def call(self, *argv: str | Path) -> str:
        """Runs a command on the login node, logs it and returns its stdout. Raises CheckError."""
        with (TMP / "commands.log").open("a", buffering=1) as log:
            print(time.strftime("%T $"), *argv, file=log)
            result = subprocess.run(
                argv, env=self._environ, cwd=WORKDIR, stdout=subprocess.PIPE, stderr=log, text=True, timeout=TIMEOUT
            )
            log.write(result.stdout)
        if result.returncode:
            raise CheckError(f"`{' '.join(map(str, argv))}` has exited with {result.returncode}: see commands.log")
        return result.stdout.strip()

    def sky(self, *arguments: str) -> str:
        few_workers = ("SKYPILOT_POD_CPU_CORE_LIMIT=1", "SKYPILOT_POD_MEMORY_GB_LIMIT=3")
        return self.call("env", *few_workers, self._cache / "env/bin/sky", *arguments)

    def provide_runtime(self, name: str) -> None:
        """Installs what the next launch of the cluster `name` would download on each node."""
        folder = f"{name}-{USER_HASH}"
        home = HOME / ".sky_clusters" / folder
        links = {home / ".local/bin/uv": "env/bin/uv", TMP / folder / "skypilot-runtime": "env"}
        for link, target in links.items():
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(self._cache / target)
        wheel_hash = self.call(self._cache / "env/bin/python", "-c", BUILD_WHEEL)
        _write(home / ".sky/wheels/current_sky_wheel_hash", wheel_hash)

    def _start_sshd(self) -> None:
        KEY.parent.mkdir(mode=0o700)
        Path("/run/sshd").mkdir(mode=0o755)
        self.call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", KEY)
        variables = " ".join(f'"{name}={value}"' for name, value in self._environ.items())
        access = ("ListenAddress 127.0.0.1", f"HostKey {KEY}", f"AuthorizedKeysFile {KEY}.pub")
        _write(TMP / "sshd_config", *access, f"SetEnv {variables}")
        self.call(self._cache / "sshd/usr/sbin/sshd", "-f", TMP / "sshd_config", "-E", TMP / "sshd.log")

    def _configure_client(self) -> None:
        sky = HOME / ".sky"
        _write(HOME / ".slurm/config", "Host dev", "HostName 127.0.0.1", "User root", f"IdentityFile {KEY}")
        _write(sky / "config.yaml", json.dumps(SKY_CONFIG))
        _write(sky / "user_hash", USER_HASH)
        # SkyPilot would download the other files.
        _write(sky / "version_cache.json", json.dumps({"release_version": packages.VERSION, "cached_at": time.time()}))
        _write(sky / "catalogs/v8/common/accelerators.csv", "AcceleratorName,Clouds", "MI300X,['Slurm']")
        _write(sky / "catalogs/v8/common/metadata.csv", "GPU,MemoryGB,Manufacturer", "MI300X,192,AMD")


def _write(path: Path, *lines: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
