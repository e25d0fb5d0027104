"""A scripted cluster with the real tracker of just-in-time checkpoints."""

from types import SimpleNamespace

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.checkpoints.jit import JitTracker
from tests.support.world import World


class Training(World):
    """One replica of two armed nodes, at step 7."""

    def __init__(self):
        super().__init__(hosts=2)
        self.join(0)
        self.reach(0, 7)
        self.agents = AgentRegistry(SimpleNamespace(send=lambda *_: None))
        for index in range(2):
            self.agents.add(b"%d" % index, AgentRecord(0, 1, index, f"node{index}", 0.0, "armed"))
        self.tracker = JitTracker(
            self.supervisor, self.agents, SimpleNamespace(sample=lambda *_, last: None), uses_keepers=lambda: False
        )

    def report(self, index, error=None):
        """Reports the start of a write or, with `error`, its end."""
        result = None if error is None else {"step": 7, "bytes": 2_000_000, "seconds": 1.0, "error": error}
        message = {"attempt": self.replica(0).attempt, "round": 0, "stopping": False, "result": result}
        self.tracker.on_report(self.agents.get(b"%d" % index), {**message, "state": "" if result else "writing"})
