"""A model of one rank's Manager, around the real fence, the real aborts and the real consultation after a failure."""

import contextlib
import os
import threading
from datetime import timedelta
from types import SimpleNamespace

from slurm_ft import env
from slurm_ft.train.replicas import fencing, survivors, watching
from slurm_ft.train.replicas.failed_syncs import FailedSyncs
from slurm_ft.train.replicas.manager import Manager as RealManager
from slurm_ft.train.replicas.watchdog import StallLimit
from slurm_ft.train.runtime import managers, progress, timeouts
from slurm_ft.train.runtime.rank_info import RankInfo
from tests.virtual.distributed import Store
from tests.virtual.kernel import pause, this_process
from tests.virtual.replicas.history import UNTRAINED, State
from tests.virtual.replicas.lighthouse import ManagerServer
from tests.virtual.replicas.links import Collective


class Client:
    """torchft's ManagerClient. Only the server of rank 0 runs."""

    def __init__(self, ranks, server):
        self._ranks = ranks
        self._server = server

    def _quorum(self, step, commit_failures, timeout, init_sync):
        _, version = max(self._ranks.gather((this_process().kernel.now, step)))  # that of the last rank to ask
        own = self._server.quorum(version, commit_failures, timeout) if self._ranks.rank() == 0 else None
        quorum = self._ranks.gather(own)[0]
        newest = max(request.version for request in quorum.requests.values())
        current = [name for name, request in quorum.requests.items() if request.version == newest]
        behind = [name for name in quorum.requests if name not in current]
        return SimpleNamespace(
            source=quorum,
            current=current,
            donors={name: current[(i + self._ranks.rank()) % len(current)] for i, name in enumerate(behind)},
            quorum_id=quorum.id,
            replica_ids=list(quorum.requests),
            replica_world_size=len(quorum.requests),
            max_world_size=len(current),
            max_step=newest,
            heal=self._server.name in behind,
        )

    def should_commit(self, rank, step, vote, timeout):
        return all(self._ranks.gather(vote))


class Consultation(FailedSyncs):
    def __init__(self, links, ranks, name):
        store = SimpleNamespace(host=name, port=1, clone=lambda: Store(ranks))
        view = SimpleNamespace(process_group=None, store=store, rank=ranks.rank(), ranks_per_replica=ranks.size())
        super().__init__(view)
        self._links = links

    def _test(self, name, test):
        pair = Collective(self._links, (test["store"], name, self._ranks.rank), test["index"])
        try:
            pair.all_gather(1, [0, 1], lambda seconds: seconds > test["timeout"])
        except (RuntimeError, TimeoutError) as error:
            pair.abort()
            return progress.describe_error(error)
        return ""


