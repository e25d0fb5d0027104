"""Runs one of the loops in each rank, with its delays and its storage."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import signal
import traceback
from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch.distributed.checkpoint import CheckpointException

from slurm_ft import env
from slurm_ft.controller.detect.quorum_waits import MIN_WAIT
from slurm_ft.core.spec import Lighthouse, Policy, ReplicaSpec, RunSpec
from slurm_ft.train import hooks
from slurm_ft.train.patches import observer
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.recovery.write_progress import watched
from slurm_ft.train.replicas.watching import watch_torchft
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import ending
from tests.simulations.virtual import programs
from tests.simulations.virtual.cluster import simulating
from tests.simulations.virtual.invariants import attempt_of, replica_of
from tests.simulations.virtual.kernel import pause, sleep, this_process
from tests.simulations.virtual.replicas.edges import OWN_ATTRIBUTES, torchft_edges
from tests.simulations.virtual.replicas.jobs import Visit
from tests.simulations.virtual.replicas.judge import Judge
from tests.simulations.virtual.replicas.links import Links, Ranks
from tests.simulations.virtual.replicas.loops import LOOPS
from tests.simulations.virtual.replicas.rollbacks import RollbackJudge
from tests.simulations.virtual.replicas.witness import Reference
from tests.simulations.virtual.sockets import Socket
from tests.simulations.virtual.state_edges import Hardware, state_edges
from tests.simulations.virtual.variables import Variables

FOR_GOOD = 1e6
HANG_AFTER = 25.0
OUTAGE_TIMEOUT = 30.0
CHUNK_SECONDS = 5.0
MODULES = (
    "replicas",
    *(f"recovery.{name}" for name in ("last_save", "pending_checkpoint", "saver")),
    "notices",
    "patches.observer",
    "runtime",
)
"""Those of slurm_ft.train whose global variables these ranks use."""


class Delay(NamedTuple):
    """A replica spends `seconds` after a step, once. With a `phase`, it says so. Its loop may then find that its time
    is up. With `in_passes`, only its last rank does so in the next passes, for which some loops have their quorum.
    If it `recurs`, that holds for all passes until the next commit."""

    replica: int
    step: int
    seconds: float
    phase: str = ""
    ends_loop: bool = False
    in_passes: bool = False
    recurs: bool = False


class Corruption(NamedTuple):
    """The first attempt of a replica adds `offset` to its weights after a step."""

    replica: int
    step: int
    offset: float


@dataclass(frozen=True)
class Script:
    """The program and its options.

    Attributes:
        nodes: The nodes of each replica, with one rank on each.
        vacant: The replicas for which the head's job has no nodes.
        save_every: The steps between checkpoints, or 0 for only those that are requested.
        loop: A key of LOOPS.
        steps: The number of sync steps. With DiLoCo, each has `interval` training steps of `step_seconds`.
        delay: DiLoCo's `fragment_sync_delay`.
        compile_seconds: What the first training step of each process takes in addition.
        restart_seconds: What the imports take in addition, from a replica's second attempt on.
        transfer_latency: The seconds that each message of a heal takes.
        is_gloo: Whether a collective fails when a peer has left it. Otherwise it hangs, as with NCCL.
        heals_over_link: Whether a dead link also breaks state transfers.
        reports_failed_steps: Whether the script calls `report`, and so may save, after a step that has not committed.
        default_timeouts: Whether the run has the product's timeouts, and not the short ones that save real time.
        has_short_join: Whether those include the join timeout. Only the default waits for an evaluation.
        connect_seconds: What the setup of each process group between replicas takes.
        min_wait: The least time for which a quorum waits for a stalled replica.
        counts_updates: Whether the agents learn of DiLoCo's inner steps.
        reports_total: Whether the script says at which step it ends.
        save_within: A fixed time for the checkpoint of a stop, or 0 for the default.
        is_healthy: Whether all delays are announced, or shared by all replicas, so that none of them is a hang.
        peers_write: Whether the other replicas of a script with its own Manager also save their weights at the end.
        export_fails: Whether replica 0 raises an error after its final save.
        own_errors: The attempts, as (replica, attempt), that run out of memory in each sync step from the fourth on.
        min_replica_size: That of a script with its own Manager, or 0 for the run's `min_replicas`.
        broken_mounts: The replicas that can write only the final model.
        compares_weights: Whether the ranks send fingerprints of their weights.
        uses_steps: Whether a ReplicatedOptimizer previews a peer's weights and pauses early, as under `steps()`.
        on_sigterm: How its own handler of SIGTERM ends it after the step: by "exit" with code 0, or by a "break" out
            of `optimizer.steps`.
        visits: The jobs that join the run.
        is_shared: Whether the `visits` are the tasks of a job array, and no job owns the run. All replicas are vacant.
        time_limit: That of those tasks.
        rolls_back: Whether the run may be rolled back. The loop must be "optimizer".
        poisoned: The step whose update makes the loss rise, so that the run rolls back by itself, or 0.
    """

    replicas: int = 3
    nodes: int = 1
    vacant: int = 0
    spares: int = 0
    min_replicas: int = 1
    steps: int = 9
    step_seconds: float = 0.2
    write_seconds: float = 0.5
    save_every: int = 0
    loop: str = "optimizer"
    interval: int = 3
    fragments: int = 1
    delay: int = 0
    compile_seconds: float = 0.0
    restart_seconds: float = 0.0
    transfer_latency: float = 0.0
    is_gloo: bool = True
    heals_over_link: bool = False
    reports_failed_steps: bool = False
    hang_after: float = HANG_AFTER
    default_timeouts: bool = False
    has_short_join: bool = True
    connect_seconds: float = 0.0
    min_wait: float = MIN_WAIT
    counts_updates: bool = False
    reports_total: bool = False
    save_within: float = 0.0
    is_healthy: bool = False
    peers_write: bool = False
    export_fails: bool = False
    own_errors: tuple[tuple[int, int], ...] = ()
    min_replica_size: int = 0
    broken_mounts: tuple[int, ...] = ()
    compares_weights: bool = False
    uses_steps: bool = False
    on_sigterm: str = ""
    corruptions: tuple[Corruption, ...] = ()
    delays: tuple[Delay, ...] = ()
    visits: tuple[Visit, ...] = ()
    is_shared: bool = False
    time_limit: int | None = None
    rolls_back: bool = False
    poisoned: int = 0

    @property
    def has_own_manager(self):
        """Whether the script writes the result itself, and reports nothing of it."""
        return self.loop != "optimizer"

    @property
    def longest_pause(self):
        """The seconds of the longest delay that ends."""
        return max((delay.seconds for delay in self.delays if delay.seconds < FOR_GOOD), default=0.0)

    @property
    def has_own_fault(self):
        return self.export_fails or bool(self.own_errors) or self.min_replica_size > self.replicas

    @property
    def has_intervals(self):
        return "diloco" in self.loop

    def spec(self):
        replica = ReplicaSpec(("rank",), self.nodes, zygote=False, compile_cache=False, pin_files=False)
        policy = Policy(
            min_replicas=self.min_replicas,
            hang_after=self.hang_after,
            outage_timeout=OUTAGE_TIMEOUT,
            reconnect_timeout=20.0,
            launch_timeout=60.0,
            orphan_timeout=200.0,
            lighthouse=Lighthouse(join_timeout_ms=5000) if self.has_short_join else Lighthouse(),
        )
        if self.default_timeouts:
            policy = Policy(min_replicas=self.min_replicas)
        if self.save_within:
            policy = replace(policy, save_within=self.save_within, save_within_given=True)
        if self.is_shared:
            policy = replace(policy, jobs=len(self.visits), varying_batch=True)
        if self.poisoned:
            policy = replace(policy, max_rollbacks=1)
        return RunSpec("story", replica, self.replicas, self.spares, policy=policy)


def with_policy(monkeypatch, **changes):
    spec_of = Script.spec

    def changed_spec(script):
        spec = spec_of(script)
        return replace(spec, policy=replace(spec.policy, **changes))

    monkeypatch.setattr(Script, "spec", changed_spec)


class Training:
    """Runs the ranks of a cluster. `disk` has the state of each complete checkpoint, by its path."""

    def __init__(self, cluster, script):
        self.cluster = cluster
        self.script = script
        self.hardware = Hardware()
        self.links = Links(cluster.network, script.is_gloo)
        self.lighthouses = {}  # by address
        self.servers = {}  # likewise
        self.stores = {}  # the ranks that serve each, by node and port
        self.commits = defaultdict(list)  # the steps on which each process has voted, by PID
        self.disk = {}
        self.shards = {}  # of the same checkpoints
        self.previews = 0  # of a peer's weights
        self.exported = None  # the state of replica 0 after its final save
        self._folder = cluster.paths.root.parent
        self.final_path = str(self._folder / "final")
        self.writes_fail = False
        self.bad_mounts = []  # each as the kind of fault and its node
        self.reference = Reference(script)
        self.judge = Judge(self)
        self.rollbacks = RollbackJudge(self)
        self.delayed = {}  # the ranks that have taken each delay
        self._groups = {}  # by replica and attempt

    @contextlib.contextmanager
    def installed(self):
        self.cluster.training = self
        with state_edges(self.cluster, self.hardware, self._ranks), torchft_edges(self):
            self._variables = Variables(MODULES, OWN_ATTRIBUTES)
            try:
                yield
            finally:
                self._variables.switch_to(None)

    def _ranks(self):
        key = os.environ[env.REPLICA], os.environ[env.ATTEMPT]
        if key not in self._groups:
            self._groups[key] = Ranks(self.cluster.network, self.script.is_gloo)
        return self._groups[key]

    @property
    def model(self):
        """The state of the final model, or None. With an own Manager, any save after the last step may stand in."""
        copies = (state for state in self.disk.values() if state.step == self.script.steps)
        return self.disk.get(self.final_path) or (next(copies, None) if self.script.has_own_manager else None)

    def folder_of(self, step):
        return str(self._folder / f"step-{step}")

    def rank(self, process):
        """Does what train/bootstrap.py does around a script."""
        delay = self.script.restart_seconds if attempt_of(process) > 1 else 0.0
        sleep(process.kernel.rng.uniform(*programs.IMPORT_SECONDS) + delay)
        self._variables.create_for(process)
        process.on_enter = partial(self._variables.switch_to, process)
        agent_socket = "\0" + os.environ[env.SOCKET].removeprefix("@")
        process.agent = self.cluster.sockets.listeners[process.host, agent_socket].process
        process.backends = []
        hooks._announce(progress.channel())
        watch_torchft(progress.channel())
        try:
            self._train(self._ranks())
        except (RuntimeError, OSError, CheckpointException) as error:
            process.write("".join(["Traceback (most recent call last):\n", *traceback.format_exception_only(error)]))
            process.kernel.trace(f"{process} raises {error!r}")
            ending.report_crash(error)
            return 1
        ending.succeeded.emit()
        return 0

    def _train(self, ranks):
        script = self.script
        if ranks.rank() == 0:
            self._serve_store(ranks)
        ranks.join()
        self.delay(0)
        loop = LOOPS[script.loop](self, ranks)
        if last := last_save():
            loop.resume(last.path)
        pause("resumes")
        loop.begin()
        if script.rolls_back and ranks.rank() == 0:
            progress.send("loop", has_left=False)
        signals = []
        if script.on_sigterm:
            signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
        while loop.current_step() < script.steps:
            pause(f"begins step {loop.current_step() + 1}")
            with local_saver().runner.postponing():  # titan reports a step as it heals, but has no `on_save`
                committed = loop.train()
            if committed:
                loop.witness.check_weights(loop.weights())
                loop.corrupt_if_due()
            if committed or script.reports_failed_steps:
                loss = self.rollbacks.loss_of(loop.witness.state) if script.poisoned else None
                progress.report(loop.current_step(), loss, total_steps=script.steps if script.reports_total else None)
            if committed and any(delay.ends_loop for delay in self.delay(loop.current_step())):
                break
            if signals:
                loop.end_by_sigterm()
                return
        pause("has trained")
        loop.finish()

    def _serve_store(self, ranks):
        port = int(os.environ["MASTER_PORT"])
        self.stores[this_process().host, port] = ranks
        Socket(self.cluster.sockets, this_process()).bind(port)

    def delay(self, step, in_passes=False):
        """Returns the delays that this rank has taken."""
        taken = []
        for delay in self.script.delays:
            is_due = (delay.replica, delay.step, delay.in_passes) == (replica_of(this_process()), step, in_passes)
            is_repeated = in_passes and not delay.recurs and delay in self.delayed  # a sync step may have many passes
            if is_due and not is_repeated and self.delayed.setdefault(delay, self._ranks()) is self._ranks():
                self.cluster.kernel.trace(f"{this_process()} begins {delay}")
                if delay.phase:
                    progress.report_phase(delay.phase)
                pause("is delayed")
                sleep(delay.seconds)
                if delay.phase:
                    progress.report_phase("train")
                taken.append(delay)
        return taken

    def write(self, witness, folder, shard):
        """Like torch.distributed.checkpoint, rank 0 completes the checkpoint when all ranks have written.

        Returns False if a peer has taken over. A script with its own Manager uses no draft, and shows no progress.
        """
        what = "the final model" if folder.startswith(self.final_path) else "a checkpoint"
        ranks = witness.ranks
        states, shards = zip(*ranks.gather((witness.state, shard)), strict=True)
        witness.require(len(set(states)) == 1, f"writes {what} of different states: {states}")
        began = self.cluster.kernel.now
        draft = Draft(Path(folder), witness.state.step)
        has_draft = ranks.rank() == 0 and not self.script.has_own_manager
        if has_draft:
            draft.path.mkdir(parents=True)
        if self.script.has_own_manager:
            observer.before_save.emit(folder, None)
        is_broken = self._write_shard(what)
        is_broken |= replica_of(this_process()) in self.script.broken_mounts and folder != self.final_path
        if any(ranks.gather(is_broken)):
            draft.remove()
            self.judge.failed_writes.append(self.judge.attempts[ranks])
            raise CheckpointException("write", {0: (OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), folder), [])})
        is_revoked = has_draft and not draft.path.exists()
        if ranks.rank() == 0 and not is_revoked:
            self.judge.writes(witness, folder, began)
            Path(folder).mkdir(exist_ok=True)
            if self.script.rolls_back:
                Path(folder, ".metadata").touch()
            draft.revoke_earlier()
            self.disk[folder] = witness.state
            self.shards[folder] = shards
        if self.script.has_own_manager:
            observer.after_save.emit(folder, dict(enumerate(torch.tensor(shard[0]).split(1))))
        pause(f"has written {what}")
        return not any(ranks.gather(is_revoked))

    def _write_shard(self, what):
        """Returns whether that has failed."""
        host = this_process().host
        chunks = math.ceil(self.script.write_seconds / CHUNK_SECONDS)
        for chunk in range(chunks):
            with contextlib.nullcontext() if self.script.has_own_manager else watched():
                if chunk == 0:
                    pause(f"writes {what}")
                sleep(self.script.write_seconds / chunks)
                while ("hung-mount", host) in self.bad_mounts:
                    self.judge.hung_writers.add(this_process())
                    sleep(1.0)
                self.judge.hung_writers.discard(this_process())
        return self.writes_fail or ("broken-mount", host) in self.bad_mounts


@contextlib.contextmanager
def replicating(seed, script):
    """Submits the script."""
    with simulating(seed, script.spec(), lambda each: Training(each, script).installed(), script.vacant) as cluster:
        yield cluster.training
