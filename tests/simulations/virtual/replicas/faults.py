"""The faults that only replicas have, besides those of tests/simulations/virtual/faults.py."""

from functools import partial

from tests.simulations.virtual import faults
from tests.simulations.virtual.invariants import replica_of


class Faults(faults.Faults):
    """`kill peers` strikes the ranks of all other replicas, and `kill job` all processes of the node's job.

    The host `head` is the node of the newest head.
    """

    def _inject(self, strike, actor):
        if strike.kind == "rollback":
            self.injected += ["rollback"] * self._loop.rollbacks.request()
            return
        if strike.host == "head":
            strike = strike._replace(host=(self._cluster.heads() or [actor.host])[-1])
        super()._inject(strike, actor)

    def _is_survivable(self, kind, victims):
        """Once all agents have exited, the controller ends its deputy, so nobody could replace a lost head."""
        if self._cluster.spec.policy.is_shared:
            return True
        agents = [agent for agent in self._kernel.living("agent") if agent.job is self._cluster.slurm.job]
        has_only_head = not agents and bool(self._loop.judge.attempts)
        return not (kind == "kill node" and has_only_head) and super()._is_survivable(kind, victims)

    def _victims(self, role, host, actor):
        if role == "peers":
            spared = {replica_of(rank) for rank in self._kernel.living("rank", host=host)}
            return [rank for rank in self._kernel.living("rank") if replica_of(rank) not in spared]
        if role == "job":
            slurm = self._cluster.slurm
            return [process for job in slurm.running if host in job.hosts for process in slurm.processes_of(job)]
        if role == "lighthouse":
            return self._kernel.living(role)
        return super()._victims(role, host, actor)

    def _begin(self, kind, host, victims):
        training = self._loop
        training.judge.struck(kind, host, victims)
        if kind == "kill join" and training.script.is_shared and victims == self._kernel.living("join"):
            training.judge.struck(kind, host, self._kernel.living("rank"))  # Slurm ends them, and no head is left
        if kind in ("link-error", "link-silent", "all-links-error", "all-links-silent"):
            nodes = [each for job in self._cluster.slurm.running for each in job.allocated]
            hosts = nodes if kind.startswith("all") else [host]
            links = [(each, kind.endswith("error")) for each in hosts]
            training.links.dead += links
            return [partial(training.links.dead.remove, link) for link in links]
        if kind in ("hung-mount", "broken-mount"):
            training.bad_mounts.append((kind, host))
            return [partial(training.bad_mounts.remove, (kind, host))]
        if kind == "failed-writes":
            training.writes_fail = True
            return [partial(setattr, training, "writes_fail", False)]
        return super()._begin(kind, host, victims)
