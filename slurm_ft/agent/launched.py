"""Supervises ranks that the user's launcher starts, such as torchrun's.

The launcher's side is train/runtime/launcher.py.

A *task* is a process that the agent has started with the run's command. Normally it is a rank. If it reaches a
launcher, the launcher's processes take its place as ranks. A node's only task may start any number of them. If there
are several tasks, each starts one.

A wrapper's output goes to the log of its node's first rank. If the wrapper redirects the launcher, the ranks' output is
redirected too.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from slurm_ft import env
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.rank_socket import peer_credentials
from slurm_ft.agent.ranks import Ranks, record_start_failure
from slurm_ft.errors import EXIT_USAGE
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.train.runtime.progress import PACKET_BYTES
from slurm_ft.util import lookup, procfs
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.processes import MAX_DESCRIPTORS, find_host_pid, open_log
from slurm_ft.wire.protocol import LaunchedRank, LauncherPacket, LauncherStarted, LaunchReply, LaunchRequest

IDENTITY = (
    "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "NODE_RANK", "ROLE_RANK",
    "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE", env.ERROR_FILE, env.SOCKET,
)  # fmt: skip
"""Variables that override whatever a wrapper script has exported."""
SCAN_INTERVAL = 10.0
SCANS = 60


class LaunchedRanks:
    """Serves the launchers of one attempt on this node.

    Args:
        attempt: The attempt's number.
        index: The node's index in its replica.
        ranks: The node's processes.
        tasks: The plans of the attempt's tasks.
        plan: Returns the plans of this node's ranks, given their number.
        files: The thread that may block on the run folder.
        report: Called before a launcher's ranks start.
    """

    def __init__(
        self,
        attempt: int,
        index: int,
        ranks: Ranks,
        tasks: Sequence[RankPlan],
        plan: Callable[[int], list[RankPlan]],
        files: IOThread,
        report: Callable[[LauncherStarted], None],
    ) -> None:
        self._attempt = attempt
        self._index = index
        self._ranks = ranks
        self._tasks = {task.rank: task for task in tasks}
        self._plan = plan
        self._files = files
        self._report = report
        self._stages: dict[int, int] = {}  # how many launchers each task has run
        self._busy: set[int] = set()  # the tasks whose launcher is running

    async def serve(self, connection: socket.socket, request: LaunchRequest) -> None:
        """Handles one launcher until it disconnects."""
        with connection, contextlib.suppress(OSError):
            task = self._tasks.get(request["task"])
            if task is None or request["attempt"] != self._attempt:
                return
            if problem := self._problem(request):
                await self._files.do(partial(record_start_failure, task, self._ranks.logs.of(task.log), problem))
                self._ranks.fail_task(task, EXIT_USAGE)
                await asyncio.get_running_loop().sock_recv(connection, PACKET_BYTES)
                return
            self._busy.add(task.rank)
            try:
                await self._supervise(connection, request, task)
            except OSError:  # the launcher has died, and its ranks die with it
                self._ranks.kill_launched(task)

    def _problem(self, request: LaunchRequest) -> str | None:
        """Returns why the launcher must not start its processes, or None."""
        name = request["name"]
        processes = request["processes"]
        tasks = len(self._tasks)
        if request["task"] in self._busy:
            return f"the command starts {name} while another launcher is running: give each training its own run"
        if processes < 1:
            return f"{name} would start no process on this node: check its process count and the job's GPUs"
        if tasks > 1 and processes not in (1, tasks):
            return (
                f"{name} starts {processes} processes, but the command runs {tasks} times on each node: "
                "use --ranks-per-node 1 (or srun --ntasks-per-node=1) to let the launcher decide"
            )
        return None

    async def _supervise(self, connection: socket.socket, request: LaunchRequest, task: RankPlan) -> None:
        """Tells a launcher which ranks to start, and follows them. Raises OSError if the launcher dies."""
        is_only_task = len(self._tasks) == 1
        if is_only_task:
            plans = await self._plan_ranks(task, request["processes"])
        else:
            plans = {task.rank: task}
        if not self._ranks.expand(task, list(plans)):
            return
        stage = self._stages.get(task.rank, 0) + 1
        self._stages[task.rank] = stage
        if task.local_rank == 0:
            count = len(plans) if is_only_task else len(self._tasks)
            self._announce(request["name"], stage, count, _warnings(request, task, count))
        reply: LaunchReply = {"ranks": [_describe(task, plan, stage) for plan in plans.values()]}
        logs = [self._ranks.logs.of(plan.log).fileno() for plan in (task, *plans.values())]
        _send_reply(connection, reply, logs)
        await self._follow_ranks(connection, request, task, plans)
        self._busy.discard(task.rank)
        await asyncio.get_running_loop().sock_sendall(connection, b"{}")  # lets the launcher return

    async def _plan_ranks(self, task: RankPlan, count: int) -> dict[int, RankPlan]:
        """Plans the ranks that replace a node's only task, and creates their logs if the disk allows."""
        plans = self._plan(count)
        try:
            return await self._files.do(partial(_create_logs, task, plans))
        except OSError:
            return {plan.rank: plan for plan in plans}

    async def _follow_ranks(
        self, connection: socket.socket, request: LaunchRequest, task: RankPlan, plans: dict[int, RankPlan]
    ) -> None:
        """Passes on the starts and exits that a launcher reports, until all its ranks have succeeded."""
        loop = asyncio.get_running_loop()
        launcher, _ = peer_credentials(connection)
        succeeded = 0
        while succeeded < len(plans) or self._ranks.clearing:
            data = await loop.sock_recv(connection, PACKET_BYTES)
            if not data:
                raise ConnectionResetError
            packet: LauncherPacket = json.loads(data)
            if packet["type"] == "spawned":
                shares_pid_namespace = launcher == request["pid"]
                pid = packet["pid"] if shares_pid_namespace else find_host_pid(launcher, packet["pid"])
                self._ranks.adopt(task, plans[packet["rank"]], pid)
            elif packet["type"] == "exited":
                if packet["code"] == 0:
                    succeeded += 1
                self._ranks.on_launched_exit(plans[packet["rank"]], packet["code"], packet["at"])

    def _announce(self, name: str, stage: int, count: int, warnings: list[str]) -> None:
        self._report(
            {
                "type": "launcher",
                "attempt": self._attempt,
                "index": self._index,
                "name": name,
                "stage": stage,
                "ranks_per_host": count,
                "warnings": warnings,
            }
        )

    async def watch_for_unpatched(self) -> None:
        """Warns if a launcher keeps running processes without having contacted the agent."""
        seen: dict[int, str] = {}
        with contextlib.closing(IOThread("launchers")) as proc:
            for _ in range(SCANS):
                await asyncio.sleep(SCAN_INTERVAL)
                before = seen
                seen = await proc.do(partial(running_launchers, list(self._ranks.command_pids.values())))
                if self._stages or not self._ranks.is_running(next(iter(self._tasks.values()))):
                    return
                for pid in before.keys() & seen.keys():
                    warning = (
                        f"slurm-ft could not attach to {seen[pid]}: its ranks are not observed, and its node count "
                        "and address do not follow the replica "
                        "(see `slurm-ft docs troubleshooting if-slurm-ft-cannot-attach`)"
                    )
                    self._announce(seen[pid], 0, len(self._tasks), [warning])
                    return


