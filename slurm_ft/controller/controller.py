"""The world around the Supervisor: one asyncio loop that turns what happens into events.

It is the only writer of `events.jsonl`, `state.json` and `saved.json`, and reads and writes the run folder in threads
only, so that a file system that stalls does not stop it. Started again (by the head after a crash, or by the head of a
higher epoch on another host), it folds the log, takes over the steps that run, and the agents tell it what it missed.
One that is deposed (lease.py) leaves its steps alone, writes nothing more and exits with EXIT_DEPOSED.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import time
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from slurm_ft import __version__
from slurm_ft.channel import DISCONNECTED, Message, Server
from slurm_ft.controller import lighthouse, requests
from slurm_ft.controller.agents import (
    GONE,
    SILENT,
    Deliveries,
    HostWatch,
    MissingRanks,
    Peer,
    Peers,
    SaveRequests,
    Verdict,
    gone,
    save_request,
)
from slurm_ft.controller.alerts import Alerts
from slurm_ft.controller.checkpoints import Collector, Schedule
from slurm_ft.controller.confirmations import Confirmations
from slurm_ft.controller.event_writer import NO_ANSWER, SETTLE_WITHIN, EventWriter, Trouble
from slurm_ft.controller.loop import OF_ONE_ALONE, History, Supervisor
from slurm_ft.controller.notify import JobComment, Teller, summary
from slurm_ft.controller.requests import Injector
from slurm_ft.controller.resume import Resume
from slurm_ft.controller.retention import Catalog
from slurm_ft.controller.staging import BUSY, Staging
from slurm_ft.controller.steps import Keepers, Launched, ReturnWatch, SpareWatch, Standbys, Steps
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.commits import Commits, expand_commits
from slurm_ft.core.decide import explain, is_steady
from slurm_ft.core.divergence import DivergenceDetector, resume_source
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.progress import SAMPLE_INTERVAL, RunProgress, record_interval
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, STEP_EXISTS, Replica, RunState, State
from slurm_ft.core.state_json import snapshot
from slurm_ft.core.stragglers import StragglerDetector
from slurm_ft.core.timeouts import heartbeat_interval
from slurm_ft.errors import EXIT_TRY_AGAIN, LaunchError
from slurm_ft.event_log import SNAPSHOT_INTERVAL, Clock, EventLog, Follower, fold_cached, last_timestamp
from slurm_ft.files import write_json
from slurm_ft.io_thread import IOThread
from slurm_ft.launch.base import Ended, Launcher
from slurm_ft.launch.layout import assign
from slurm_ft.lease import LeaseHolder
from slurm_ft.paths import RunPaths
from slurm_ft.storage import retry

TICK = 0.25
LATE = 2.0
"""A tick that comes this many seconds after the last one tells of a pause of this process, not of agents."""
HEARD_WITHIN = 4.0
"""Seconds within which an agent must have been heard to count as heard: four of its signs of life."""
CALLS_WITHIN = 5.0
"""Seconds for an agent on the last head's host to call a new controller: it dials again after 3 s of silence, and
it has had `head_timeout` before."""
STATE_INTERVAL = 1.0
LONGEST_STATE_INTERVAL = 5.0
"""Of a large run in which all goes well. Readers take a state that is twice as old for a sign of trouble."""
LAST_WRITES_WITHIN = 5.0
TOLD_AT_ONCE, TOLD_APART = 50, 0.001
"""Survivors of a loss, and seconds in which others have their turn."""
REQUEST_INTERVAL = 0.5
MANUAL_SAVE_TIMEOUT = 3600.0
"""Seconds that `slurm-ft save` waits: for the next synchronization of DiLoCo, and for a large write."""
EXIT_CRASHED = 70
"""This process failed, not the training (EX_SOFTWARE of sysexits.h): the head starts it again."""
EXIT_DEPOSED = 76
"""Another head looks after the run now."""

SIGNALS = {
    signal.SIGTERM: ("it got SIGTERM", 128 + signal.SIGTERM),
    signal.SIGINT: ("it was interrupted", 128 + signal.SIGINT),
    signal.SIGHUP: ("it lost its terminal (SIGHUP)", 128 + signal.SIGHUP),
    signal.SIGUSR1: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
    signal.SIGUSR2: ("the time limit or a preemption is near", EXIT_TRY_AGAIN),
}
SAME_NAME = (
    Kind.PHASE, Kind.QUORUM, Kind.COMMIT, Kind.COMMITS, Kind.TORCHFT_ERROR, Kind.MEMBER, Kind.WEIGHTS,
    Kind.RANK_FAILED, Kind.RANK_DONE, Kind.INJECTED, Kind.SAVE_ASKED, Kind.SAVED,
)  # fmt: skip
NEWS = {
    "stepped": Kind.SEPARATE,
    "cleared": Kind.AGENT_CLEARED,
    "checkpoint": Kind.CHECKPOINT_ENDED,
    **{str(kind): kind for kind in SAME_NAME},
}
"""The event that each message is which an agent repeats until we have it."""
NOTHING_TO_DO = frozenset({Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.NOTE, Kind.KEEPER, Kind.SURVIVORS_TOLD})
"""After these the next tick is soon enough to look whether there is."""
DIGITS = str.maketrans("", "", "0123456789.")

log = logging.getLogger("slurm_ft.controller")


class Controller:
    """The world around the Supervisor. It is also the Supervisor's Effects."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        launcher: Launcher,
        server: Server,
        session: str,
        holder: LeaseHolder | None = None,
        copy: str = "",
    ) -> None:
        self._lease = holder or LeaseHolder()
        self._host = ""
        self._adopting = False
        self._paths, self._spec, self._server, self._session = paths, spec, server, session
        self._clock = Clock()
        self._log = EventWriter(EventLog(paths.events))
        self._trouble: Trouble | None = None
        self._files = IOThread("files")
        self._training = RunProgress()
        self._deliveries = Deliveries(spec.replica.ranks_per_host)
        self._on_disk: dict[tuple[int, int, int], int] = {}  # how much of each agent's news is
        self._answers: dict[bytes, Message] = {}  # to signs of life
        self._lost: dict[tuple[int, int, int], int] = {}  # news that an agent could not keep
        self._every = heartbeat_interval(spec.replicas * spec.replica.hosts)
        self._peers = Peers(server, self._every)
        self._hosts = HostWatch(lambda work: self._do(work))
        self._save_requests = SaveRequests(self._peers)
        # One machine cannot be partitioned.
        majority = 0 if spec.cluster == "local" else spec.replicas * spec.replica.hosts // 2 + 1
        self._confirmations = Confirmations(self._peers, self._lease, majority)
        self._work: set[asyncio.Task[None]] = set()
        self._standbys = Standbys(paths, spec, launcher, self._peers.send, self._do)
        self._steps = Steps(paths, launcher, self._peers, self._standbys, self._do, self._step_exited)
        self._hangs = HangDetector(spec.policy.hang_after, spec.policy.min_replicas, spec.policy.restarts_unreported)
        self._alerts = Alerts(
            spec.policy.hang_after, lambda *who, **data: self.supervisor.take(Kind.NOTE, *who, **data)
        )
        self._teller = Teller(spec.on_event, paths, spec.name)
        self._comment = JobComment(launcher.allocation)
        self._asks_hosts, launcher.note = launcher.can_probe_hosts, self._note
        self._calm_since = self._recorded_at = self._sampled_at = 0.0
        self._missing = MissingRanks(spec.policy.agent_timeout + self._every - 1.0)
        self._said: dict[int, str] = {}
        self._isolated_at = float("-inf")  # when most agents were last silent
        self._left_out: set[int] = set()  # unreachable replicas whose peers have been told
        self._hurried = False
        self._resume: Resume | None = None
        self._calm = False  # when we acted last; a thousand replicas are not looked at with each tick
        self._facts: dict[str, Any] = {}
        self._changed = asyncio.Event()
        self.supervisor = Supervisor(spec.policy, self, self._record, self._clock)
        self._spares = SpareWatch(spec, launcher, self._state, self.supervisor.take)
        self._keepers = Keepers(paths, spec, launcher, self.supervisor.take)
        self._staging = Staging(paths, spec, copy, launcher.allocation, self._note, self._changed.set)
        self._divergence = DivergenceDetector(paths.rank_log, spec, self._every, self._state, self.supervisor.take)
        self._slow = StragglerDetector(spec.policy.slow_after, self._state, self.supervisor.take)
        self._injector = Injector(paths, spec, self._log, self._peers, self._state, self.supervisor.take)
        self._returns = ReturnWatch(launcher.allocation, self._clock, self._state, self.supervisor.take)
        self._checkpoints = Collector(self._state, self.supervisor.take)
        self._catalog = Catalog(paths, self._state, self._keep_saves, self._note)
        self._schedule = Schedule(spec, self._catalog.index, self._peers.tell, self._note)

    def _keep_saves(self) -> int:
        given = self._spec.policy.keep_saves
        return given if given >= 0 else int(self._checkpoints.defaults.get("keep", 0))

    def _observe_checkpoint(self, event: Event) -> None:
        self._catalog.observe(event)
        self._checkpoints.observe(event)
        self._schedule.observe(event)

    def _state(self) -> RunState:
        return self.supervisor.state

    def _record(self, event: Event) -> None:
        if not self._lease.may_act():
            self._changed.set()
            return
        self._log.append(replace(event, epoch=self._lease.epoch))
        if event.kind in Index.KINDS:
            self._observe_checkpoint(event)
        if event.kind is Kind.RUN_STARTED:
            self._facts = {**event.data, "started": event.t}
        if event.kind is Kind.NOTE:
            self._training.replay(event)
        self._teller.hear(event, self.supervisor.state, str(self._facts.get("job_id", "")))
        if event.kind not in NOTHING_TO_DO:
            self._changed.set()
        if event.kind not in OF_ONE_ALONE | NOTHING_TO_DO | {Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED}:
            self._calm_since = event.t

    # --- the life of a run -----------------------------------------------------------------------------

    async def run(self, hosts: list[str], job_id: str, host: str) -> int:
        """Look after the run until it is over; gives its exit code."""
        self._host = host
        self._do(self._lease.keep(self._able, self._changed.set))
        history, log = await asyncio.to_thread(retry, self._read_log)
        self._clock.not_before(await asyncio.to_thread(retry, last_timestamp, self._paths.events))
        self._open_epoch(history.epoch)
        await asyncio.to_thread(history.catch_up, log)
        adopted = self._recover(history)
        if not adopted:
            self._begin(hosts, job_id, host)
            await self._record_resume(history)
        self.supervisor.take(
            Kind.CONTROLLER_STARTED, pid=os.getpid(), host=host, endpoint=self._server.endpoint, adopted=adopted
        )
        self._keepers.start(hosts)
        if adopted:
            self._adopt()
        loop = asyncio.get_running_loop()
        for number, (why, code) in SIGNALS.items():
            loop.add_signal_handler(number, partial(self._signalled, why, code))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the head starts us with these blocked
        for work in (
            self._listen(), self._tick(), self._read_requests(), self._write_states(),
            self._read_ahead(), self._spares.run(), self._returns.run(), self._standbys.run(self._state, self.hold),
            self._comment.run(self._state, self._summary), self._staging.run(hosts),
            self._catalog.publish(), self._catalog.prune(),
        ):  # fmt: skip
            self._do(work)
        while self.supervisor.state.ended is None:
            if not self._lease.may_act():
                return await self._step_down()
            self.supervisor.act()
            self._tell_survivors()
            self._say_reasons()
            self._calm = is_steady(self.supervisor.state)
            if self.supervisor.state.ended is None:
                self._changed.clear()
                await self._changed.wait()
        return await self._end(self.supervisor.state.ended)

    def _read_log(self) -> tuple[History, Follower]:
        return fold_cached(History(), self._paths.events, self._paths.history)

    async def _read_ahead(self) -> None:
        """Read the log for the controller that follows us: it begins where the last snapshot ends."""
        while True:
            await asyncio.sleep(SNAPSHOT_INTERVAL)
            with contextlib.suppress(OSError):
                await self._files.do(self._read_log)

    def _open_epoch(self, written: int) -> None:
        """Begin our epoch in the log, unless a controller before this one has: `written` is the highest there."""
        if written >= self._lease.epoch:
            return
        claim = self._lease.claim
        about = {"host": claim.host, "pid": claim.pid, "before": claim.before, "silence": claim.silence}
        age, up = max(0.0, time.time() - claim.at), max(0.0, claim.up - claim.at)
        self.supervisor.take(Kind.HEAD_STARTED, **about, age=age, up=up)
        self._log.settle(SETTLE_WITHIN)

    def _able(self) -> bool:
        """Can we do our job? Only as long as we are not cut off from most of our agents."""
        return self._spec.cluster == "local" or self._peers.most_are_heard(time.monotonic(), HEARD_WITHIN, self._host)

    async def _step_down(self) -> int:
        """We are deposed: the steps are another controller's now, and so is all that is written."""
        log.warning("deposed by the head of epoch %d", self._lease.over)
        for task in self._work:
            task.cancel()
        await asyncio.gather(*self._work, return_exceptions=True)
        await self._teller.let_go()
        self._steps.let_go()
        self._standbys.let_go()
        self._keepers.let_go()
        self._staging.let_go()
        self._server.close()
        return EXIT_DEPOSED

    def _recover(self, history: History) -> bool:
        """Is this a session that an earlier controller began? Then take its state from the log."""
        self._before = history.state
        self._started_before = history.started.data if history.started else {}
        ours = history.started is not None and history.started.data.get("session") == self._session
        for event in history.saves:
            if ours and event.t >= history.state.started:
                self._observe_checkpoint(event)  # the previous controller may have died before it wrote saved.json
            else:
                self._catalog.observe(event, publish=False)
        if history.started is None or not ours:
            return False
        self.supervisor.state = history.state
        self._facts = {**history.started.data, "started": history.started.t, "head_host": self._host}
        self._training, self._deliveries = history.training, history.deliveries
        self._keepers.replay(history.keepers)
        self.supervisor.unsure = {r.id for r in history.state.replicas if r.state is State.PENDING}
        if (begun_with := self._facts.get("version", __version__)) != __version__:
            self._note(f"slurm-ft {__version__} looks after this run, which began with {begun_with}")
        return True

    def _begin(self, hosts: list[str], job_id: str, host: str) -> None:
        spec = self._spec
        bad = self._before.bad_hosts
        hosts = sorted(hosts, key=bad.__contains__)  # if Slurm has allocated them again, they are the last spares
        layout = assign(hosts, spec.replicas, spec.replica.hosts, spec.spares, spec.replica.ranks_per_host)
        before = self._before.replicas
        self.supervisor.take(
            Kind.RUN_STARTED,
            session=self._session,
            name=spec.name,
            job_id=job_id,
            cluster=spec.cluster,
            head_host=host,
            replicas=[list(names) for names in layout.replicas],
            spares=list(layout.spares),
            ranks_per_host=spec.replica.ranks_per_host,
            min_replicas=spec.policy.min_replicas,
            restart=int(os.environ.get("SLURM_RESTART_COUNT") or 0),
            version=__version__,
            # Replicas that the last session did not have keep their counters too, so that no log is overwritten.
            attempts=self._started_before.get("attempts", {}) | {str(r.id): r.attempt for r in before},
            steps=self._started_before.get("steps", {}) | {str(r.id): r.step for r in before},
            fencing=True,
            trained=self._before.trained,
            bad_hosts=sorted(bad),
        )
        if words := lighthouse.lack(spec.replica.command, spec.replicas, {**os.environ, **spec.replica.environment}):
            self._note(words)

    async def _record_resume(self, history: History) -> None:
        if history.started is None:
            return
        self._resume = await asyncio.to_thread(Resume, self._paths, self._spec, history)
        for note in self._resume.notes:
            self._note(note, resume=True)
        forget = partial(self._paths.previous_spec.unlink, missing_ok=True)
        self._files.post(forget, lambda error: log.warning("the previous spec was not removed: %s", error))

    def _check_resumed(self, replica: int, step: int | None, loaded: bool | None = None) -> None:
        if self._resume and (warning := self._resume.check_start(replica, step, loaded)):
            self._note(warning, resume=True)

    def _adopt(self) -> None:
        """Take over the steps that an earlier controller of this session has started."""
        for replica in self.supervisor.state.replicas:
            if replica.state not in STEP_EXISTS or replica.pid is None:
                continue
            self._steps.adopt(replica, replica.pid)
            if replica.state is State.TRAINING and self._training.of(replica.id).reports:
                self._hangs.adopted(replica.id, time.monotonic())
            self._peers.expect(replica, self._lost_host(), self._spec.policy.agent_timeout - CALLS_WITHIN)
            if replica.state is State.ENDING:
                self.end_step(replica, self._spec.policy.kill_grace)
            self._staging.busy = False  # a host that had a copy for that step has it still
        self._adopting = True

    def _lost_host(self) -> str:
        """The host of the head that we follow, which is probably dead; '' when we follow none."""
        claim = self._lease.claim
        return claim.before if claim.silence and claim.before != self._host else ""

    def _note_adoption(self) -> None:
        """Tell, once, that all agents that there are have called; the last head's host probably has none."""
        if self._adopting and not self._peers.missing - {self._lost_host()}:
            self._adopting = False
            self.supervisor.take(Kind.ADOPTED, agents=self._peers.called)

    async def _end(self, code: int) -> int:
        await self._standbys.end()
        await self._keepers.end()
        for task in self._work:
            task.cancel()
        await asyncio.gather(*self._work, return_exceptions=True)
        await self._catalog.close()
        await self._staging.end()
        self._files.post(lambda: self._paths.stop.unlink(missing_ok=True))
        self._files.post(partial(write_json, self._paths.state, self._snapshot(), indent=None))
        if not self._log.close() or not self._files.drain(LAST_WRITES_WITHIN):
            log.error("the run folder cannot be written: the last events are lost")
        await asyncio.gather(self._teller.end(), self._comment.end(self._summary()))
        self._server.close()
        return code

    def _do(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._work.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._work.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.critical("a task of the controller failed", exc_info=task.exception())
            os._exit(EXIT_CRASHED)

    def _say_reasons(self) -> None:
        """Log a reason when it changes; what counts up in it is no change."""
        reasons = self.supervisor.reasons
        for replica in self._said.keys() - reasons.keys():
            log.info("replica %d trains", replica)
            del self._said[replica]
        for replica, reason in reasons.items():
            words = reason.translate(DIGITS)
            if self._said.get(replica) != words:
                self._said[replica] = words
                log.info("replica %d %s: %s", replica, self.supervisor.state.replicas[replica].state, reason)

    # --- what comes in ---------------------------------------------------------------------------------

    async def _listen(self) -> None:
        async for name, message in self._server.messages():
            self._hear(name, message)

    def _hear(self, name: bytes, message: Message) -> None:
        self._lease.heard_of(int(message.get("epoch", 0)))
        if not self._lease.may_act():
            self._changed.set()
            return
        kind = message["type"]
        if kind == "hello":
            self._hello(name, message)
            return
        if kind == "unfit":  # of an agent that leaves at once, perhaps without ever having said hello
            names = ("step", "index", "host", "what")
            self.supervisor.take(Kind.HOST_UNFIT, message["replica"], **{key: message[key] for key in names})
            return
        now, peer = time.monotonic(), self._peers.get(name)
        if kind == DISCONNECTED:
            self._peers.cut(name, now)
            self._standbys.lost(name)
            return
        if kind == "ready":
            self._standbys.ready(name, message["host"], message["number"])
            return
        if peer is None:
            if kind != "leaving":
                self._peers.ask_who(name)
            return
        self._peers.hear(peer, now)
        if kind == "alive":
            self._answer(name, peer, message)
        elif kind == "leaving":
            self._peers.drop(name)
            if not self._peers.any_of(peer.replica, peer.step):
                self._steps.left(peer.replica, peer.step)
        elif kind == "progress":
            self._progress(peer, message)
        elif kind == "confirm":
            self._confirmations.request(name, message, now)
        elif kind == "pong":
            self._confirmations.pong(name, message, now)
        elif kind in NEWS:
            verdict = self._deliveries.take(peer.who, message["n"])
            if verdict is Verdict.NEXT:
                self._news(peer, message)
            elif verdict is Verdict.GAP:
                self._peers.ask_who(name)

    def _answer(self, name: bytes, peer: Peer, message: Message) -> None:
        """Answer a sign of life, together with others at the next tick. What is not on disk yet is not acknowledged:
        after a crash it must be told again."""
        if message.get("warned") and not self.supervisor.state.stop:  # Slurm has told the steps, and not the head
            self._stop(*SIGNALS[signal.SIGUSR2])
        self._hangs.waits(peer.replica, peer.index, int(message.get("waits", 0)))
        self._slow.add(peer.replica, peer.index, peer.host, message.get("pace", {}), self._clock())
        self._checkpoints.heartbeat(peer.replica, peer.index, message)
        got = self._deliveries.last(peer.who)
        if not self.supervisor.said and self._log.settle(0.0):
            first = self.supervisor.commits.first_message(peer.replica) if peer.index == 0 else None
            self._on_disk[peer.who] = got if first is None else first - 1
        replica = self.supervisor.state.replicas[peer.replica]
        if message.get("attempt") == replica.attempt and replica.state is State.TRAINING:
            self._hangs.restore_step_time(replica.id, message.get("report_seconds", 0.0))
            if self._training.optimizer_stepped(replica.id, peer.index, message.get("optimizer_steps", 0)):
                self._hangs.optimizer_stepped(replica.id, time.monotonic())
        if _missed(replica, message, got):
            self._peers.ask_who(name)
        else:
            self._missing.says(replica, peer.index, message, time.monotonic())
            self._answers[name] = {"type": "alive", "got": self._on_disk.get(peer.who, 0)}

    def _send_answers(self) -> None:
        answers, self._answers = self._answers, {}
        for name, answer in answers.items():
            self._peers.send(name, answer)

    def _hello(self, name: bytes, message: Message) -> None:
        peer = Peer(message["replica"], message["step"], message["index"], message["host"], time.monotonic())
        replica = self.supervisor.state.replicas[peer.replica]
        self.supervisor.taken[peer.replica] = max(peer.step, self.supervisor.taken.get(peer.replica, 0))
        if peer.step != replica.step or replica.state not in STEP_EXISTS:
            self._peers.send(name, {"type": "shutdown", "grace": self._spec.policy.kill_grace})
            return
        self._peers.add(name, peer)
        self._peers.hear(peer, time.monotonic())
        if (lost := int(message.get("lost", 0))) > self._lost.get(peer.who, 0):
            self._lost[peer.who] = lost
            self._note(f"{lost} news of the agent on {peer.host} are lost: it could not tell them for too long")
        self._hosts.ask(message.get("address", ""))  # whether it answers while all is well
        self._deliveries.begins(peer.who, int(message["first"]))
        self._peers.send(name, {"type": "alive"})
        if replica.state is State.LAUNCHING:
            names = ("step", "index", "host", "address", "port", "step_id", "agent_pid", "gpus")
            self.supervisor.take(Kind.AGENT_JOINED, peer.replica, **{key: message.get(key) for key in names})
        else:
            self._catch_up(peer, replica, message)
        self.supervisor.take_over(peer.replica, int(message["attempt"]), tuple(message.get("meet", ("", 0))))

    def _catch_up(self, peer: Peer, replica: Replica, message: Message) -> None:
        """An agent that we knew calls again, after one of us was away: repeat what may have been lost. It does
        the same (see agent/news.py)."""
        if peer.host in replica.unreachable and replica.state in RANKS_RUN:
            self.supervisor.take(Kind.AGENT_RECONNECTED, replica.id, step=peer.step, host=peer.host)
            self._hangs.reset_timers(time.monotonic())
        if replica.state in RANKS_RUN and message["attempt"] < replica.attempt:
            self.start_ranks(replica)
        elif replica.state is State.CLEARING:
            self.clear_ranks(replica)
        elif replica.state is State.ENDING:
            self._peers.tell(replica, {"type": "shutdown", "grace": self._spec.policy.kill_grace})

    def _progress(self, peer: Peer, message: Message) -> None:
        current = message["attempt"] == self.supervisor.state.replicas[peer.replica].attempt
        if not current or not message.get("step"):  # a phase before the first step is no progress yet
            return
        self._check_resumed(peer.replica, message["step"])
        if message["step"] != self._training.of(peer.replica).step:
            self._hangs.moved(peer.replica, time.monotonic())
        self._training.progress(peer.replica, message, self._clock() - float(message.get("age", 0.0)))
        if not self.supervisor.state.collective:  # there a step counts once it is committed
            self._get_on(peer.replica, message["attempt"])
        self._sample(peer.replica)

    def _news(self, peer: Peer, message: Message) -> None:
        kind = NEWS[message["type"]]
        data = {name: value for name, value in message.items() if name not in ("v", "type", "epoch")}
        replica = self.supervisor.state.replicas[peer.replica]
        current = message.get("attempt") == replica.attempt
        if kind is Kind.CHECKPOINT_ENDED:
            torchft = self._training.of(peer.replica).member is not None
            self._checkpoints.report(peer.replica, peer.index, message, torchft, self._clock())
            return
        if kind is Kind.WEIGHTS:
            if current:
                self._divergence.add(peer.replica, message, time.monotonic())
            return
        if kind is Kind.PHASE and current and replica.state is State.TRAINING and not message.get("source"):
            self.supervisor.say(peer.replica, int(message["rank"]), str(message["phase"]))
            return
        if kind is Kind.COMMITS:
            self._commits(peer.replica, message)
            return
        if kind in (Kind.COMMIT, Kind.MEMBER, Kind.SEPARATE) and message["rank"] != 0:
            return  # every rank of a replica says the same
        if kind is Kind.SEPARATE:
            self._stepped(peer.replica, int(message.get("world") or 1))
            self._check_resumed(peer.replica, None, message.get("loaded"))
            if current and self._training.of(peer.replica).member is None:
                trained = self.supervisor.state.replicas[peer.replica].ever_joined
                self._get_on(peer.replica, message["attempt"], **(resume_source(message) if trained else {}))
            return
        if kind is Kind.COMMIT:
            self._training.commit(peer.replica, message, self._clock() - float(message.get("age", 0.0)))
        if current and kind is Kind.COMMIT:
            self._hangs.moved(peer.replica, time.monotonic())
        elif current and kind is Kind.QUORUM:
            self._training.of(peer.replica).quorum_id = message.get("quorum_id")
        elif current and kind is Kind.MEMBER:
            self._training.joined(peer.replica, message)
        if kind in (Kind.RANK_FAILED, Kind.RANK_DONE):
            self._sample(peer.replica, last=True)
        if current and kind is Kind.RANK_FAILED:
            data["train_step"] = self._training.of(peer.replica).step
        self.supervisor.take(kind, peer.replica, **data)
        if kind is Kind.COMMIT and message.get("committed"):
            self._check_resumed(peer.replica, message.get("train_step") or None)
            self._get_on(peer.replica, message["attempt"])

    def _commits(self, replica: int, message: Message) -> None:
        """Several commits at once. The log may hold some of them: it does not say which news told them, only how many
        votes there were."""
        known, attempt = self._training.of(replica), message["attempt"]
        ended = self._clock() - message["age"]
        told = Commits.of(message, ended - message["seconds"], ended)
        _, new = told.cut(told.last - (message["votes"] - known.votes.get(attempt, 0)))
        if new is None:
            return
        if attempt != known.attempt:  # a controller before this one has died with them
            for event in expand_commits(replica, attempt, new):
                self._training.commit(replica, event.data, event.t)
                self.supervisor.take(Kind.COMMIT, replica, **event.data, age=self._clock() - event.t)
            return
        self.supervisor.commits.add(replica, message["n"], new)
        self._training.commits(replica, new)
        self._hangs.moved(replica, time.monotonic(), len(new), new.step_seconds)

    def _stepped(self, number: int, world: int) -> None:
        """A replica's optimizer steps. Without a Manager, and in a group no larger than the replica, it steps alone."""
        state = self.supervisor.state
        alone = self._training.of(number).member is None and world <= state.replicas[number].ranks
        if alone and len(state.replicas) > 1 and not state.collective and not state.separate:
            hosts = sum(len(replica.hosts) for replica in state.replicas)
            self.supervisor.take(Kind.SEPARATE, replicas=len(state.replicas), hosts=hosts)

    def _tell_survivors(self) -> None:
        """Those who wait for a replica that is gone need not. Its repair, which takes longer, has begun by then."""
        state, members = self.supervisor.state, self._training.members
        for replica in gone(state, members):
            self._training.of(replica).member = None
            self._do(self._tell_of(replica, members[replica], list(state.running)))
        unreachable = {r.id for r in state.replicas if r.unreachable and r.state in RANKS_RUN and r.id in members}
        for replica in unreachable - self._left_out:
            survivors = [number for number in state.running if number not in unreachable]
            self._do(self._tell_of(replica, members[replica], survivors, may_return=True))
        self._left_out = unreachable

    async def _tell_of(self, lost: int, member: str, survivors: list[int], **more: bool) -> None:
        """To tell a thousand takes longer than the next step of the repair, which has its turn between them."""
        order, told = {"type": "abort", "member": member}, list[int]()
        for start in range(0, len(survivors), TOLD_AT_ONCE):
            await asyncio.sleep(TOLD_APART)
            replicas, some = self.supervisor.state.replicas, survivors[start : start + TOLD_AT_ONCE]
            told += [survivor for survivor in some if self._peers.tell(replicas[survivor], order)]
        self.supervisor.take(Kind.SURVIVORS_TOLD, lost, member=member, told=told, **more)

    def _get_on(self, replica: int, attempt: int, **state: Any) -> None:
        """The attempt trains; `state` says where it has its state from, if that is known."""
        if self.supervisor.state.replicas[replica].state is State.RUNNING:
            self.supervisor.take(Kind.PROGRESSED, replica, attempt=attempt, **state)

    def _sample(self, replica: int, last: bool = False) -> None:
        """Record a replica's progress. Where all train one model, one of them speaks for all but for the last word."""
        now, every = self._clock(), 0.0 if last else record_interval(SAMPLE_INTERVAL, self._clock() - self._calm_since)
        if not last and self.supervisor.state.collective and now - self._sampled_at < every:
            return
        if sample := self._training.sample(replica, now, every):
            self._sampled_at = now
            self.supervisor.take(Kind.PROGRESS, replica, **sample)

    def _record_commits(self) -> None:
        now = self._clock()
        if now - self._recorded_at >= record_interval(TICK, now - self._calm_since):
            self._recorded_at = now
            self.supervisor.take_commits()

    async def _tick(self) -> None:
        last = looked = time.monotonic()
        while True:
            await asyncio.sleep(TICK)
            self._tell_trouble()
            self.supervisor.take_said()
            self._send_answers()
            now = time.monotonic()
            if now - last > LATE:
                # We were stopped, or a write of ours hung: that agents were not heard is our own doing.
                self._peers.hear_all(now)
                self._hangs.reset_timers(now)
                self._alerts.excuse(now)
                self._missing.reset_timers()
            last = now
            self._note_adoption()
            self._miss_silent_agents(now)
            self._save_requests.remind(self.supervisor.state, now)
            self._confirmations.advance(now)
            self._record_commits()
            if now - looked >= self._every / 2:
                self._look_around(looked := now)
                self._changed.set()
            elif not self._calm:
                self._changed.set()

    def _look_around(self, now: float) -> None:
        """See who is silent, hangs or is missing, though nobody says so."""
        self._find_hanging(now)
        self._find_missing(now)
        self._divergence.check(now)
        self._slow.check(self._clock())
        self._schedule.tick(self.supervisor.state, self._checkpoints.defaults, self._clock())
        self._alerts.check(self.supervisor.state, self._training, now)

    def _tell_trouble(self) -> None:
        """Say that events wait, and note it among them when they wait no longer."""
        before, self._trouble = self._trouble, self._log.trouble
        if self._trouble is not None and before is None:
            log.error("events wait in memory, the training goes on: %s", self._trouble.what)
        if ended := self._log.ended_trouble():
            waited = time.monotonic() - ended.since
            self._note(f"{ended.what}: for {waited:.1f} s events waited in memory, {ended.waiting} of them at last")

    def _miss_silent_agents(self, now: float) -> None:
        policy = self._spec.policy
        # Cut off from most agents we may be the one that is lost: they have time to choose another head.
        patience = policy.agent_timeout + (0.0 if self._able() else 2 * policy.head_timeout)
        if self._asks_hosts and not self._peers.most_are_heard(now, SILENT, self._host):
            self._isolated_at = now
        # When our own network returns, the agents reconnect one by one.
        isolated = now - self._isolated_at < CALLS_WITHIN
        reconnecting = isolated and self._isolated_at < now
        for name, peer, silence in self._peers.silent(now, SILENT):
            replica = self.supervisor.state.replicas[peer.replica]
            address = replica.addresses.get(peer.index, "")
            away = self._hosts.is_gone(address) or peer.host in replica.unreachable
            if silence > (GONE if away and not isolated else patience) and not reconnecting:
                self._peers.drop(name)
                self._miss_agent(replica, peer, silence, away)
            elif self._asks_hosts:
                self._hosts.ask(address)

    def _miss_agent(self, replica: Replica, peer: Peer, silence: float, unreachable: bool) -> None:
        """Ranks on an unreachable host may be healthy. An agent that is silent on a reachable host is broken."""
        kind = Kind.AGENT_UNREACHABLE if unreachable and replica.state in RANKS_RUN else Kind.AGENT_LOST
        what = f"{peer.host} does not answer since " if unreachable else f"the agent on {peer.host} is silent since "
        agent = {"step": peer.step, "index": peer.index, "host": peer.host}
        self.supervisor.take(kind, peer.replica, **agent, what=f"{what}{silence:.0f} s", age=silence)

    def _find_hanging(self, now: float) -> None:
        for number, seconds, what in self._hangs.find(self.supervisor.state, self._training, now, self._clock()):
            replica, step = self.supervisor.state.replicas[number], self._training.of(number).step
            if replica.unreachable:
                continue
            path = str(self._paths.rank_log(number, replica.attempt, 0))
            known = {} if step is None else {"train_step": step}
            self._fail(replica, 0, what, hung=True, age=seconds, log=path, **known)

    def _find_missing(self, now: float) -> None:
        for replica, rank in self._missing.find(self.supervisor.state.replicas, self._peers.spots, now):
            host = replica.hosts[rank // replica.ranks_per_host]
            self._fail(replica, rank, f"rank {rank} has no process on {host}, and nobody has said how it ended")

    def _fail(self, replica: Replica, rank: int, what: str, **more: Any) -> None:
        """A replica has failed like one whose rank has died, though no agent says so."""
        self._sample(replica.id, last=True)
        about = {"attempt": replica.attempt, "rank": rank, "host": replica.hosts[rank // replica.ranks_per_host]}
        self.supervisor.take(Kind.RANK_FAILED, replica.id, **about, what=what, **more)

    def _save(self, why: str, within: float) -> None:
        """Ask the ranks to save, unless they have been asked already."""
        state = self.supervisor.state
        if state.save is None and state.ended is None:
            request = save_request(state, why, within)
            self.supervisor.take(Kind.SAVE_REQUESTED, **request)
            self._save_requests.remind(self.supervisor.state, time.monotonic())

    def _stop(self, why: str, code: int, reason: Reason = Reason.OTHER) -> None:
        if not self.supervisor.state.stop:
            self._save(why, self._spec.policy.save_within)
        self.supervisor.take(
            Kind.STOP_REQUESTED, why=why, reason_code=reason, code=code, within=self._spec.policy.save_within
        )

    def _signalled(self, why: str, code: int) -> None:
        """A signal while the run stops because somebody asked for that is a cancellation: Slurm kills us soon, and what
        is not over by then has no end on record."""
        cancelled = code != EXIT_TRY_AGAIN and self.supervisor.state.stop_reason is Reason.USER_STOP
        if cancelled and not self._hurried:
            self._hurried = True
            self._note(f"{why} while it was stopping: what is left is ended now")
            if save := self.supervisor.state.save:
                self.supervisor.take(Kind.SAVE_ENDED, id=save.id, complete=False, why="the run was cancelled")
            for replica in self.supervisor.state.replicas:
                if replica.state is State.ENDING:
                    self.end_step(replica, self._spec.policy.kill_grace)
        self._stop(why, code)

    def _step_exited(self, replica: int, step: int, ended: Ended) -> None:
        self._peers.drop_step(replica, step)
        self._sample(replica, last=True)
        away = {"unanswered": True} if ended.unanswered else {}
        self.supervisor.take(Kind.STEP_EXITED, replica, step=step, code=ended.code, what=ended.what, **away)

    async def _read_requests(self) -> None:
        while True:
            await asyncio.sleep(REQUEST_INTERVAL)
            if await self._files.do(partial(requests.asked_for, self._paths.stop)):
                self._stop("the user requested a stop", 128 + signal.SIGTERM, Reason.USER_STOP)
            if await self._files.do(partial(requests.asked_for, self._paths.save)):
                self._save("a save was asked for", max(MANUAL_SAVE_TIMEOUT, self._spec.policy.save_within))
            if not self._peers.missing:  # who has not called cannot be told
                complaints: list[str] = []
                found = await self._files.do(lambda: list(requests.taken(self._paths, complaints.append)))  # noqa: B023
                for text in complaints:
                    self._note(text)
                for request in found:
                    self._injector.inject(request)

    def _note(self, text: str, **more: Any) -> None:
        self.supervisor.take(Kind.NOTE, text=text, **more)

    # --- Effects: what the supervisor asks for ---------------------------------------------------------

    def hold(self) -> str:
        if self._staging.busy:
            return BUSY
        if self._log.settle(SETTLE_WITHIN):
            return ""
        trouble = self._log.trouble  # none yet, when a write has only just begun to hang
        full = trouble is not None and trouble.what != NO_ANSWER  # a launch needs no room
        return "" if full and not self._log.stalled else NO_ANSWER

    def launch(self, replica: Replica, step: int) -> Launched:
        if not self._lease.may_act():
            raise LaunchError("another head looks after the run")
        self._log.settle(SETTLE_WITHIN)
        return self._steps.launch(replica, step)

    def start_ranks(self, replica: Replica) -> None:
        self._training.started(replica.id, replica.attempt)
        self._hangs.started(replica.id)
        self._slow.started(replica)
        order = {"type": "start", "attempt": replica.attempt, "every": self._every, "checkpoints": True}
        order["fencing"] = self._facts.get("fencing", False)  # not in a job begun by an older release
        meet = {"first_host": replica.addresses[0], "port": replica.agents[0]}
        kept = replica.failure is None or not replica.failure.diverged
        self._peers.tell(replica, {**order, **meet, "kept": kept})

    def clear_ranks(self, replica: Replica) -> None:
        hung = replica.failure is not None and replica.failure.hung
        grace = self._spec.policy.kill_grace
        self._peers.tell(replica, {"type": "clear", "attempt": replica.attempt, "grace": grace, "stacks": hung})

    def end_step(self, replica: Replica, grace: float) -> None:
        if self._lease.may_act():
            grace = min(grace, self._spec.policy.kill_grace) if self._hurried else grace
            self._steps.end(replica, grace, partial(self._lost_agents, replica.id))

    def _lost_agents(self, number: int) -> list[bool]:
        """Returns for each lost agent of the replica whether its host is unreachable."""
        replica = self.supervisor.state.replicas[number]
        hosts = ((replica.hosts[index], self._hosts.is_gone(address)) for index, address in replica.addresses.items())
        return [gone for host, gone in hosts if gone or host in replica.suspects]

    # --- what we show ----------------------------------------------------------------------------------

    async def _write_states(self) -> None:
        written, rarely = float("-inf"), min(self._every, LONGEST_STATE_INTERVAL) - STATE_INTERVAL / 2
        while self._lease.may_act():
            if time.monotonic() - written >= rarely or not self._calm:
                written = time.monotonic()
                try:
                    await self._files.do(partial(write_json, self._paths.state, self._snapshot(), indent=None))
                except OSError as error:
                    log.warning("state.json waits: %s", error)
            await asyncio.sleep(STATE_INTERVAL)

    def _snapshot(self) -> dict[str, Any]:
        now, state = self._clock(), self.supervisor.state
        shown = snapshot(now, state, self._facts, self._training, explain(now, state, self.supervisor.reasons))
        return {**shown, "weights_equal_at": self._divergence.equal_at, "ends": self._comment.ends}

    def _summary(self) -> str:
        return summary(self.supervisor.state, self._training)


def _missed(replica: Replica, message: Message, got: int) -> bool:
    """Did a message to or from this agent get lost with a connection, by what its sign of life says? Then it is
    asked to say who it is, and all is said again."""
    lost = int(message.get("told", 0)) > got
    ahead = message.get("attempt", replica.attempt) - replica.attempt
    return lost or ahead > 0 or (replica.state in RANKS_RUN and ahead < 0)
