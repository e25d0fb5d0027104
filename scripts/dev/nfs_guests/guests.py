"""A Slurm cluster of user-mode Linux guests, each with its own kernel and so with its own NFS caches."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from nfs_guests import initrd, network
from nfs_guests.cluster import ENVIRONMENT, JOB_MEMORY_MB, CheckError, host_names, wait_for
from nfs_guests.guest.commands import PORT
from slurm_ft.util.processes import die_with_parent

SERVER = "server"
LOGIN = "login"
SERVICE_MEMORY_MB = 384
NODE_MEMORY_MB = JOB_MEMORY_MB + 100
BOOT_SECONDS = 180
REQUEST_SECONDS = 120


class GuestCluster:
    """The guests are `server` (NFS), `login` (also slurmctld) and the nodes. All but the server mount /shared."""

    local = Path("/tmp")

    def __init__(self, tree: Path, version: str, hosts: int) -> None:
        self.hosts = host_names(hosts)
        self._tree = tree
        self._version = version
        self._guests = (SERVER, LOGIN, *self.hosts)
        self._addresses = {guest: f"{network.SUBNET}.{10 + number}" for number, guest in enumerate(self._guests)}
        self._kernels: dict[str, subprocess.Popen[bytes]] = {}
        self._cleanup = ExitStack()
        self._folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="nfs-guests-")))

    def up(self) -> None:
        archive = initrd.build(self._folder, self._tree, self._addresses, self.hosts)
        subprocess.run(["mkfs.ext4", "-q", self._folder / "disk", "1G"], stdout=subprocess.DEVNULL, check=True)
        self._cleanup.enter_context(network.closed_network(self._guests))
        for guest in self._guests:
            self._boot(guest, archive)
            self._cleanup.callback(self.power_off, guest)
        for guest in self._guests:
            wait_for(f"{guest} to boot", partial(self._has_booted, guest), BOOT_SECONDS)

        self._run_as_root(SERVER, f"/guest/start_server {network.SUBNET}.0/24")
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_client, (LOGIN, *self.hosts)))
        wait_for("Slurm's nodes", self._are_nodes_idle, BOOT_SECONDS)
        if self._version.startswith("4"):
            wait_for("the server to grant delegations", self._grants_delegations, BOOT_SECONDS)

    def down(self) -> None:
        self._cleanup.close()

    def run(self, command: str, host: str = LOGIN) -> str:
        environment = ENVIRONMENT | {"HOME": "/shared", "USER": "user"}
        return self._request(host, command=f"cd /shared && {command}", user=initrd.USER_ID, environment=environment)

    def read_local(self, host: str, name: str) -> str:
        return self._request(host, read=str(self.local / name))

    def read_stored(self, name: str) -> str:
        return self._request(SERVER, read=f"/export/{name}")

    def power_off(self, host: str) -> None:
        """Loses the guest's page cache, and closes none of its connections."""
        if kernel := self._kernels.pop(host, None):
            with suppress(ProcessLookupError):
                os.killpg(kernel.pid, signal.SIGKILL)
            kernel.wait()

    def pause_server(self) -> None:
        network.disconnect(SERVER)

    def resume_server(self) -> None:
        network.connect(SERVER)

    def copy_logs(self, folder: Path) -> None:
        """Copies the shared directory, and each guest's console, Slurm log and blocked threads."""
        for console in self._folder.glob("*.console"):
            shutil.copy(console, folder)
        for guest in self._kernels:
            with suppress(CheckError):  # it may not have booted
                (folder / f"{guest}.txt").write_text(self._run_as_root(guest, "/guest/describe"))
        with suppress(CheckError):
            archive = self._run_as_root(SERVER, "tar --create --gzip --directory / export 2>/dev/null | base64")
            subprocess.run(["tar", "--extract", "--gzip"], input=base64.b64decode(archive), cwd=folder)

    def _boot(self, guest: str, archive: Path) -> None:
        number = self._guests.index(guest)
        memory = NODE_MEMORY_MB if guest in self.hosts else SERVICE_MEMORY_MB
        command = [
            # A kernel has a host process for each of its own. In a PID namespace, they all die with it.
            *("unshare", "--pid", "--kill-child"),
            str(self._tree / "usr/bin/linux.uml"),
            f"mem={memory}M",
            f"initrd={archive}",
            f"uml_dir={self._folder}",
            f"umid={guest}",
            f"vec0:transport=tap,ifname={guest},mac=02:00:00:00:00:{10 + number},gro=1",
            "con=null",
            "con0=null,fd:1",
            "quiet",
            "mitigations=off",
            # A guest's timers have stopped for good with a one-shot tick. A periodic tick needs no rearming.
            "nohz=off",
            "highres=off",
            f"GUEST={guest}",
            f"ADDRESS={self._addresses[guest]}",
        ]
        if guest == SERVER:
            command.append(f"ubd0={self._folder / 'disk'}")
        # Each system call switches between two host processes, which is faster on one core.
        cores = sorted(os.sched_getaffinity(0))
        core = cores[number % len(cores)]
        with open(self._folder / f"{guest}.console", "wb") as console:
            self._kernels[guest] = subprocess.Popen(
                command,
                env={"PATH": os.environ["PATH"], "HOME": str(self._folder), "TMPDIR": "/dev/shm"},
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
                preexec_fn=die_with_parent(os.getpid(), cpus=[core]),
            )

    def _has_booted(self, guest: str) -> bool:
        if self._kernels[guest].poll() is not None:
            raise CheckError(f"the kernel of {guest} has exited")
        try:
            self._request(guest, read="/dev/null")
        except CheckError:
            return False
        return True

    def _start_client(self, guest: str) -> None:
        daemon = "slurmctld" if guest == LOGIN else "slurmd"
        self._run_as_root(guest, f"/guest/start_client {self._version} {daemon}")

    def _are_nodes_idle(self) -> bool:
        idle = self._run_as_root(LOGIN, "sinfo --noheader --Node --states idle --format %N")
        return set(idle.split()) == set(self.hosts)

    def _grants_delegations(self) -> bool:
        """Without them, a lost head would hold nothing that its successor could wait for."""
        name = f"probe-{time.monotonic_ns()}"  # a client may open a known file without asking the server
        self._run_as_root(SERVER, f": >/export/{name}")
        self.run(f": <{name}")
        return "type: deleg" in self._run_as_root(SERVER, "cat /proc/fs/nfsd/clients/*/states")

    def _run_as_root(self, guest: str, command: str) -> str:
        return self._request(guest, command=command, user=0, environment=ENVIRONMENT)

    def _request(self, guest: str, **request: object) -> str:
        """Sends a request to the guest's `commands.py`, and returns the output."""
        try:
            with socket.create_connection((self._addresses[guest], PORT), REQUEST_SECONDS) as connection:
                connection.sendall(json.dumps(request).encode() + b"\n")
                with connection.makefile() as reply:
                    code, output = json.load(reply)
        except (OSError, ValueError) as error:
            raise CheckError(f"{guest} does not answer: {error}") from error
        if code:
            raise CheckError(f"a command failed on {guest}: {output.strip()}")
        return str(output)
