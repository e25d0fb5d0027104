"""Adds partitions, correlated failures and outages to the simulation, and checks the restart policy at every event.

1. A step has one result.                      4. A node that returns soon keeps its ranks, unless there is a spare.
2. A node is blamed before the program.        5. The state is saved before the run is given up.
3. Outages are waited out and cost no budget.  6. Budgets are rates.

Votes go through the real FencedClient, and an isolated head asks the real Confirmations. The election is not simulated.
"""

import itertools
import math
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest import mock

from slurm_ft.controller.lighthouse.confirmations import Confirmations
from slurm_ft.controller.lighthouse.held_back import Ruling
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER, State
from slurm_ft.train.replicas import fencing
from tests.simulations.simulation import Simulation

TRANSIENT = ("gpu", "unknown gpu", "rack", "storage", "blip", "switch", "head")
FATAL = ("bug", "endless switch", "endless storage")
ERRORS = {
    "gpu": "RuntimeError: CUDA error: uncorrectable ECC error encountered",
    "unknown gpu": "RuntimeError: CUBLAS_STATUS_EXECUTION_FAILED",
    "storage": "OSError: [Errno 116] Stale file handle",
    "bug": "KeyError: 'labels'",
    "rare": "ValueError: bad sample",
}
FIRST_FAULT = 60.0


