"""Confirms a guessed layout from what the ranks do, or has the run relaunched with the right one (core/relaunch.py).

A relaunch kills the ranks and ends all job steps. The controller then writes the new layout to `run.json` and exits,
and its successor starts a new session on the same nodes. Whichever controller reads the event log continues from there.

A node that dies during a relaunch can end the run with exit code 97 before it has trained, even with a spare.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.events import Kind
from slurm_ft.core.relaunch import CHECKED, Origin, Use, describe, needed_replicas
from slurm_ft.core.spec import RunSpec
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json

FINDINGS: dict[str, str] = {
    Use.UNAWARE: "the program neither uses torchft nor reads the replica variables, so each node would train a copy",
    Use.TORCHFT: "the program uses torchft",
}
READS_VARIABLES = (
    "the program reads a replica variable, but has not used torchft: it trains as one replica. For one replica per "
    "node, use --nodes-per-replica 1"
)

UNVERIFIED = (
    "slurm-ft saw no optimizer step, so it could not check that the replicas train one model. Without torchft, each "
    "has trained its own. For one model on all nodes, use --replicas 1 with --nodes-per-replica"
)


@dataclass
class LayoutCheck:
    """Records whether the layout suits the program, once a rank has reported how that uses replicas."""

    spec: RunSpec
    supervisor: Supervisor
    _has_noted: bool = False

    @property
    def settled(self) -> bool:
        """Whether the layout stays as it is, so that ranks need not wait."""
        state = self.supervisor.state
        if state.relaunch is not None:
            return False
        return state.layout_confirmed or self.spec.layout not in CHECKED

    @property
    def _is_undecided(self) -> bool:
        """Whether the layout is still a guess, and the run goes on."""
        state = self.supervisor.state
        return not self.settled and state.relaunch is None and not state.stop

    def on_use(self, use: str) -> None:
        """Confirms the layout or orders a relaunch. The first report of any rank decides."""
        if not self._is_undecided:
            return
        state = self.supervisor.state
        nodes = self.spec.replicas * self.spec.replica.hosts
        has_results = state.uses_torchft or state.first_done is not None  # which a relaunch would throw away
        replicas = self.spec.replicas if has_results else needed_replicas(self.spec.replicas, nodes, use)
        relaunch = replicas != self.spec.replicas
        what = ""
        if relaunch:
            what = f"{FINDINGS[use]}: relaunching as {describe(replicas, nodes)}"
            if self.spec.policy.min_replicas > replicas:
                what += "; --min-replicas does not apply"
        if use == Use.AWARE and replicas == 1:
            what = READS_VARIABLES
        self.supervisor.record(Kind.LAYOUT, use=use, replicas=replicas, relaunch=relaunch, what=what)

    def on_rank_done(self) -> None:
        """Warns once if several replicas were a guess that no rank has checked, as with a compiled optimizer step."""
        if self._has_noted or not self._is_undecided:
            return
        if self.spec.replicas > 1 and not self.supervisor.state.uses_torchft:
            self._has_noted = True
            self.supervisor.note(UNVERIFIED)

    def install(self, paths: RunPaths, replicas: int, min_replicas: int) -> None:
        """Writes the new layout, which later controllers, heads and jobs read. No agent may be running."""
        spec = replace(self.spec, policy=replace(self.spec.policy, min_replicas=min_replicas))
        spec = replace(spec.with_replicas(replicas), layout=Origin.MERGED if replicas == 1 else Origin.SPLIT)
        write_json(paths.spec, spec.to_json(), 0o600)
