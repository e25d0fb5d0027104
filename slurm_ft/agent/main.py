"""The agent's process: `python -m slurm_ft.agent.main --run-dir DIR [--replica N --step N] --hosts LIST`.

One asyncio loop. It dials the controller, says who it is, and does what it is told (`_obey`); it tells of every rank's
end, of progress, and once a second that it lives. Ranks keep running while there is no controller, and the agents see
to it that there is one again (successor.py); after the policy's `orphan_timeout` without one the agent ends its ranks
and leaves, and gives the run up if nobody looks after it. Only the controller of the highest epoch that the agent knows
of is obeyed and counts as heard.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Coroutine
from functools import partial
from typing import Any

from slurm_ft import env, log_level
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.checkpoints import HostWrites
from slurm_ft.agent.failover import HeadFailover
from slurm_ft.agent.leftovers import Cleaner
from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from slurm_ft.agent.network import free_port
from slurm_ft.agent.outbox import Outbox
from slurm_ft.agent.planner import Planner, RankPlan
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.save_requests import SaveRequests
from slurm_ft.agent.stacks import dump_stacks
from slurm_ft.channel import AgentClient
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import until_heartbeat
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.faults.inject import inject
from slurm_ft.files import read_json
from slurm_ft.gpu_visibility import bus_ids
from slurm_ft.gpus import all_gpus
from slurm_ft.io_thread import IOThread
from slurm_ft.launch.health_check import check_argv, check_environment, check_host
from slurm_ft.oom import OomWatch
from slurm_ft.paths import RunPaths
from slurm_ft.peer_stream import address_towards
from slurm_ft.postmortem import read_rank_failure
from slurm_ft.processes import has_signal_handler, open_log
from slurm_ft.protocol import (
    AgentIdentity,
    Cleared,
    Command,
    Confirmed,
    Heartbeat,
    Inject,
    Packet,
    Progress,
    RankDone,
    RankFailed,
    Report,
    Start,
)
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.hostlist import expand
from slurm_ft.stdio import ignore_stdio_errors
from slurm_ft.storage import retry
from slurm_ft.train.progress import STACKS_SIGNAL

PROGRESS_INTERVAL = 0.25
READY_INTERVAL = 1.0
FORK_INTERVAL = 0.05
REDIAL_AFTER = 3.0
LOOK_INTERVAL, FENCE_AFTER, FENCE_WITHIN = 0.25, 1.75, 0.8
"""Seconds between two looks at the silence; after so many it is asked whether this host is cut off, and so long: before
the controller gives it up (controller/agents.py)."""
FILES_WITHIN = 2.0
"""Seconds for reading what a dead rank left in the run folder; its end is told without it then."""
STACKS_WITHIN = 0.5
"""Seconds that a rank has to write its stacks; the handler runs at once, even while the GIL is held."""
FIT_SHARE = 0.5
"""Of the agent_timeout, for a health check: the controller waits no longer than that for our word."""
PATIENCE_SHARE = 0.25
"""Of the launch_timeout, for one before the first ranks of a step: nobody waits for them yet."""


class Agent:
    def __init__(
        self, run_dir: str, replica: int, step: int, hosts: list[str], host: str, ranks: Ranks | None = None
    ) -> None:
        """`ranks` are those of an agent that has stood by, none of which is there yet."""
        self._ready = ranks
        self._paths = RunPaths(run_dir)
        self._spec = RunSpec.from_json(retry(read_json, self._paths.spec))
        self._replica, self._hosts, self._host = replica, hosts, host
        self._index = hosts.index(host)
        self._names: AgentIdentity = {"replica": replica, "step": step, "index": self._index, "host": host}
        self._client = AgentClient(self._paths, f"{replica}.{self._index}.{step}.{os.getpid()}".encode())
        self._socket = RankSocket(self._packet)
        self._forwarder = LighthouseProxy(self._paths.lighthouse)
        self._lighthouse = ""
        self._gpus: list[str] = []  # those that the step sees, by bus id: indexes mean something else on each host
        self._attempt = 0
        self._meet: tuple[str, int] = "", 0  # where the ranks of this attempt meet
        self._cleared = self._to_clear = 0
        self._injected: set[int] = set()  # ranks of this attempt that were hurt on purpose
        self._outbox = Outbox(self._client.send)
        self._aggregator = ReportAggregator(0, self._tell)
        save_signal = self._spec.replica.save_signal
        self._saves = SaveRequests(self._index, save_signal, self._socket.send, self._signal_rank, self._tell)
        self._writes = HostWrites(0, (), (), self._tell)
        self._files = IOThread("files")  # the run folder's file system may be away
        self._housekeeping = Cleaner(
            self._paths.root, host, replica, lambda: list(self._ranks.pids.values()), lambda: bool(self._gpus)
        )
        self._oom = OomWatch()
        self._last_address = ""
        self._heard = time.monotonic()
        self._every = 1.0  # seconds between two signs of life
        self._orphaned = False
        self._warned = False
        self._to_say = asyncio.Event()  # that we live, before it is time
        self._begun = asyncio.Event()  # the ranks of this attempt are started, if they are to be
        self._begun.set()
        self._epoch = 0  # of the newest head that we know of
        self._obeyed = 0  # of the controller that was heard last
        self._place = replica * len(hosts) + self._index
        self._successor = HeadFailover(
            self._paths, self._spec, self._place, host, self._silence, self._address, self._learn_epoch
        )
        self._over: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._work: set[asyncio.Task[None]] = set()

    async def run(self) -> int:
        """Serve until told to leave; gives the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, partial(self._on_signal, number))
        warning = job_signals.step_warning_signal(os.environ)
        for each in {int(signal.SIGUSR1), int(signal.SIGUSR2), warning} - {0}:
            # A job's --signal without `B:` goes to all processes of all steps, and not to the head.
            loop.add_signal_handler(each, self._on_warning if each == warning else lambda: None)
        found = await asyncio.to_thread(all_gpus)
        platform = next((gpu.platform for gpu in found), "")
        self._gpus = bus_ids(os.environ, found, platform)
        self._lighthouse = await self._forwarder.start()
        self._planner = Planner(
            paths=self._paths,
            spec=self._spec,
            replica=self._replica,
            hosts=self._hosts,
            index=self._index,
            socket=self._socket.name,
            lighthouse=self._lighthouse,
            platform=platform,
            gpus=len(found),
        )
        self._ranks = self._ready if self._ready is not None else Ranks(self._exited, self._planner.preload())
        self._ranks.on_exit = self._exited
        if await self._fit():
            self._hello()
            for work in (
                self._receive(), self._live(), self._call_again(), self._flush(), self._housekeeping.watch(),
                self._successor.watch(), *([self._watch_silence()] if self._lighthouse else []),
            ):  # fmt: skip
                self._do(work)
        code = await self._over
        for task in self._work:
            task.cancel()
        await asyncio.gather(*self._work, return_exceptions=True)
        self._ranks.close()
        await self._forwarder.close()
        self._socket.close()
        self._client.send({"type": "leaving", "code": code})
        self._client.close()
        return code

    def _address(self) -> str:
        """Ours, as the controller's way leads. A folder that is away for a moment changes nothing."""
        try:
            self._last_address = address_towards(self._paths.endpoint.read_text())
        except OSError:
            if not self._last_address:
                self._last_address = address_towards(retry(self._paths.endpoint.read_text))
        return self._last_address

    def _silence(self) -> float:
        """Seconds since a controller should have been heard."""
        return max(0.0, time.monotonic() - self._heard - (self._every - 1.0))

    def _learn_epoch(self, epoch: int) -> None:
        """There is a head of this epoch."""
        self._epoch = max(self._epoch, epoch)

    def _on_signal(self, number: int) -> None:
        self._do(self._leave(self._spec.policy.stop_grace, 128 + number))

    def _on_warning(self) -> None:
        self._warned = True
        self._to_say.set()

    def _do(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._work.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._work.discard(task)
        if not task.cancelled() and task.exception() is not None and not self._over.done():
            self._over.set_exception(task.exception() or RuntimeError())

    # --- what we tell ----------------------------------------------------------------------------------

    def _hello(self) -> None:
        self._client.send(
            {
                "type": "hello",
                **self._names,
                "address": self._address(),
                "port": free_port(),
                "step_id": os.environ.get("SLURM_STEP_ID", ""),
                "agent_pid": os.getpid(),
                "attempt": self._attempt,
                "meet": self._meet,
                "gpus": self._gpus,
                "first": self._outbox.first,
                "lost": self._outbox.lost,
            }
        )

    def _tell(self, message: Report | Progress) -> None:
        """Tell news, which no controller may miss. The next sample of progress replaces one that is lost, and follows
        the commits that were made before it."""
        if message["type"] == "progress":
            self._outbox.flush()
            self._client.send(message)
        else:
            self._outbox.send(message)

    def _exited(self, end: Exit) -> None:
        self._socket.drain(end.rank)
        if end.code == 0 and not self._ranks.numbers:
            self._writes.close()
        self._aggregator.flush(last=True)
        self._do(self._tell_end(end, self._attempt))

    async def _tell_end(self, end: Exit, attempt: int) -> None:
        """Tell how a rank has ended, with what it left behind if that can be read in time."""
        left = "", ""
        if end.code:
            with contextlib.suppress(TimeoutError):
                work = self._files.do(partial(read_rank_failure, self._paths, self._replica, attempt, end.rank))
                left = await asyncio.wait_for(work, FILES_WITHIN)
        self._tell(self._end_message(end, attempt, *left))

    def _end_message(self, end: Exit, attempt: int, message: str, traceback: str) -> RankDone | RankFailed:
        if end.code == 0:
            return {"type": "rank_done", "attempt": attempt, "rank": end.rank}
        log = self._paths.rank_log(self._replica, attempt, end.rank)
        local = end.rank - self._index * self._spec.replica.ranks_per_host
        killed = end.code in (-signal.SIGKILL, 128 + signal.SIGKILL) and end.rank not in self._injected
        lack = self._oom.words() if killed else ""
        words = f"rank {end.rank} was killed {lack}" if lack else end.words
        report: RankFailed = {
            "type": "rank_failed",
            "attempt": attempt,
            "rank": end.rank,
            "host": self._host,
            "what": f"{words}: {message}" if message else words,
            "code": end.code,
            "signal": end.signal_name,
            "age": time.monotonic() - end.at,
            "log": str(log),
            "traceback": traceback,
        }
        if self._gpus:
            report["gpu"] = self._gpus[local % len(self._gpus)]
        if lack:
            report["oom"] = True
        if end.rank in self._injected:
            report["injected"] = True
        return report

    def _packet(self, rank: int, packet: Packet) -> None:
        if packet.get("type") == "checkpoint":
            self._writes.handle_packet(rank, packet)
        elif packet.get("type") == "crashed":
            self._ranks.crashed(rank, packet["code"], packet["m"])
        elif packet.get("type") == "confirm":
            self._client.send({"type": "confirm", "id": packet["id"], "received": packet["received"]})
        elif not self._saves.handle_packet(rank, packet, self._attempt):
            self._aggregator.handle_packet(rank, packet)
        if packet.get("type") in ("waits", "can_save"):
            self._to_say.set()

    def _signal_rank(self, number: int, rank: int) -> bool:
        """False for a rank without a handler: it cannot save by that signal, and nobody waits for it."""
        return has_signal_handler(self._ranks.pids.get(rank, 0), number) and self._ranks.signal(number, rank)

    async def _fit(self) -> bool:
        """Is this host fit, by the run's health check? One that is not is reported, and left."""
        policy = self._spec.policy
        hurry = self._attempt > 0 or self._ready is not None  # on a spare, the check was made before it was needed
        seconds, patience = policy.agent_timeout * FIT_SHARE, 0.0 if hurry else policy.launch_timeout * PATIENCE_SHARE
        command = self._spec.host.health_check
        environ = {
            **check_environment(os.environ),
            env.HOST: self._host,
            env.KEEPER_MODE: self._spec.replica.keeper,
            **({env.HURRY: "1"} if hurry else {}),
        }
        what = await check_host(check_argv(command), environ, seconds, True, patience) if command else ""
        if what:
            print(f"slurm-ft agent: {self._host} failed its check: {what}", file=sys.stderr, flush=True)
            self._client.send({"type": "unfit", **self._names, "what": what})
            self._do(self._leave(self._spec.policy.kill_grace, EXIT_LAUNCH))
        return not what

    async def _flush(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL * self._every)
            self._writes.announce()
            if not self._aggregator.settled:
                self._aggregator.flush()

    async def _call_again(self) -> None:
        """A controller that has taken the place of another one hears of us at once."""
        while True:
            await self._client.wait_connected()
            self._to_say.set()

    async def _live(self) -> None:
        while True:
            self._to_say.clear()
            self._aggregator.flush()
            self._outbox.flush()
            ranks = len(self._ranks.numbers) if self._begun.is_set() else None
            heartbeat: Heartbeat = {
                "type": "alive",
                "attempt": self._attempt,
                "told": self._outbox.last,
                "epoch": self._epoch,
                "ranks": ranks,
                "warned": self._warned,
                **self._aggregator.heartbeat_fields(),
            }
            if self._saves.able:
                heartbeat["saver"] = self._saves.able[min(self._saves.able)]
            self._client.send(heartbeat)
            silence = self._silence()
            if silence > REDIAL_AFTER:
                with contextlib.suppress(OSError):  # the folder may be away too
                    self._client.dial()
            if silence > self._spec.policy.orphan_timeout and not self._orphaned:
                self._orphaned = True
                self._do(self._give_up(silence))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._to_say.wait(), until_heartbeat(time.time(), self._every, self._place))

    async def _watch_silence(self) -> None:
        """The controller soon gives a host up that is cut off: its ranks must not come back to the Lighthouse with the
        network. If the controller is away alone, they train on."""
        while True:
            await asyncio.sleep(LOOK_INTERVAL)
            cut_off = self._silence() > FENCE_AFTER and not await self._forwarder.reaches(FENCE_WITHIN)
            if cut_off and not self._forwarder.fenced:
                print("slurm-ft agent: neither controller nor Lighthouse in reach: ranks are fenced", file=sys.stderr)
                self._forwarder.fence()

    # --- what we are told ------------------------------------------------------------------------------

    async def _receive(self) -> None:
        while True:
            message = await self._client.receive()
            if message is None:
                continue
            epoch = int(message.get("epoch", 0))
            if epoch < self._epoch:
                self._client.send({"type": "deposed", "epoch": self._epoch})
                continue
            self._learn_epoch(epoch)
            # A head starts its Lighthouse before its controller. Without torchft there is none.
            if self._lighthouse and epoch > self._obeyed > 0:
                self._do(self._forwarder.follow())
            self._obeyed = epoch
            self._heard = time.monotonic()
            self._obey(message)

    def _obey(self, message: Command) -> None:
        if message["type"] == "alive":
            self._forwarder.fenced = False  # the controller still counts on us
            self._outbox.acknowledge(int(message.get("got", 0)))
        elif message["type"] == "start":
            self._start(message)
        elif message["type"] == "clear":
            self._do(self._clear(message["attempt"], message["grace"], bool(message.get("stacks"))))
        elif message["type"] == "shutdown":
            self._do(self._leave(message["grace"], 0))
        elif message["type"] == "inject":
            self._do(self._inject_when_started(message))
        elif message["type"] == "abort":
            for rank in self._socket.ranks():  # a replica is gone: they leave their collective with it
                self._socket.send(rank, {"type": "abort", "member": message["member"]})
        elif message["type"] == "save":
            if message["attempt"] == self._attempt:
                self._saves.ask(message["id"], self._attempt, self._ranks.numbers)
        elif message["type"] == "periodic_save":
            self._saves.ask_periodic(message["id"], self._ranks.numbers, message["signal"])
        elif message["type"] == "ping":
            self._client.send({"type": "pong", "round": message["round"]})
        elif message["type"] == "confirmed":
            self._do(self._confirm(message))
        elif message["type"] == "who":  # asks a controller that was started again, or has missed something
            self._hello()
            self._outbox.resend()
            self._writes.repeat()

    async def _confirm(self, message: Confirmed) -> None:
        """A controller vouches for its own Lighthouse only, not for a quorum that a deposed head has formed."""
        granted = await self._forwarder.is_current(message["received"])
        self._socket.broadcast({"type": "confirmed", "id": message["id"], "granted": granted})

    def _start(self, message: Start) -> None:
        attempt = message["attempt"]
        if attempt <= self._attempt:  # said twice, by a controller that was started again
            return
        self._attempt = attempt
        self._injected.clear()
        self._saves.begin_attempt()
        # A controller that began under an older installation knows neither longer intervals nor what is joined.
        self._every = float(message.get("every", 1.0))
        self._client.batching = "every" in message
        join = self._outbox.add_commits if "every" in message else None
        self._aggregator = ReportAggregator(
            attempt, self._tell, join, self._every, self._index * self._spec.replica.ranks_per_host
        )
        count = self._spec.replica.ranks_per_host
        ranks = range(self._index * count, (self._index + 1) * count)
        # A controller of an earlier release would never acknowledge these messages.
        send = self._tell if message.get("checkpoints") else lambda message: None
        self._writes = HostWrites(attempt, ranks, self._saves.able, send)
        self._begun.clear()
        self._meet = message["first_host"], message["port"]
        kept, fencing = bool(message.get("kept", True)), bool(message.get("fencing"))
        self._do(self._begin(attempt, self._planner.plans(attempt, *self._meet, kept, fencing)))

    async def _begin(self, attempt: int, plans: list[RankPlan]) -> None:
        """Start the ranks once their logs can be opened, however long that takes: who waits for the file system
        here is not the agent's loop. On a full disk there is no log to wait for."""
        with contextlib.suppress(OSError):
            await self._files.do(lambda: [open_log(plan.log).close() for plan in plans])
        if self._ranks:  # of an attempt that a controller which has died has not told the next one of
            await self._ranks.clear(self._spec.policy.kill_grace)
        words = await self._housekeeping.sweep(attempt) if self._cleared != attempt - 1 else ""
        if words:
            print(f"slurm-ft agent: before attempt {attempt}: {words}", file=sys.stderr)
        self._oom.begin()
        if attempt == self._attempt and self._to_clear < attempt:
            self._ranks.start(plans)
        self._begun.set()

    async def _clear(self, attempt: int, grace: float, stacks: bool) -> None:
        """End what is left of an attempt, and start no more of it. One that comes late, because a restarted
        controller has said it twice, must not end the ranks of the next attempt."""
        self._to_clear = max(self._to_clear, attempt)
        if stacks and attempt == self._attempt:
            await self._write_stacks()
        await self._housekeeping.remember()
        if attempt < self._attempt:
            return
        await self._ranks.clear(grace)
        left = await self._housekeeping.sweep(attempt + 1)
        if not await self._fit():
            return
        self._cleared = attempt
        message: Cleared = {"type": "cleared", "attempt": attempt, "index": self._index, "port": free_port()}
        if left:
            message["leftovers"] = left
        self._tell(message)

    async def _write_stacks(self) -> None:
        """Have the stacks of the ranks' threads written into their logs. Only ranks that we observe get the signal; a
        program without the bootstrap would die of it."""
        logs = {pid: self._paths.rank_log(self._replica, self._attempt, n) for n, pid in self._ranks.pids.items()}
        await dump_stacks(logs)
        for rank in self._socket.ranks():
            self._ranks.interrupt(STACKS_SIGNAL, rank)
        await asyncio.sleep(STACKS_WITHIN)

    async def _give_up(self, silence: float) -> None:
        # It was perhaps we who stood still, with the whole job (scontrol suspend): then we are about to hear something.
        await asyncio.sleep(REDIAL_AFTER)
        self._orphaned = self._silence() > silence
        if not self._orphaned:
            return
        print(f"slurm-ft agent: no controller for {self._silence():.0f} s, leaving", file=sys.stderr)
        await self._ranks.clear(self._spec.policy.kill_grace)
        await self._successor.give_up()
        await self._leave(self._spec.policy.kill_grace, 1)

    async def _leave(self, grace: float, code: int) -> None:
        await self._ranks.clear(grace)
        if not self._over.done():
            self._over.set_result(code)

    async def _inject_when_started(self, message: Inject) -> None:
        await self._begun.wait()
        rank = message["rank"]
        while error := inject(message["kind"], rank, message.get("seconds"), self._ranks.signal, self._socket.send):
            if rank not in self._ranks.numbers or rank in self._ranks.pids:
                break
            await asyncio.sleep(FORK_INTERVAL)  # its zygote still imports
        if not error:
            self._injected.add(rank)
        self._tell(
            {
                "type": "injected",
                "error": error,
                "id": message["id"],
                "rank": rank,
                "kind": message["kind"],
                "seconds": message.get("seconds"),
            }
        )


