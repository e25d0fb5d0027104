"""Starts and stops the devcluster, and injects node failures."""

from __future__ import annotations

import dataclasses
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError, SlurmFTError, UsageError
from slurm_ft.testing import devcluster_accounting
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing.devcluster_config import Shape
from slurm_ft.testing.devcluster_network import Network, sweep
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, Process
from slurm_ft.testing.folder_cluster import INIT, FolderCluster, detach, in_use, outside_slurm

COMMAND_TIMEOUT = 3.0  # seconds per Slurm command; callers retry
USABLE = frozenset({"idle", "mixed", "allocated", "completing"})
LOST = ("down", "drain", "fail")


class DevCluster(FolderCluster):
    """A real Slurm cluster on this machine. As a context manager, it calls `up` and `down`.

    Example:
        ```python
        with DevCluster(hosts=4) as cluster:
            subprocess.run(["srun", "-N4", "hostname"], env=cluster.environ)
        ```

    Args:
        hosts: Number of nodes, named node1, node2 and so on.
        gpus: Fake GPUs per node.
        cpus: CPUs per node to declare to Slurm.
        memory: Memory per node to declare to Slurm, in MB.
        folder: Cluster directory. Defaults to $SLURM_FT_DEVCLUSTER or a per-user directory.
        node_timeout: SlurmdTimeout in seconds.
        kill_wait: Seconds between SIGTERM and SIGKILL at the end of a job.
        die_with: Stop the cluster when this PID exits. Defaults to this process; 0 disables it.
        netns: Give each node a network namespace. Needs root.
        slurm_root: Install prefix of the Slurm to run. Defaults to the system's Slurm.
        accounting: Run slurmdbd and MariaDB.
        stepmgr: Let each job's first node manage its job steps (Slurm 24.05 and later).
        proctrack: With "linuxproc", Slurm's signals reach all processes of a job step. With "pgid" they spare the
            ranks, as on a cluster with cgroups.
        extra_conf: More lines for slurm.conf, such as partitions that preempt each other.
        all_users: Let every user of this machine submit jobs, which run as that user. Needs root.
        fast_links: Interfaces per node besides eth0, named hsn0, hsn1 and so on. Needs `netns`.

    Raises:
        UsageError: A size or timeout is out of range, or `fast_links` is given without `netns`.
    """

    MODULE = "slurm_ft.testing.devcluster"
    shape: Shape

    def __init__(
        self,
        hosts: int = 4,
        gpus: int = 0,
        cpus: int = 4,
        memory: int = 4000,
        folder: str | os.PathLike[str] | None = None,
        node_timeout: int = 10,
        kill_wait: int = 5,
        die_with: int | None = None,
        netns: bool = False,
        slurm_root: str | os.PathLike[str] = "",
        accounting: bool = False,
        stepmgr: bool = False,
        proctrack: str = "linuxproc",
        extra_conf: str = "",
        all_users: bool = False,
        fast_links: int = 0,
    ) -> None:
        root = os.path.abspath(slurm_root) if slurm_root else ""
        size = (hosts, gpus, cpus, memory, node_timeout, kill_wait)
        self.shape = Shape(
            *size,
            netns=netns,
            slurm_root=root,
            accounting=accounting,
            stepmgr=stepmgr,
            proctrack=proctrack,
            extra_conf=extra_conf,
            all_users=all_users,
            fast_links=fast_links,
        )
        super().__init__(folder, die_with)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The node names."""
        return self.shape.names

    @property
    def network(self) -> Network:
        """The network namespaces of the nodes."""
        return Network(self.folder, self.hosts, self.shape.fast_links)

    @property
    def _conf(self) -> Path:
        return self.folder / "slurm.conf"

    @property
    def settings(self) -> dict[str, str]:
        """The environment variables that point Slurm and slurm-ft at this cluster."""
        settings = {"SLURM_CONF": str(self._conf), env.DEVCLUSTER: str(self.folder)}
        if self.shape.slurm_root:
            settings["PATH"] = os.pathsep.join([f"{self.shape.slurm_root}/bin", os.environ.get("PATH", os.defpath)])
        return settings

    def command(self, command: list[str]) -> list[str]:
        """Returns `command`, wrapped so that it can reach the nodes if `netns` is set. Run it with `environ`."""
        return self.network.beside(command) if self.shape.netns else command

    # -- start and stop

    def _check_machine(self) -> None:
        config.find_programs(slurm_root=self.shape.slurm_root)
        if self.shape.all_users and os.geteuid() != 0:
            raise UsageError("only root can run jobs as other users", hint="omit --all-users")
        if self.shape.accounting:
            devcluster_accounting.find_database(self.shape.slurm_root)

    def _load_shape(self) -> None:
        self.shape, _ = config.read_marker(self.folder)

    def _start(self) -> None:
        deadline = time.monotonic() + self.START_SECONDS
        ports = config.choose_ports(config.port_count(self.shape))
        if self.shape.netns:
            sweep(in_use)
            self.shape = dataclasses.replace(self.shape, subnet=self.network.choose_subnet())
        config.write_files(self.folder, self.shape, ports)
        self._start_watcher()
        if self.shape.netns:
            self.network.make(self.shape.subnet)
        self._spawn("munged", self._munged())
        self._await(lambda: (self.folder / "munge.sock").is_socket(), deadline, "munged")
        if self.shape.accounting:
            self._start_accounting(deadline, ports[-1])
        self._spawn_slurmctld()
        for host in self.hosts:
            self._spawn_slurmd(host)
        idle = dict.fromkeys(self.hosts, "idle")
        self._await(lambda: self.states() == idle, deadline, "slurmctld", *self.hosts)

    def _start_accounting(self, deadline: float, port: int) -> None:
        """Starts MariaDB and slurmdbd and registers the cluster. slurmctld needs all of that at startup."""
        programs = devcluster_accounting.find_database(self.shape.slurm_root)
        devcluster_accounting.write_accounting(self.folder, self.shape, port)
        devcluster_accounting.fill_database(self.folder, programs)
        self._spawn("mariadbd", devcluster_accounting.mariadbd(self.folder, programs))
        self._await(devcluster_accounting.database_socket(self.folder).is_socket, deadline, "mariadbd")
        self._spawn("slurmdbd", [programs["slurmdbd"], "-D"], devcluster_accounting.environment(self.folder))
        add = ("sacctmgr", "--immediate", "--quiet", "add", "cluster", "devcluster")
        listed = ("sacctmgr", "--noheader", "--parsable2", "list", "cluster", "format=cluster")
        self._await(
            lambda: bool(self._query(*add)) or "devcluster" in self._query(*listed), deadline, "slurmdbd", "mariadbd"
        )

    def _munged(self) -> list[str]:
        """Returns munged's argv. `--force` allows a socket that only this user can reach."""
        files = {"key-file": "munge.key", "socket": "munge.sock", "pid-file": "munged.pid"}
        files |= {"log-file": "log/munged.log", "seed-file": "munged.seed"}
        options = [f"--{option}={self.folder / name}" for option, name in files.items()]
        return [config.program("munged"), "--foreground", "--force", *options]

    def _spawn(self, name: str, command: list[str], extra: Mapping[str, str] | None = None) -> None:
        """Starts a detached daemon under its own init process. `name` is the node's or the daemon's name."""
        command = [sys.executable, "-I", "-S", str(INIT), *command]
        if self.shape.netns:
            command = self.network.inside(name, command) if name in self.hosts else self.network.beside(command)
        environment = outside_slurm() | {CLUSTER_TAG: str(self.folder), HOST: name, "SLURM_CONF": str(self._conf)}
        environment |= extra or {}
        with open(self.folder / "log" / f"{name}.out", "wb") as out:
            detach(command, environment, out, cwd=self.folder)

    def _spawn_slurmctld(self) -> None:
        self._spawn("slurmctld", [self._program("slurmctld"), "-D", "-f", str(self._conf)])

    def _spawn_slurmd(self, host: str) -> None:
        argv = [self._program("slurmd"), "-D", "-f", str(self._conf), "-N", host]
        if self.shape.slurm_root:
            argv += ["-d", config.program("slurmstepd", self.shape.slurm_root)]
        self._spawn(host, argv)

    def _program(self, name: str) -> str:
        return config.program(name, self.shape.slurm_root)

    def _stop(self, grace: float) -> None:
        """Cancels the jobs, terminates the daemons, then kills any remaining processes."""
        if grace and any(process.role in ("slurmstepd", "job") for process in self.processes()):
            self._cancel_jobs(grace)
        daemons = [process for process in self.processes() if process.role in processes.DAEMONS]
        processes.send(daemons, signal.SIGTERM, wait=1.0 if grace else 0.3)
        if survivors := processes.end(self.processes, time.monotonic() + 20):
            raise LaunchError(
                f"these processes of the devcluster cannot be killed: {', '.join(map(str, survivors))}",
                hint="they hang in the kernel, or belong to another user",
            )
        for host in self.hosts:
            processes.unthrottle(self.network.namespace(host))
        with suppress(UsageError):  # without a shape, removing is safe too: it takes only this cluster's devices
            if not config.read_marker(self.folder)[0].netns:
                return
        self.network.remove()

    def _cancel_jobs(self, grace: float) -> None:
        """Tries to cancel all jobs. If scancel is missing or hangs, `_stop` kills them anyway."""
        deadline = time.monotonic() + grace
        try:
            command = [self._program("scancel"), "--partition=dev"]
            subprocess.run(command, env=self.environ, capture_output=True, timeout=grace, check=False)
        except (SlurmFTError, OSError, subprocess.TimeoutExpired):
            return
        job_processes = [process for process in self.processes() if process.role in ("slurmstepd", "job", "client")]
        processes.send(job_processes, 0, wait=deadline - time.monotonic())

    # -- hosts

    def kill_host(self, host: str) -> list[Process]:
        """Sends SIGKILL to a node's slurmd and all its processes. With `netns`, also disconnects the node.

        Returns:
            The killed processes.

        Raises:
            UsageError: There is no such node.
            LaunchError: A process survived for 10 s.
        """
        self._check_host(host)
        if self.shape.netns:
            self.cut(host)
        killed = self.processes(host)
        if survivors := processes.end(lambda: self.processes(host), time.monotonic() + 10):
            raise LaunchError(f"processes survived SIGKILL on {host}: {', '.join(map(str, survivors))}")
        return killed

    def revive_host(self, host: str) -> None:
        """Restarts a killed node and waits until it accepts jobs.

        Raises:
            UsageError: The node does not exist or is still running.
            LaunchError: The node did not start.
        """
        self._check_host(host)
        if any(process.role == "slurmd" for process in self.processes(host)):
            raise UsageError(f"{host} is alive", hint=f"`… kill-host {host}` first")
        if self.is_cut(host):
            self.heal(host)
        deadline = time.monotonic() + self.START_SECONDS
        before = self._slurmd_start(host)
        # SlurmdStartTime has one-second resolution, and the restart is detected by its change.
        self._await(lambda: time.strftime("%Y-%m-%dT%H:%M:%S") != before, deadline, "slurmctld")
        self._spawn_slurmd(host)
        self._await(lambda: self._slurmd_start(host) not in ("", before), deadline, host)
        self._await(lambda: self._usable(host), deadline, host)
        if self.states().get(host) == "completing":
            # A job ended while the node was dead. Slurm would take a minute to clear that state.
            self._query("scontrol", "update", f"NodeName={host}", "State=DOWN", "Reason=booted")
            self._query("scontrol", "update", f"NodeName={host}", "State=RESUME")
            self._await(lambda: self._usable(host), deadline, host)

    # -- the network of a host

    def cut(self, host: str, interface: str = "") -> None:
        """Disconnects a node, or only one interface such as "hsn1". Its processes keep running. Needs `netns`."""
        self._require_netns(host).cut(host, interface)

    def heal(self, host: str, interface: str = "") -> None:
        """Undoes `cut` and `slow` for a node, or only for one interface."""
        had_quota = not interface and processes.unthrottle(self.network.namespace(host))
        if self.shape.netns or not had_quota:
            self._require_netns(host).heal(host, interface)

    def slow(self, host: str, delay: str = "", rate: str = "", cpus: float = 0.0, interface: str = "") -> None:
        """Throttles a node until `heal` is called.

        Args:
            host: The node's name.
            delay: Packet delay in tc syntax, such as "50ms". Needs `netns`.
            rate: Bandwidth limit in tc syntax, such as "10mbit". Needs `netns`.
            cpus: CPU quota for the whole node, in cores. Needs root.
            interface: The interface that gets the delay and the rate. Defaults to each of the node's.
        """
        self._check_host(host)
        if cpus:
            processes.throttle(self.network.namespace(host), cpus, lambda: [item.pid for item in self.processes(host)])
        if delay or rate or not cpus:
            self._require_netns(host).slow(host, delay, rate, interface)

    def is_cut(self, host: str) -> bool:
        """Returns whether the node's eth0, which Slurm uses, is disconnected."""
        return self.shape.netns and self.network.is_cut(host)

    def _require_netns(self, host: str) -> Network:
        self._check_host(host)
        if not self.shape.netns:
            raise UsageError("the nodes of this devcluster share the machine's network", hint="start it with --netns")
        return self.network

    def stop_slurmctld(self) -> None:
        """Stops slurmctld. Jobs and job steps keep running, but Slurm commands fail.

        This uses SIGTERM: after SIGKILL, slurmctld would lose unsaved state and see recent jobs as pending again.
        """
        daemon = [process for process in self.processes() if process.role == "slurmctld"]
        processes.send(daemon, signal.SIGTERM, 10.0)
        if any(process.role == "slurmctld" for process in self.processes()):
            raise LaunchError("slurmctld does not stop", hint=f"see {self.folder / 'log'}")

    def start_slurmctld(self) -> None:
        """Restarts slurmctld from its saved state and waits until it responds."""
        if any(process.role == "slurmctld" for process in self.processes()):
            raise UsageError("slurmctld is alive", hint="stop it first")
        self._spawn_slurmctld()
        self._await(lambda: bool(self.states()), time.monotonic() + self.START_SECONDS, "slurmctld")

    def states(self) -> dict[str, str]:
        """Returns each node's Slurm state ("idle", "allocated", "down*", ...), or {} if Slurm does not respond."""
        output = self._query("sinfo", "--noheader", "--Node", "--format=%N %T", "--partition=dev")
        return dict(line.split(maxsplit=1) for line in output.splitlines())

    def _check_host(self, host: str) -> None:
        if host not in self.hosts:
            raise UsageError(f"unknown node {host!r}", hint=f"there are {', '.join(self.hosts)}")

    def _usable(self, host: str) -> bool:
        state = self.states().get(host, "")
        if state.startswith(LOST):
            self._query("scontrol", "update", f"NodeName={host}", "State=RESUME")
        return state in USABLE

    def _slurmd_start(self, host: str) -> str:
        """Returns the node's SlurmdStartTime as known to slurmctld."""
        fields = self._query("scontrol", "--oneliner", "show", "node", host).split()
        return next((field.partition("=")[2] for field in fields if field.startswith("SlurmdStartTime=")), "")

    def _query(self, program: str, *arguments: str) -> str:
        """Returns a Slurm command's stdout, or '' if it fails or times out."""
        command = [self._program(program), *arguments]
        try:
            result = subprocess.run(
                command, env=self.environ, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False
            )
        except subprocess.TimeoutExpired:
            return ""
        return result.stdout if result.returncode == 0 else ""