def running_launchers(pids: Iterable[int]) -> dict[int, str]:
    """Returns the launchers that have children, among these processes and their descendants."""

    def walk(pid: int) -> Iterator[tuple[int, str]]:
        with contextlib.suppress(OSError):
            if children := procfs.main_thread_children(pid):
                argv = procfs.argv(pid)
                name = detect_launcher(argv) or detect_launcher(argv[1:])
                if name not in ("", "srun"):
                    yield pid, name
            for child in children:
                yield from walk(child)

    return {pid: name for root in pids for pid, name in walk(root)}


def _warnings(request: LaunchRequest, task: RankPlan, count: int) -> list[str]:
    name = request["name"]
    fewest, most = request["nodes"]
    nodes = int(task.environment["GROUP_WORLD_SIZE"])
    warnings = [f"{name}: ignoring {', '.join(request['ignored'])}"] if request["ignored"] else []
    if not fewest <= nodes <= most:
        asked = str(most) if fewest == most else f"{fewest}:{most}"
        warnings.append(f"{name}: using the replica's node count, {nodes}, instead of {asked} (--nodes-per-replica)")
    if count != request["processes"]:
        warnings.append(f"{name}: starting {count} ranks per node instead of {request['processes']} (--ranks-per-node)")
    return warnings


def _send_reply(connection: socket.socket, reply: LaunchReply, logs: Sequence[int]) -> None:
    while len(logs) > MAX_DESCRIPTORS:
        socket.send_fds(connection, [b"{}"], logs[:MAX_DESCRIPTORS])
        logs = logs[MAX_DESCRIPTORS:]
    socket.send_fds(connection, [json.dumps(reply).encode()], logs)


def _describe(task: RankPlan, plan: RankPlan, stage: int) -> LaunchedRank:
    identity = {name: plan.environment[name] for name in IDENTITY}
    # Rank 0 of a script's previous launcher may still be serving its store. Linux gives bind(0) every second port.
    identity["MASTER_PORT"] = str(int(identity["MASTER_PORT"]) + 2 * (stage - 1))
    defaults = {}
    for name, of_task in task.environment.items():
        if name in identity or name.startswith("SLURM_"):  # as under srun, the SLURM_* variables describe the task
            continue
        of_rank = plan.environment.get(name, of_task)
        if of_rank != of_task:
            defaults[name] = (of_task, of_rank)
    cpus = sorted(plan.cpus) if plan.pinned else []
    return {"rank": plan.rank, "cpus": cpus, "identity": identity, "defaults": defaults}


def _create_logs(task: RankPlan, plans: Sequence[RankPlan]) -> dict[int, RankPlan]:
    """Gives the task's log to the node's first rank, and takes the ranks' log names over from other nodes' tasks.

    Returns the plan of each rank. One that shares the task's file also shares its pipe, which keeps the order.
    """
    by_rank = {}
    for plan in plans:
        if lookup.is_symlink(plan.log):
            plan.log.unlink()
        if plan.local_rank == 0 and not lookup.exists(plan.log):
            with contextlib.suppress(OSError):
                plan.log.symlink_to(task.log.name)
        open_log(plan.log).close()
        by_rank[plan.rank] = replace(plan, log=task.log) if lookup.is_symlink(plan.log) else plan
    return by_rank