async def stand_by(run_dir: str, hosts: list[str], host: str, number: str) -> Agent | None:
    """Stand by on a spare: import what the run's program needs, and wait to be told whose agent this is.

    Gives that one, or None where none is wanted.

    A step that is started on a spare when a host has died would import for seconds, on a busy or slow file system for
    much longer, while its peers train on without it.
    """
    loop = asyncio.get_running_loop()
    for warning in (signal.SIGUSR1, signal.SIGUSR2):  # Slurm warns all steps of a time limit
        loop.add_signal_handler(warning, lambda: None)
    paths = RunPaths(run_dir)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    found = await asyncio.to_thread(all_gpus)
    platform = next((gpu.platform for gpu in found), "")
    planner = Planner(paths, spec, 0, [host], 0, socket="", lighthouse="", platform=platform, gpus=len(found))
    ranks = Ranks(lambda end: None, planner.preload())
    client = AgentClient(paths, f"standby.{host}.{os.getpid()}".encode())
    heard, said = time.monotonic(), float("-inf")
    while time.monotonic() - heard < spec.policy.orphan_timeout:
        if time.monotonic() - said >= READY_INTERVAL:
            with contextlib.suppress(OSError):
                client.dial()  # there may be another controller by now
            client.send({"type": "ready", "host": host, "number": number})
            said = time.monotonic()
        try:
            message = await asyncio.wait_for(client.receive(), READY_INTERVAL)
        except TimeoutError:
            continue
        if message is None:
            continue
        heard = time.monotonic()
        if message["type"] == "take":
            client.close()
            hosts = expand(message["hosts"]) if "hosts" in message else hosts
            return Agent(run_dir, message["replica"], message["step"], hosts, host, ranks)
        if message["type"] == "shutdown":
            break
    client.close()
    ranks.close()
    return None


async def _main(arguments: argparse.Namespace) -> int:
    hosts = expand(arguments.hosts)
    host = arguments.host or os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    if host not in hosts:
        print(f"slurm-ft agent: this host is {host}, which is not in {arguments.hosts}", file=sys.stderr)
        return 2
    if arguments.replica is not None:
        return await Agent(arguments.run_dir, arguments.replica, arguments.step, hosts, host).run()
    agent = await stand_by(arguments.run_dir, hosts, host, arguments.standby)
    return await agent.run() if agent else 0


def main() -> None:
    ignore_stdio_errors()
    log_level.configure("agent")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--replica", type=int, help="without it, the agent stands by")
    parser.add_argument("--standby", default="", help="which of those that stand by it is")
    parser.add_argument("--step", type=int, default=0)
    parser.add_argument("--hosts", required=True, help="the replica's hosts, as a hostlist")
    parser.add_argument("--host", help="the name of this host; Slurm's by default")
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited "ignore" would hide how ranks end
    sys.exit(asyncio.run(_main(parser.parse_args())))


if __name__ == "__main__":
    main()