class Copy:
    """The training state of one attempt. It is also the client that FencedClient wraps."""

    def __init__(self, replicas, step, result):
        self.step = step
        self.result = result
        self.fence = fencing.FencedClient(self, replicas // 2 + 1, ranks=1)

    def _quorum(self, step, quorum, init_sync):
        return quorum

    def should_commit(self, rank, step, vote, timeout):
        return vote


class OutageSimulation(Simulation):
    """`faults` are injected in sequence. `shape` is (replicas, nodes of each, spares, min_replicas). With the fault
    `rare` the program reports no progress."""

    def __init__(self, seed, faults=(), shape=None, **policy):
        super().__init__(seed, plan=[(FIRST_FAULT, "next", 0)])
        rng = self.rng
        replicas, hosts = rng.choice([(1, 4), (3, 1), (4, 1), (3, 2)])
        shape = shape or (replicas, hosts, rng.randint(0, 2), rng.randint(1, replicas))
        self.replicas, self.hosts, self.spares, minimum = shape
        self.faults = list(faults or [*rng.choices(TRANSIENT, k=2), rng.choice(TRANSIENT + FATAL)])
        self.policy = Policy(min_replicas=minimum, **policy)
        self.collective = self.replicas > 1
        self.silent = "rare" in self.faults
        self.interval = 5.0
        self.last_step = math.inf
        self.flaky = {}
        self.alone = dict.fromkeys(range(self.replicas), 0)
        self.errors = {}  # what ranks raise, by node
        self.copies = {}
        self.results = {0: 0}
        self.quorum_ids = itertools.count(1)
        self.fault = ""
        self.fault_at = 0.0
        self.saved = False
        self.saving = set()

    def _new_controller(self):
        controller = super()._new_controller()
        controller.liveness.prober = SimpleNamespace(
            probe=lambda host: None, is_unreachable=self._unreachable, has_missed_probe=lambda host: False
        )
        return controller

    def _unreachable(self, host):
        return host in self.cut or host in self.dead

    @property
    def state(self):
        return self.controller.supervisor.state

    # --- faults --------------------------------------------------------------------------------------------------

    def _fault(self, kind, replica):
        """Injects the next fault, or lets the training finish."""
        if not self.faults:
            self.last_step = max(self.committed, *self.alone.values()) + 8
            return
        self.fault = self.faults.pop(0)
        self.fault_at = self.now
        self.last_fault = dict.fromkeys(range(self.replicas), self.now)
        self.trace(f"fault: {self.fault}")
        seconds = self._inject(self.fault, [host for r in self.state.replicas for host in r.hosts])
        if self.fault in FATAL:
            self.expected_code = {"bug": 93, "endless switch": 75}.get(self.fault, 1)
        else:
            self.after(seconds, self._end_fault)

    def _inject(self, kind, nodes):
        """Injects a fault and returns its duration in seconds."""
        rng = self.rng
        spares = len(self.state.spares)
        if "gpu" in kind and spares:
            self.errors[rng.choice(nodes)] = kind
        elif kind == "rack":
            self.dead.update(rng.sample(nodes, min(spares, len(nodes) // 2)))
        elif kind == "rare":
            self.after(ASSUME_PROGRESS_AFTER + 10, lambda: self._raise(self.steps[0][-1].agents[0], kind))
            return ASSUME_PROGRESS_AFTER + 20
        elif kind in ("storage", "endless storage", "bug"):
            self.errors |= dict.fromkeys([*nodes, *self.state.spares], kind.removeprefix("endless "))
            return rng.choice([45.0, 200.0])
        elif kind == "endless switch":
            self.cut |= dict.fromkeys([*nodes[(self.policy.min_replicas - 1) * self.hosts :], *self.state.spares], 0)
        elif kind in ("blip", "switch"):
            self.cut |= dict.fromkeys(rng.sample(nodes, rng.randint(1, len(nodes))), self.now)
            return rng.uniform(5.0, 15.0) if kind == "blip" else rng.choice([60.0, 200.0])
        elif kind == "head":
            self._isolate_head()
            return 18.0
        return 30.0

    def _end_fault(self):
        self.cut.clear()
        self.errors = {host: kind for host, kind in self.errors.items() if "gpu" in kind}
        self.after(2.0, self._form_quorum)
        self.after(100.0, self._check_recovery)

    def _isolate_head(self):
        """Replica 0 stays with the old head and its Lighthouse; the others elect a new head."""
        step = self._intact_step(0)
        names = set(self.controller.agents.names)
        self.cut |= dict.fromkeys(self.state.replicas[0].hosts if self.collective else [step.agents[0].host], self.now)
        self._crash()
        if self.collective and self.policy.min_replicas == 1:
            self._vote({0: step}, lambda *_: self._answer(names, [agent.name for agent in step.agents]))

    def _answer(self, names, reachable):
        sent = []
        peers = SimpleNamespace(names=names, send=lambda name, message: sent.append(message["type"]))
        peers.get = lambda name: SimpleNamespace(replica=0)
        no_holders = SimpleNamespace(judge=lambda *_: Ruling(), outsiders=lambda _: [])
        majority = self.replicas * self.hosts // 2 + 1
        head = Confirmations(peers, SimpleNamespace(renewed_at=math.inf), majority, no_holders)
        head.request(reachable[0], {"id": "vote", "received": self.now, "members": [], "is_minority": True}, self.now)
        for name in reachable:
            head.pong(name, {"round": self.now}, self.now)
        return fencing.Confirmed() if "confirmed" in sent else fencing.Refused("not confirmed")

    # --- the training --------------------------------------------------------------------------------------------

    def _raise(self, agent, kind):
        self._fail(agent, ERRORS[kind], code=1, traceback=f'  File "{kind}.py", line 1\n{ERRORS[kind]}')

    def _work(self, step, attempt):
        if failing := [agent for agent in step.agents if agent.host in self.errors]:
            agent = self.rng.choice(failing)
            self._raise(agent, self.errors[agent.host])
        else:
            super()._work(step, attempt)

    def _send_to_controller(self, agent, message):
        if not (self.silent and message["type"] == "progress"):
            super()._send_to_controller(agent, message)

    def _worked(self, step, attempt):
        """Collectives block while a node is unreachable."""
        if self._runs(step, attempt) and any(self._unreachable(agent.host) for agent in step.agents):
            self.after(1.0, partial(self._worked, step, attempt))
        else:
            super()._worked(step, attempt)

    def _form_quorum(self):
        for replica in self.arrived:
            if (step := self._intact_step(replica)) and not self._member(replica):  # it asks again later
                self.after(1.0, partial(self._worked, step, step.agents[0].attempt))
        super()._form_quorum()

    def _leave(self, agent):
        super()._leave(agent)
        if self.controller is not None and self.controller.agents.get(agent.name) is None:
            agent.left = False  # it was dropped during a partition, with the commits that it had not delivered

    def _start_agent(self, agent):
        if agent.host in self.cut:
            self.after(10.0, partial(self._kill, self._step_of(agent)))
        else:
            super()._start_agent(agent)

    def _member(self, replica):
        step = self._intact_step(replica)
        return step if step and not any(agent.host in self.cut for agent in step.agents) else None

    def _vote(self, members, request_confirmation=lambda *_: fencing.Confirmed()):
        """Heals as torchft does, by the highest version, and commits. A restart resumes from the last step."""
        fresh = partial(Copy, self.replicas, self.committed, self.results[self.committed])
        copies = [self.copies.setdefault((r, step.agents[0].attempt), fresh()) for r, step in members.items()]
        versions = [fencing.version(copy.step, copy.fence.lineage) for copy in copies]
        donor = copies[versions.index(max(versions))]
        quorum = SimpleNamespace(max_step=max(versions), quorum_id=next(self.quorum_ids))
        quorum.replica_world_size = len(copies)
        for copy, version in zip(copies, versions, strict=True):
            if version < quorum.max_step:
                copy.step = donor.step
                copy.result = donor.result
        with mock.patch.object(fencing, "request_confirmation", request_confirmation):
            for copy in copies:
                copy.fence._quorum(step=copy.step, quorum=quorum, init_sync=False)
                if copy.fence.should_commit(0, copy.step, True, timedelta(seconds=1)):
                    copy.step = self.committed + 1
                    copy.result = hash((copy.result, quorum.quorum_id))
                    if self.results.setdefault(copy.step, copy.result) != copy.result:
                        self.broken(f"invariant 1: step {copy.step} has two results")

    def _handle_command(self, agent, message):
        if message["type"] != "save" or not agent.alive:
            super()._handle_command(agent, message)
        elif agent.name not in self.saving:
            self.saving.add(agent.name)
            fields = {"id": message["id"], "attempt": agent.attempt}
            agent.outbox.send({"type": "save_asked", **fields, "index": agent.index, "able": [agent.index]})
            self.after(self.policy.save_within + 10, partial(self._save, agent, fields))

    def _save(self, agent, fields):
        """A rank that waits for a quorum cannot save."""
        if agent.rank == "runs" and (agent.replica not in self.arrived or self.arrivals.lowered):
            self.saved = True
            agent.outbox.send({"type": "saved", **fields, "rank": agent.index, "step": self.committed})

    # --- the invariants ------------------------------------------------------------------------------------------

    def _recorded(self, event):
        self._note(event)
        if not self.fault or self.controller is None:
            return
        then = event.data.get("then")
        free = event.data.get("free")
        if event.kind is Kind.STOP_REQUESTED or then == "FAILED" or (then == "STOPPED" and not self.state.first_done):
            self._check_giving_up(event.data["why"])
        if event.kind is Kind.STEP_ENDING and then != "DONE" and not self.state.first_done:
            self._check_ending(event.replica, then)
        if event.kind is Kind.RANKS_STARTED and event.data["rung"] and self.fault == "storage" and not free:
            self.broken("invariant 3: a restart during an outage costs budget")
        if self.fault == "bug" and self.now - self.fault_at > 180:
            self.broken("invariant 2: a bug does not end the run quickly")

    def _check_giving_up(self, why):
        waited = self.now - self.fault_at >= self.policy.outage_timeout - 3
        if self.fault != "bug" and not (self.fault in FATAL and waited):
            invariant = {"gpu": 2, "unknown gpu": 2, "rare": 6}.get(self.fault, 3)
            self.broken(f"invariant {invariant}: given up after `{self.fault}`: {why}")

    def _check_ending(self, replica, then):
        if self.fault == "rare":
            self.broken("invariant 6: rare failures have used up a budget")
        step = self._intact_step(replica)
        if step is None or any(agent.rank != "runs" or agent.host in self.errors for agent in step.agents):
            return
        if then == "STOPPED" and self._member(replica) and not self.saved:
            self.broken(f"invariant 5: replica {replica} is stopped, and nothing is saved")
        if then == "PENDING" and not self.state.spares and self.now - self.fault_at < 100:
            self.broken(f"invariant 4: replica {replica} loses its ranks, and there is no spare")

    def _check_recovery(self):
        if any(r.state is not (State.RUNNING if self.silent else State.TRAINING) for r in self.state.replicas):
            self.broken(f"not recovered from `{self.fault}`: {self.controller.supervisor.reasons}")
        if healthy := self.state.bad_hosts - self.errors.keys():
            self.broken(f"invariant 2: healthy nodes are blamed: {sorted(healthy)}")
        self._fault("next", 0)
