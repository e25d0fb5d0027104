"""A training script for replicas, with `on_save`, `last_save` and the real `save` of ReplicatedOptimizer."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import traceback
from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.train import hooks
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.on_save import on_save
from slurm_ft.train.replicas import lighthouse
from slurm_ft.train.replicas.optimizer.failed_writes import FailedWrites
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
from slurm_ft.train.replicas.optimizer.sync_step import SyncStep
from slurm_ft.train.runtime import ending, progress
from slurm_ft.train.runtime.rank_info import RankInfo
from tests.virtual import programs
from tests.virtual.cluster import simulating
from tests.virtual.edges import nothing
from tests.virtual.invariants import replica_of
from tests.virtual.kernel import pause, sleep, this_process
from tests.virtual.replicas.judge import Judge
from tests.virtual.replicas.lighthouse import Lighthouse
from tests.virtual.replicas.links import Links, Ranks
from tests.virtual.replicas.manager import Manager
from tests.virtual.state_edges import Hardware, _recording, state_edges
from tests.virtual.variables import Variables

HANG_AFTER = 25.0
OUTAGE_TIMEOUT = 30.0
MODULES = (
    *(f"replicas.{name}" for name in ("failed_syncs", "fencing", "final_save", "optimizer.replicated", "survivors")),
    "replicas.optimizer.missed_end",
    *(f"recovery.{name}" for name in ("last_save", "pending_checkpoint", "saver")),
    "notices",
    "patches.observer",
    "runtime",
)
"""Those of slurm_ft.train whose global variables these ranks use."""


class Delay(NamedTuple):
    """A replica spends `seconds` after a step, once. With a `phase`, it says so. Its loop may then find that its time
    is up."""

    replica: int
    step: int
    seconds: float
    phase: str = ""
    ends_loop: bool = False


@dataclass(frozen=True)
class Script:
    """The program and its options.

    Attributes:
        nodes: The nodes of each replica, with one rank on each.
        save_every: The steps between checkpoints, or 0 for only those that are requested.
        has_own_manager: Whether replica 0 writes the result itself, and reports nothing of it.
        is_gloo: Whether a collective fails when a peer has left it. Otherwise it hangs, as with NCCL.
        heals_over_link: Whether a dead link also breaks state transfers.
        reports_failed_steps: Whether the script calls `report`, and so may save, after a step that has not committed.
        save_within: A fixed time for the checkpoint of a stop, or 0 for the default.
        broken_mounts: The replicas that can write only the final model.
    """

    replicas: int = 3
    nodes: int = 1
    spares: int = 0
    min_replicas: int = 1
    steps: int = 9
    step_seconds: float = 0.2
    write_seconds: float = 0.5
    save_every: int = 0
    has_own_manager: bool = False
    is_gloo: bool = True
    heals_over_link: bool = False
    reports_failed_steps: bool = False
    hang_after: float = HANG_AFTER
    save_within: float = 0.0
    broken_mounts: tuple[int, ...] = ()
    delays: tuple[Delay, ...] = ()

    def spec(self):
        replica = ReplicaSpec(("rank",), self.nodes, zygote=False, compile_cache=False, pin_files=False)
        policy = Policy(
            min_replicas=self.min_replicas,
            hang_after=self.hang_after,
            outage_timeout=OUTAGE_TIMEOUT,
            reconnect_timeout=20.0,
            launch_timeout=60.0,
            orphan_timeout=200.0,
        )
        if self.save_within:
            policy = replace(policy, save_within=self.save_within, save_within_given=True)
        return RunSpec("story", replica, self.replicas, self.spares, policy=policy)


class Sync:
    """What `save` uses of a SyncStep."""

    writers_ahead = SyncStep.writers_ahead
    active_preview = nothing
    state = SimpleNamespace(roll_back=nothing)

    def __init__(self, manager, load=nothing):
        self.manager = manager
        self.missed_end = manager.missed_end = MissedEnd(manager, load)
        self.current_step = manager.current_step
        self.failed_writes = manager.failed_writes = FailedWrites()
        self._view = SimpleNamespace(replica_id=manager.name)

    @property
    def _writers(self):
        return self.manager.writers


class Training:
    """Runs the ranks of a cluster. `disk` has the state of each complete checkpoint, by its path."""

    def __init__(self, cluster, script):
        self.cluster = cluster
        self.script = script
        self.hardware = Hardware()
        self.links = Links(cluster.network, script.is_gloo)
        self.lighthouses = {}  # by address
        self.commits = defaultdict(list)  # the steps on which each process has voted, by PID
        self.disk = {}
        self.exported = None  # the state of replica 0 after its final save
        self._folder = cluster.paths.root.parent
        self.final_path = str(self._folder / "final")
        self.writes_fail = False
        self.judge = Judge(self)
        self._delayed = {}  # the ranks that have taken each delay
        self._groups = {}  # by replica and attempt
        self._variables = Variables(MODULES)

    @contextlib.contextmanager
    def installed(self):
        self.cluster.training = self
        real_info = RankInfo.from_environ
        record_proxy = _recording(LighthouseProxy.__init__, lambda proxy: setattr(this_process(), "proxy", proxy))
        with state_edges(self.cluster, self.hardware, self._ranks) as patch:
            patch.setattr(LighthouseProxy, "__init__", record_proxy)
            patch.setattr(RankInfo, "from_environ", lambda environ=None: real_info(environ or os.environ))
            patch.setattr(lighthouse, "fetch_status", lambda url: this_process().manager.server.status())
            patch.setattr(programs, "lighthouse", lambda process: Lighthouse(process).serve(self.lighthouses))
            patch.setattr(sys, "stdout", sys.stderr)
            try:
                yield
            finally:
                self._variables.switch_to(None)

    def _ranks(self):
        key = os.environ[env.REPLICA], os.environ[env.ATTEMPT]
        if key not in self._groups:
            self._groups[key] = Ranks(self.cluster.network, self.script.is_gloo)
        return self._groups[key]

    def has_training_peers(self, is_restart):
        started = (peer for attempt in self.judge.living for peer in attempt.managers if peer.last_quorum)
        return any(is_restart or self.commits[peer.process.pid] for peer in started)

    def rank(self, process):
        """Does what train/bootstrap.py does around a script."""
        sleep(process.kernel.rng.uniform(*programs.IMPORT_SECONDS))
        self._variables.create_for(process)
        process.on_enter = partial(self._variables.switch_to, process)
        hooks._announce(progress.channel())
        try:
            self._train(self._ranks())
        except (RuntimeError, OSError) as error:
            process.write("".join(["Traceback (most recent call last):\n", *traceback.format_exception_only(error)]))
            process.kernel.trace(f"{process} raises {error!r}")
            ending.report_crash(error)
            return 1
        ending.succeeded.emit()
        return 0

    def _train(self, ranks):
        script = self.script
        ranks.join()
        self._delay(0)
        manager = this_process().manager = Manager(self, ranks)
        self.judge.started(manager)
        manager.start()
        optimizer = self._optimizer(manager)
        on_save(lambda step: optimizer.save(self._folder / f"step-{step}"), every=script.save_every or "")
        if last := last_save():
            manager.state = self.disk[last.path]
        pause("resumes")
        while manager.current_step() < script.steps:
            pause(f"begins step {manager.current_step() + 1}")
            sleep(script.step_seconds)
            committed = manager.step()
            if committed or script.reports_failed_steps:
                progress.report(step=manager.current_step())
            if committed and any(delay.ends_loop for delay in self._delay(manager.current_step())):
                break
        pause("has trained")
        if not script.has_own_manager:
            optimizer.save(self.final_path, final=True)
            if replica_of(this_process()) == 0:
                self.exported = manager.state
            return
        manager.shutdown()
        if replica_of(this_process()) == 0:
            self._write(manager, self.final_path)

    def _optimizer(self, manager):
        def write(folder, blocking, written):
            self._write(manager, folder)
            written.set_result(True)

        def load(folder):
            manager.state = self.disk[folder]

        optimizer = object.__new__(ReplicatedOptimizer)  # its constructor needs a model
        optimizer.manager = manager
        optimizer.sync = Sync(manager, load)
        optimizer._checkpoints = SimpleNamespace(write=write)
        if not self.script.has_own_manager:
            manager.announce_handover()
        return optimizer

    def _delay(self, step):
        """Returns the delays that this rank has taken."""
        taken = []
        for delay in self.script.delays:
            is_due = (delay.replica, delay.step) == (replica_of(this_process()), step)
            if is_due and self._delayed.setdefault(delay, self._ranks()) is self._ranks():
                self.cluster.kernel.trace(f"{this_process()} begins {delay}")
                if delay.phase:
                    progress.report_phase(delay.phase)
                pause("is delayed")
                sleep(delay.seconds)
                if delay.phase:
                    progress.report_phase("train")
                taken.append(delay)
        return taken

    def _write(self, manager, folder):
        """Like torch.distributed.checkpoint, rank 0 completes the checkpoint when all ranks have written."""
        what = "the final model" if folder == self.final_path else "a checkpoint"
        manager.ranks.gather()
        pause(f"writes {what}")
        sleep(self.script.write_seconds)
        is_broken = replica_of(this_process()) in self.script.broken_mounts and folder != self.final_path
        if any(manager.ranks.gather(self.writes_fail or is_broken)):
            self.judge.failed_writes.append(manager.state)
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), folder)
        if manager.ranks.rank() == 0:
            self.judge.writes(manager, folder)
            Path(folder).mkdir(exist_ok=True)
            self.disk[folder] = manager.state
        pause(f"has written {what}")
        manager.ranks.gather()


@contextlib.contextmanager
def replicating(seed, script):
    """Submits the script."""
    with simulating(seed, script.spec(), lambda cluster: Training(cluster, script).installed()) as cluster:
        yield cluster.training
