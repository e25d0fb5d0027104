"""Tests the nodes of a replica in pairs when core/network_faults.py asks for that.

Only the result is recorded, so a new controller repeats a test that was interrupted.

The test is that of `slurm-ft check --collectives --hosts`, except that slowness does not count. It takes about 100 s if
a link is silent. Without GPUs, it uses the first interface in GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME, or else the
node's name.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from slurm_ft.controller.joined_jobs import allocation_on
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import network_faults
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import step_environment
from slurm_ft.util.aio import Spawn

PAIR_TIMEOUT = 30.0


@dataclass
class NetworkTests:
    spec: RunSpec
    allocation: JobAllocation | None
    supervisor: Supervisor
    spawn: Spawn
    _running: set[int] = field(default_factory=set)  # replicas

    def check(self) -> None:
        for replica in self.supervisor.state.replicas:
            if self.allocation and self._is_due(replica) and replica.id not in self._running:
                self._running.add(replica.id)
                self.spawn(self._run(replica, allocation_on(replica.hosts[0], self.allocation, self.supervisor.state)))

    def _is_due(self, replica: Replica) -> bool:
        return replica.state in network_faults.IDLE and network_faults.needs_test(replica, self.supervisor.state)

    async def _run(self, replica: Replica, allocation: JobAllocation) -> None:
        from slurm_ft.health import isolation, pairs

        # Only a third node can tell two apart. Those of other replicas have no GPU memory to spare.
        spare = self.supervisor.state.with_spares_for(replica).good_spare
        helpers = [spare] if spare and len(replica.hosts) == 2 else []
        environ = step_environment({**os.environ, **self.spec.replica.environment}, "")
        tester = pairs.PairTester(allocation, environ, PAIR_TIMEOUT)
        result = await isolation.find_cut_off(replica.hosts, helpers, tester.measure)
        self._running.remove(replica.id)
        current = self.supervisor.state.replicas[replica.id]
        if self._is_due(current) and current.hosts == replica.hosts:
            self.supervisor.record(Kind.NETWORK_TESTED, replica.id, **result)
