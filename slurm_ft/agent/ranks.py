"""The ranks of one host: what they are started with (`Planner`), how they are watched and ended (`Ranks`).

A rank is started as a process of its own, or forked from a zygote (zygote.py) where its command has one. It leads a
process group of its own and dies with its parent (PR_SET_PDEATHSIG), so a killed agent leaves no rank behind. When a
rank has ended, its process group is killed before the leader is reaped: until then no other process can have got its
number, so data-loader workers go and nobody else is hit.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import config, env, lease
from slurm_ft.agent.command import host_has_gpu, modules_for, rank_argv
from slurm_ft.agent.container import Container, container_of, crossing
from slurm_ft.agent.environ import RankPlace, rank_environment
from slurm_ft.agent.forker import Forker, Preload
from slurm_ft.core import timeouts
from slurm_ft.core.spec import RunSpec, parse_cpus
from slurm_ft.gpus import gpu_numbers, rank_cpus, rank_surroundings, step_mask, visibility
from slurm_ft.keeper.address import socket_path
from slurm_ft.paths import RunPaths, write_json
from slurm_ft.processes import die_with_parent, open_log, signal_main_thread, signal_name
from slurm_ft.slurm import job_signals
from slurm_ft.staging import Copy
from slurm_ft.syscalls import ProcessHandle


@dataclass(frozen=True)
class RankPlan:
    rank: int
    local_rank: int
    argv: Sequence[str]
    environment: Mapping[str, str]
    log: Path
    cpus: frozenset[int]


@dataclass(frozen=True)
class Planner:
    """The host with this `index` among the `hosts` of a replica.

    `socket` is where its ranks report, `lighthouse` the address that they are told, `platform` that of its GPUs
    (rocm, cuda, or '' without any), and `gpus` how many were found.
    """

    paths: RunPaths
    spec: RunSpec
    replica: int
    hosts: Sequence[str]
    index: int
    socket: str
    lighthouse: str
    platform: str
    gpus: int

    def preload(self) -> Preload | None:
        """The zygote for this run's command, if it is to have one. In a container all ranks are forked from one."""
        replica = self.spec.replica
        modules = modules_for(replica.command, host_has_gpu()) if replica.zygote else ()
        if not modules and not replica.image:
            return None
        # Whatever asks for a GPU while it is imported must ask in a way that leaves the fork usable.
        environment = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1", **self._environment(0, 0, "", 0)}
        del environment[env.SOCKET]  # the zygote is no rank and has nothing to report
        inside = self._container() if replica.image else None
        return Preload(self._copy.command(replica.command), modules, environment, replica.environment, inside)

    def _container(self) -> Container:
        """Named after the replica, so that an older one goes; an agent that stands by has none yet."""
        host = self.hosts[self.index]
        whose = f"{self.paths.root}#{host}#{self.replica if self.socket else f'standby {os.getpid()}'}"
        name = f"slurm-ft-{hashlib.sha256(whose.encode()).hexdigest()[:12]}"
        return container_of(self.spec, self.paths, host, name, self.platform)

    def plans(
        self, attempt: int, first_host: str, port: int, kept: bool = True, fencing: bool = False
    ) -> list[RankPlan]:
        """One for each rank of this host. The ranks of all hosts meet at `port` of `first_host`. Without `kept` they do
        not go on from what the keeper holds."""
        replica = self.spec.replica
        devices = [visibility(os.environ, local, replica.ranks_per_host, self.platform).device
                   for local in range(replica.ranks_per_host)]  # fmt: skip
        gpu_cpus = parse_cpus(self.spec.host.gpu_cpus)
        numbers = gpu_numbers(step_mask(os.environ, self.platform), self.gpus, len(gpu_cpus))
        cpus = rank_cpus(sorted(os.sched_getaffinity(0)), devices, gpu_cpus, numbers)
        argv = rank_argv(self._copy.command(replica.command), sys.executable)
        plans = []
        for local in range(replica.ranks_per_host):
            rank = self.index * replica.ranks_per_host + local
            log = self.paths.rank_log(self.replica, attempt, rank)
            environment = self._environment(attempt, local, first_host, port)
            if not kept:
                environment |= {env.KEEPER: "", env.KEEPER_MODE: "off"}
            # The user's own Lighthouse may also serve replicas that are not ours.
            if fencing and self.lighthouse and environment.get(env.LIGHTHOUSE) == self.lighthouse:
                environment[env.MAJORITY] = str(self.spec.replicas // 2 + 1)
            plans.append(RankPlan(rank, local, argv, environment, log, cpus[local]))
        return plans

    @functools.cached_property
    def _copy(self) -> Copy:
        """This host's copy of the Python environment."""
        return Copy.found(os.environ) if self.spec.stage else Copy()

    @functools.cached_property
    def _tracked_as(self) -> str:
        """The run folder's name, and when its first head began: another run in a folder of this name is another one for
        experiment trackers too, and a later job of this run is not."""
        began = 0.0
        with contextlib.suppress(OSError):
            began = lease.read(self.paths.lease, 1).at
        name = re.sub(r"[^A-Za-z0-9_.-]", "_", self.paths.root.name)[:40]
        return f"{name}-{hashlib.sha256(repr(began).encode()).hexdigest()[:8]}"

    def _environment(self, attempt: int, local: int, first_host: str, port: int) -> dict[str, str]:
        """The environment of one rank of an attempt; that of attempt 0 is the zygote's."""
        replica = self.spec.replica
        host = self.hosts[self.index]
        rank = self.index * replica.ranks_per_host + local
        place = RankPlace(
            run=str(self.paths.root),
            replica=self.replica,
            replicas=self.spec.replicas,
            min_replicas=self.spec.policy.min_replicas,
            saves=json.dumps({"every": self.spec.policy.save_every, "keep": self.spec.policy.keep_saves}),
            attempt=attempt,
            rank=rank,
            local_rank=local,
            ranks=replica.ranks,
            ranks_per_host=replica.ranks_per_host,
            first_host=first_host,
            port=port,
            socket=self.socket,
            lighthouse=self.lighthouse,
            error_file=str(self.paths.error(self.replica, attempt, rank)),
            host=host,
            timeouts=timeouts.encode(timeouts.torchft_defaults(self.spec.policy)),
            quorum_retries=timeouts.quorum_retries(self.spec.policy),
            scratch=config.expand_path(self.spec.host.scratch, os.environ),
            keeper=str(socket_path(self.paths.root, host)) if replica.keeper != "off" else "",
            keeper_mode=replica.keeper,
            nodes=tuple(self.hosts) if self.spec.cluster == "slurm" else (),
            restarts=self.spec.policy.in_place.restarts + self.spec.policy.step.restarts,
            tracked_as=self._tracked_as,
        )
        seen = visibility(os.environ, local, replica.ranks_per_host, self.platform)
        surroundings, known = rank_surroundings(os.environ, seen), [*self.hosts, first_host]
        environment = self._copy.environment(rank_environment(surroundings, place, replica.environment, known))
        return crossing(environment, replica.environment) if replica.image else environment


@dataclass(frozen=True)
class Exit:
    """How a rank ended: `code` is its exit code, or -n for signal n; `at` is on the monotonic clock."""

    rank: int
    code: int
    at: float

    @property
    def signal_name(self) -> str | None:
        return signal_name(-self.code) if self.code < 0 else None

    @property
    def words(self) -> str:
        name = self.signal_name
        return f"rank {self.rank} was killed by {name}" if name else f"rank {self.rank} exited with code {self.code}"


class _Rank:
    """A rank that was asked for. One that a zygote forks has no number until the zygote tells it."""

    def __init__(self, plan: RankPlan, process: subprocess.Popen[bytes] | None = None) -> None:
        self.plan = plan
        self.process = process
        self.pid = 0
        self.started = time.monotonic()
        self.reported = False
        self.handle: ProcessHandle | None = None
        if process is not None:
            self.born(process.pid)

    def born(self, pid: int) -> None:
        self.pid = pid
        with contextlib.suppress(ProcessLookupError):  # it has ended already; its end is on the way
            self.handle = ProcessHandle(pid) if pid else None

    def signal(self, number: int) -> bool:
        """False when there is no process: it is not forked yet, or it has just ended."""
        return self.handle is not None and self.handle.send_signal(number)

    def fileno(self) -> int:
        """Readable once the process has exited."""
        assert self.handle is not None
        return self.handle.fileno()


NOT_STARTED = 127
"""The exit code of a rank whose program is not there, as a shell gives it."""


def leave_words(plan: RankPlan, words: str) -> None:
    """Say in a rank's place why it has ended."""
    with contextlib.suppress(OSError), open_log(plan.log) as log:
        log.write(f"slurm-ft: {words}\n".encode())
    if place := plan.environment.get(env.ERROR_FILE):
        with contextlib.suppress(OSError):
            write_json(Path(place), {"message": {"message": words, "extraInfo": {}}})


class Ranks:
    """The ranks of this host's current attempt. `on_exit` is told of each end, in the order of ending.

    With `preload` ranks are forked from a zygote, which is started now and again when it has died.
    """

    def __init__(self, on_exit: Callable[[Exit], None], preload: Preload | None = None) -> None:
        self.on_exit = on_exit
        self._ranks: dict[int, _Rank] = {}
        self._empty = asyncio.Event()
        self._empty.set()
        self._clearing = False
        self._preload = preload
        self._forker = self._new_forker()

    def __bool__(self) -> bool:
        return bool(self._ranks)

    @property
    def numbers(self) -> list[int]:
        return sorted(self._ranks)

    @property
    def pids(self) -> dict[int, int]:
        """The process of each rank; of one that is not forked yet there is none."""
        return {number: rank.pid for number, rank in self._ranks.items() if rank.pid}

    def _new_forker(self) -> Forker | None:
        if self._preload is None:
            return None
        try:
            return Forker(self._preload, self._forked, self._fork_ended, self._forker_gone)
        except OSError:
            self._preload = None  # its Python cannot be started: the ranks themselves will say why
            return None

    def start(self, plans: Sequence[RankPlan]) -> None:
        """Start all. A rank whose program cannot be started ends at once with code 127 (or 126)."""
        self._clearing = False
        self._forker = self._forker or self._new_forker()
        for plan in plans:
            try:
                if self._forker is not None:
                    self._add(_Rank(plan))
                    self._forker.fork(plan.rank, plan.environment, str(plan.log), sorted(plan.cpus))
                else:
                    self._spawn(plan)
            except OSError as error:
                self._ranks.pop(plan.rank, None)
                code = NOT_STARTED if isinstance(error, FileNotFoundError) else 126
                leave_words(plan, f"cannot start `{plan.argv[0]}`: {error.strerror}")
                self.on_exit(Exit(plan.rank, code, time.monotonic()))

    def _spawn(self, plan: RankPlan) -> None:
        with open_log(plan.log) as log:
            process = subprocess.Popen(
                plan.argv,
                env=dict(plan.environment),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=0,
                preexec_fn=die_with_parent(
                    os.getpid(), cpus=plan.cpus, unheard=job_signals.step_warning_signal(os.environ)
                ),
            )
        rank = self._add(_Rank(plan, process))
        asyncio.get_running_loop().add_reader(rank, self._ended, rank, process)

    def _add(self, rank: _Rank) -> _Rank:
        self._ranks[rank.plan.rank] = rank
        self._empty.clear()
        return rank

    def _ended(self, rank: _Rank, process: subprocess.Popen[bytes]) -> None:
        at = time.monotonic()
        asyncio.get_running_loop().remove_reader(rank)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        self._remove(rank, process.wait(), at)

    def _remove(self, rank: _Rank, code: int, at: float) -> None:
        if rank.handle is not None:
            rank.handle.close()
        del self._ranks[rank.plan.rank]
        if not self._ranks:
            self._empty.set()
        self._report(rank, code, at)

    def crashed(self, number: int, code: int, at: float) -> None:
        """Report a rank whose main thread failed at time `at` as ended. Its process is cleared with the others."""
        if (rank := self._ranks.get(number)) and rank.started < at:
            self._report(rank, code, at)

    def _report(self, rank: _Rank, code: int, at: float) -> None:
        if not self._clearing and not rank.reported:
            rank.reported = True
            self.on_exit(Exit(rank.plan.rank, code, at))

    def _forked(self, number: int, pid: int) -> None:
        self._ranks[number].born(pid)
        if self._clearing:
            self._ranks[number].signal(signal.SIGTERM)

    def _fork_ended(self, number: int, code: int, at: float) -> None:
        self._remove(self._ranks[number], code, at)

    def _forker_gone(self) -> None:
        """The zygote has died, and its ranks with it, by the signal they get at their parent's death. Nobody
        reaps them for us now: their groups are killed, and each is over when its process is."""
        why = self._forker.why if self._forker is not None else ""
        self._forker = None
        for rank in [rank for rank in self._ranks.values() if rank.process is None]:
            if rank.handle is None:
                if why:
                    leave_words(rank.plan, f"the container has not come up: {why}")
                self._remove(rank, NOT_STARTED if why else -signal.SIGKILL, time.monotonic())
                continue
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
            asyncio.get_running_loop().add_reader(rank, self._orphan_ended, rank)

    def _orphan_ended(self, rank: _Rank) -> None:
        asyncio.get_running_loop().remove_reader(rank)
        self._remove(rank, -signal.SIGKILL, time.monotonic())

    def close(self) -> None:
        if self._forker is not None:
            self._forker.close()
            self._forker = None

    def signal(self, number: int, rank: int | None = None) -> bool:
        """Send a signal to one rank or to all; False when it has reached none."""
        sent = [item.signal(number) for n, item in self._ranks.items() if rank in (None, n)]
        return any(sent)

    def interrupt(self, number: int, rank: int) -> None:
        """Have the main thread of a rank handle a signal, even if the rank is stopped.

        After SIGCONT, whichever thread wakes first takes a signal sent to the process. faulthandler would then read the
        main thread's stack while it changes, and can crash.
        """
        item = self._ranks.get(rank)
        if item is not None and item.signal(0):
            if not signal_main_thread(item.pid, number):
                item.signal(number)
            item.signal(signal.SIGCONT)

    async def clear(self, grace: float) -> None:
        """End all ranks: TERM, up to `grace` seconds, KILL. Returns when they are gone; tells nobody."""
        self._clearing = True
        if not self._ranks:
            return
        self.signal(signal.SIGTERM)
        # A stopped process takes its TERM only when it is let go on.
        self.signal(signal.SIGCONT)
        try:
            await asyncio.wait_for(self._empty.wait(), grace)
        except TimeoutError:
            self.signal(signal.SIGKILL)
            if self._forker is not None and any(rank.handle is None for rank in self._ranks.values()):
                self._forker.kill()  # it is still importing: what it would fork later must not come
            await self._empty.wait()
