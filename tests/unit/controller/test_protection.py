"""The statement of protection changes only when there is news."""

import itertools
from types import SimpleNamespace
from unittest.mock import Mock

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.protection import ProtectionTracker
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec


def test_restart_does_not_forget_that_the_script_saves_checkpoints():
    spec = RunSpec("a", ReplicaSpec(("x",)))
    events = []
    supervisor = Supervisor(spec.policy, Mock(), events.append, itertools.count(100.0).__next__)
    supervisor.record(Kind.RUN_STARTED, replicas=[["node0"]], spares=[], ranks_per_host=1)
    checkpoints = SimpleNamespace(program_defaults={}, catalog=SimpleNamespace(index=Index()))
    tracker = ProtectionTracker(spec, supervisor, Mock(), checkpoints, copies=1)

    for pattern in ("", "own.pt", "", "own.pt"):  # two attempts, each before and after its first checkpoint
        tracker.on_heartbeat(SimpleNamespace(replica=0, index=0), [{"pattern": pattern}])

    before, after = (event.data["lines"][-1] for event in events if event.kind is Kind.PROTECTION)
    assert "knows of no checkpoints" in before
    assert "--checkpoints own.pt" in after
