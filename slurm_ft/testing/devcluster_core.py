"""The devcluster itself: start, stop, lose a host, get it back."""

from __future__ import annotations

import dataclasses
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError, SlurmFTError, UsageError
from slurm_ft.testing import devcluster_accounting
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing import devcluster_quota as quota
from slurm_ft.testing.devcluster_config import Shape
from slurm_ft.testing.devcluster_network import Network, sweep
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, Process
from slurm_ft.testing.folder_cluster import INIT, FolderCluster, detach, in_use, outside_slurm, resolve

ANSWER_SECONDS = 3.0  # for one Slurm command; whoever waits for more asks again
USABLE = frozenset({"idle", "mixed", "allocated", "completing"})
LOST = ("down", "drain", "fail")


class DevCluster(FolderCluster):
    """A real Slurm on this machine.

    with DevCluster(hosts=4) as cluster:
        subprocess.run(["srun", "-N4", "hostname"], env=cluster.environ)
    """

    MODULE = "slurm_ft.testing.devcluster"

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
    ) -> None:
        root = os.path.abspath(slurm_root) if slurm_root else ""
        size = (hosts, gpus, cpus, memory, node_timeout, kill_wait)
        self.shape = Shape(*size, netns=netns, slurm_root=root, accounting=accounting, stepmgr=stepmgr)
        super().__init__(folder, die_with)

    @classmethod
    def attach(cls, folder: str | os.PathLike[str] | None = None) -> DevCluster:
        """The cluster that is up in `folder`, started by whoever."""
        place = resolve(folder)
        config.check_folder(place)
        shape, _ = config.read_marker(place)
        cluster = cls(folder=place)
        cluster.shape = shape
        return cluster

    @property
    def hosts(self) -> tuple[str, ...]:
        return self.shape.names

    @property
    def network(self) -> Network:
        return Network(self.folder, self.hosts)

    @property
    def _conf(self) -> Path:
        return self.folder / "slurm.conf"

    @property
    def settings(self) -> dict[str, str]:
        """The variables that lead Slurm's commands, and ours, to this cluster."""
        settings = {"SLURM_CONF": str(self._conf), env.DEVCLUSTER: str(self.folder)}
        if self.shape.slurm_root:
            settings["PATH"] = os.pathsep.join([f"{self.shape.slurm_root}/bin", os.environ.get("PATH", os.defpath)])
        return settings

    def command(self, command: list[str]) -> list[str]:
        """A command line that runs a command of Slurm's on this cluster, in `environ`."""
        return self.network.beside(command) if self.shape.netns else command

    @property
    def environ(self) -> dict[str, str]:
        """The whole environment for a command on this cluster; nothing of a Slurm job around us is left in it."""
        return {**outside_slurm(), **self.settings}

    # -- start and stop

    def _check_machine(self) -> None:
        config.find_programs(slurm_root=self.shape.slurm_root)
        if self.shape.accounting:
            devcluster_accounting.find_database(self.shape.slurm_root)

    def _recall(self) -> None:
        self.shape = config.shape_of(self.folder) or self.shape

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
        """Database, slurmdbd and the cluster's name in it, in this order: slurmctld fetches its ids at its start."""
        programs = devcluster_accounting.find_database(self.shape.slurm_root)
        devcluster_accounting.write_accounting(self.folder, self.shape, port)
        devcluster_accounting.fill_database(self.folder, programs)
        self._spawn("mariadbd", devcluster_accounting.mariadbd(self.folder, programs))
        self._await(devcluster_accounting.database_socket(self.folder).is_socket, deadline, "mariadbd")
        self._spawn("slurmdbd", [programs["slurmdbd"], "-D"], devcluster_accounting.environment(self.folder))
        add = ("sacctmgr", "--immediate", "--quiet", "add", "cluster", "devcluster")
        listed = ("sacctmgr", "--noheader", "--parsable2", "list", "cluster", "format=cluster")
        self._await(
            lambda: bool(self._ask(*add)) or "devcluster" in self._ask(*listed), deadline, "slurmdbd", "mariadbd"
        )

    def _munged(self) -> list[str]:
        """`--force`: munged wants a socket that all users can reach; ours is for one user."""
        files = {"key-file": "munge.key", "socket": "munge.sock", "pid-file": "munged.pid"}
        files |= {"log-file": "log/munged.log", "seed-file": "munged.seed"}
        options = [f"--{option}={self.folder / name}" for option, name in files.items()]
        return [config.program("munged"), "--foreground", "--force", *options]

    def _spawn(self, name: str, command: list[str], extra: Mapping[str, str] | None = None) -> None:
        """Start a daemon below an init of its own, as nobody's child. `name` is a host, or the daemon's own."""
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
        """Jobs first, by Slurm's own means; then the daemons; then whatever is left."""
        if grace and any(process.role in ("slurmstepd", "job") for process in self.processes()):
            self._cancel_jobs(grace)
        daemons = [process for process in self.processes() if process.role in processes.DAEMONS]
        processes.send(daemons, signal.SIGTERM, wait=1.0 if grace else 0.3)
        if left := processes.end(self.processes, time.monotonic() + 20):
            raise LaunchError(
                f"these processes of the devcluster cannot be killed: {', '.join(map(str, left))}",
                hint="they hang in the kernel, or belong to another user",
            )
        for host in self.hosts:
            quota.let_go(self.network.namespace(host))
        shape = config.shape_of(self.folder)
        if shape is None or shape.netns:  # None: nobody knows, and only what carries the cluster's id is removed
            self.network.remove()

    def _cancel_jobs(self, grace: float) -> None:
        """A kindness: where no scancel is found, or it does not answer, the jobs are killed like all else."""
        deadline = time.monotonic() + grace
        try:
            command = [self._program("scancel"), "--partition=dev"]
            subprocess.run(command, env=self.environ, capture_output=True, timeout=grace, check=False)
        except (SlurmFTError, OSError, subprocess.TimeoutExpired):
            return
        ours = [process for process in self.processes() if process.role in ("slurmstepd", "job", "client")]
        processes.send(ours, 0, wait=deadline - time.monotonic())

    # -- hosts

    def kill_host(self, host: str) -> list[Process]:
        """The host dies: SIGKILL to its slurmd, its slurmstepds and all that runs on it. Returns what was killed.

        With a network of its own it answers nobody from then on."""
        self._check_host(host)
        if self.shape.netns and not self.is_cut(host):
            self.cut(host)
        killed = self.processes(host)
        if left := processes.end(lambda: self.processes(host), time.monotonic() + 10):
            raise LaunchError(f"still alive on {host}: {', '.join(map(str, left))}")
        return killed

    def revive_host(self, host: str) -> None:
        """The host boots again; returns when Slurm takes jobs for it."""
        self._check_host(host)
        if any(process.role == "slurmd" for process in self.processes(host)):
            raise UsageError(f"{host} is alive", hint=f"`… kill-host {host}` first")
        if self.is_cut(host):
            self.heal(host)
        deadline = time.monotonic() + self.START_SECONDS
        before = self._slurmd_start(host)
        # Slurm counts starts in whole seconds; a new one must differ from the old one for us to know it.
        self._await(lambda: time.strftime("%Y-%m-%dT%H:%M:%S") != before, deadline, "slurmctld")
        self._spawn_slurmd(host)
        self._await(lambda: self._slurmd_start(host) not in ("", before), deadline, host)
        self._await(lambda: self._usable(host), deadline, host)
        if self.states().get(host) == "completing":
            # Of a job that ended while the host was dead: Slurm would ask about it again after a minute only.
            self._ask("scontrol", "update", f"NodeName={host}", "State=DOWN", "Reason=booted")
            self._ask("scontrol", "update", f"NodeName={host}", "State=RESUME")
            self._await(lambda: self._usable(host), deadline, host)

    # -- the network of a host

    def cut(self, host: str) -> None:
        self._own_network(host).cut(host)

    def heal(self, host: str) -> None:
        had_quota = quota.let_go(self.network.namespace(host))
        if self.shape.netns or not had_quota:
            self._own_network(host).heal(host)

    def slow(self, host: str, delay: str = "", rate: str = "", cpus: float = 0.0) -> None:
        """The host is slow until it is healed: its network, with `delay` for each packet or at `rate` as tc writes
        them; or all that runs there, on so many of the machine's processors."""
        self._check_host(host)
        if cpus:
            quota.hold_back(self.network.namespace(host), cpus, lambda: [item.pid for item in self.processes(host)])
        if delay or rate or not cpus:
            self._own_network(host).slow(host, delay, rate)

    def is_cut(self, host: str) -> bool:
        return self.shape.netns and self.network.is_cut(host)

    def _own_network(self, host: str) -> Network:
        self._check_host(host)
        if not self.shape.netns:
            raise UsageError("the hosts of this devcluster share the machine's network", hint="start it with --netns")
        return self.network

    def stop_slurmctld(self) -> None:
        """Slurm's own controller is taken down in order; jobs and steps go on, and no command is answered.

        Killed, it would forget what it has not saved yet: a job of the last seconds is pending again.
        """
        daemon = [process for process in self.processes() if process.role == "slurmctld"]
        processes.send(daemon, signal.SIGTERM, 10.0)
        if any(process.role == "slurmctld" for process in self.processes()):
            raise LaunchError("slurmctld does not stop", hint=f"see {self.folder / 'log'}")

    def start_slurmctld(self) -> None:
        """It starts again from its saved state; returns when it answers."""
        if any(process.role == "slurmctld" for process in self.processes()):
            raise UsageError("slurmctld is alive", hint="stop it first")
        self._spawn_slurmctld()
        self._await(lambda: bool(self.states()), time.monotonic() + self.START_SECONDS, "slurmctld")

    def states(self) -> dict[str, str]:
        """State of each host as Slurm sees it ("idle", "allocated", "down*", ...); empty when Slurm is silent."""
        answer = self._ask("sinfo", "--noheader", "--Node", "--format=%N %T", "--partition=dev")
        return dict(line.split(maxsplit=1) for line in answer.splitlines())

    def _check_host(self, host: str) -> None:
        if host not in self.hosts:
            raise UsageError(f"no host {host!r} here", hint=f"there are {', '.join(self.hosts)}")

    def _usable(self, host: str) -> bool:
        state = self.states().get(host, "")
        if state.startswith(LOST):
            self._ask("scontrol", "update", f"NodeName={host}", "State=RESUME")
        return state in USABLE

    def _slurmd_start(self, host: str) -> str:
        """When the slurmd that slurmctld knows was started."""
        words = self._ask("scontrol", "--oneliner", "show", "node", host).split()
        return next((word.partition("=")[2] for word in words if word.startswith("SlurmdStartTime=")), "")

    def _ask(self, program: str, *arguments: str) -> str:
        """What a Slurm command answers; empty when it fails or is silent."""
        command = [self._program(program), *arguments]
        try:
            done = subprocess.run(
                command, env=self.environ, capture_output=True, text=True, timeout=ANSWER_SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            return ""
        return done.stdout if done.returncode == 0 else ""