class Manager:
    """Also holds the rank's training `state`. `writers` are the members whose gradients were in its last commit."""

    announce_handover = RealManager.announce_handover
    is_outdated = RealManager.is_outdated
    lineage = RealManager.lineage
    members = RealManager.members
    _check_step = RealManager._check_step
    _committing_for_save = RealManager._committing_for_save
    _consult_controller = RealManager._consult_controller
    _timer = SimpleNamespace(waiting=contextlib.nullcontext)

    def __init__(self, training, ranks):
        info = RankInfo.from_environ()
        cluster = training.cluster
        self.process = this_process()
        self.ranks = ranks
        self.name = f"replica_{info.replica}:{ranks.members[0].host}"
        self.state = UNTRAINED
        self.writers = None
        self.failed_writes = None  # those of its optimizer
        self.missed_end = None
        self._failure_counts = {}
        self.has_left = False
        self.last_quorum = None
        self.catching_up = training.has_training_peers(info.is_restart)
        agent = cluster.sockets.listeners[self.process.host, "\0" + os.environ[env.SOCKET].removeprefix("@")].process
        self.server = ManagerServer(self.name, agent, cluster.network, training.lighthouses)
        self._training = training
        self._timeouts = timeouts.default_timeouts()
        self._view = SimpleNamespace(min_replica_size=info.min_replicas)
        self._logger = SimpleNamespace(_replica_id=self.name)
        self._limit = StallLimit(self._timeouts["process_group"])
        self._watchdog = SimpleNamespace(limit=self._limit)
        self._failed_syncs = Consultation(training.links, ranks, self.name)
        self._collective = None
        self._error = None
        self._commit_failures = 1  # as in the real one, to get a new quorum ID
        self._votes_before_save = 0
        self._watched = survivors._managers[self] = survivors.WatchedManager(SimpleNamespace(abort=self._abort))
        client = survivors._SurvivorClient(Client(ranks, self.server), self._watched)
        self._fence = fencing.FencedClient(client, int(os.environ[env.MAJORITY]), ranks.size())

    def start(self):
        managers.add(self)
        survivors._is_member = True
        progress.COMMANDS["abort"] = watching._on_abort
        threading.Thread(target=survivors._report_changes, args=(progress.send,), daemon=True).start()
        if self.ranks.rank() == 0 and not self.catching_up:
            self.server.start()
        progress.send("member", id=self.name, timeouts={})

    def shutdown(self):
        self.server.is_running = False
        self.has_left = self._watched.is_shut_down = True

    def current_step(self):
        return self.state.step

    def state_dict(self):
        return {"step": self.state.step}

    def load_state_dict(self, state):
        assert state == self.state_dict()

    def errored(self):
        return self._error

    def participating_rank(self):
        current = self.last_quorum.current if self.last_quorum else []
        return current.index(self.name) if self.name in current else None

    def step(self):
        """Runs one sync step, and returns whether it has committed."""
        quorum = self._join()
        is_steady = not self._commit_failures and quorum.quorum_id == self.lineage
        self._try(self._heal)
        self._may_heal = True
        self._check_step()
        if not is_steady:
            self.missed_end.check()
        if self.missed_end.is_known and not self._error:
            self._error = RuntimeError("the other replicas have finished the training")
            self._failed_syncs.on_error(self._error, True)
        result = self._try(self._all_reduce)
        pause(f"votes on step {self.state.step + 1}")
        committed = self._vote(result)
        self.writers = quorum.current if committed else None
        self.link_failed = not committed and self._consult_controller()
        self.missed_end.skip_to_end([])
        return committed

    def _join(self):
        self._error = None
        self._failed_syncs.reset()
        previous = self.last_quorum
        quorum = self.last_quorum = self._fence.request_quorum(
            step=self.state.step,
            commit_failures=self._commit_failures,
            timeout=self._timeouts["quorum_timeout"],
            init_sync=False,
        )
        keeps_group = previous is not None and previous.quorum_id == quorum.quorum_id
        was_aborted = keeps_group and self._collective._is_aborted
        self._collective = Collective(self._training.links, (quorum.source, self.ranks.rank()), self.name)
        self._limit.on_members(quorum.replica_ids)
        if was_aborted:
            self._abort()
        if not keeps_group:
            progress.send("quorum", step=quorum.max_step, quorum_id=quorum.quorum_id)
        return quorum

    def _abort(self):
        if self._collective:
            self._collective.abort()

    def _try(self, communicate):
        try:
            return None if self._error else communicate()
        except (RuntimeError, TimeoutError) as error:
            self._error = error
            self._abort()
            progress.report_vote_error(error)
            self._failed_syncs.on_error(error)
            return None

    def _heal(self):
        quorum = self.last_quorum
        uses_link = self._training.script.heals_over_link
        for name, donor in quorum.donors.items():
            if donor == self.name and self.state.step == quorum.max_step:
                self._collective.send(name, "state", self.state, uses_link)
        if donor := quorum.donors.get(self.name):
            limit = self._timeouts["transfer"]
            self.state = self._collective.receive(donor, "state", lambda seconds: seconds > limit, uses_link)
            self._fence.lineage = quorum.lineage
            self.catching_up = False
            progress.report_phase("healed", source="peer", step=self.state.step, donor=donor)

    def _all_reduce(self):
        def is_overdue(seconds):
            return self._limit.is_exceeded(seconds, self._training.script.step_seconds)

        row = self.name, self.state, self.failed_writes.count()
        rows = self._collective.all_gather(row, self.last_quorum.replica_ids, is_overdue)
        self._failure_counts = {name: count for name, _, count in rows}
        states = [state for _, state, _ in rows]
        assert len(set(states)) == 1, f"a quorum averages the gradients of different states: {states}"
        return State(self.state.step + 1, self.last_quorum.source, self.state)

    def _vote(self, result):
        step = self.state.step
        with self._committing_for_save():
            vote = result is not None and self.last_quorum.max_world_size >= self._view.min_replica_size
            committed = self._fence.should_commit(self.ranks.rank(), step, vote, timedelta(days=1))
        self._commit_failures = 0 if committed else self._commit_failures + 1
        self._limit.on_vote(committed)
        if committed:
            self.state = result
            self.failed_writes.by_member = {name: self._failure_counts[name] for name in self.last_quorum.current}
            self.catching_up = False
            self._training.judge.committed(self)
        self._training.commits[self.process.pid].append(step)
        progress.send("commit", step=step, committed=committed, quorum_id=self.last_quorum.quorum_id)
        return committed
