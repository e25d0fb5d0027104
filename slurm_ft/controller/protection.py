"""Records the statement of protection whenever it changes (core/protection.py), and enforces --require-protection.

The decision waits for the ranks' first steps (train/runtime/monitors/protection.py). A training without the hooks is
ended once it has a process group or runs a backward pass on a GPU. A program that shows no sign of training gets no
statement and is not ended, because it may be preparing data.

A run is checked once. If its protection degrades later, the log says so and training continues. The exceptions are a
preset that no longer matches, and a checkpoint that would be deleted with its pod.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.checkpoints.coordinator import CheckpointCoordinator
from slurm_ft.controller.history import History
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import notes
from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.core.events import Kind
from slurm_ft.core.protection import Setup, StateDescription, Statement, assess, describe_temporary
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec, is_submitit
from slurm_ft.core.state import State
from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.launch.clusters import backend_of
from slurm_ft.wire.protocol import Packet

UNATTACHED = (
    "slurm-ft cannot attach to the training, so it could not add the resume arguments and a restart would start over: "
    "see the warning above, or run it without --preset, --checkpoints and --resume-args"
)


class ProtectionTracker:
    """Combines the nodes' descriptions of the training state into the statement of protection.

    A node's descriptions hold until it sends others, so a restart alone changes nothing.
    `copies` is the number of nodes that hold each of the keepers' snapshots.
    """

    def __init__(
        self,
        spec: RunSpec,
        supervisor: Supervisor,
        agents: AgentRegistry,
        checkpoints: CheckpointCoordinator,
        copies: int,
    ) -> None:
        self._spec = spec
        self._supervisor = supervisor
        self._agents = agents
        self._checkpoints = checkpoints
        self._copies = copies
        self._by_node: dict[tuple[int, int], list[Packet]] = {}
        self._descriptions: Counter[StateDescription] = Counter()  # how many nodes give each
        self._pattern = ""  # of the script's own checkpoints. Restarted ranks name it only once they have saved again
        self._described_replica: int | None = None  # the first one whose rank 0 has trained
        self._stated: Mapping[str, Any] | None = None  # this session's latest PROTECTION event
        self._has_heard_all = False  # after a takeover, the nodes describe themselves anew
        self._must_verify = spec.policy.require_protection
        self._needs_arguments = bool(spec.replica.preset.resume_args)
        self._backend = backend_of(spec.cluster)
        self._temporary_folders: set[str] = set()  # the log has warned of them

    def restore(self, history: History, same_session: bool) -> None:
        """Continues from the event log. Each job's log gets the statement, but a run is verified only once."""
        self._stated = history.protection if same_session else None
        if history.protection_verified:
            self._must_verify = False

    def on_heartbeat(self, agent: AgentRecord, descriptions: list[Packet]) -> None:
        if self._spec.roles:  # the state of a Monarch job is in its actors, which the ranks cannot describe
            return
        node = agent.replica, agent.index
        previous = self._by_node.setdefault(node, [])
        if not descriptions or descriptions == previous:
            return
        self._by_node[node] = descriptions
        known = set(self._descriptions)
        self._descriptions += Counter(map(StateDescription.from_json, descriptions))
        self._descriptions -= Counter(map(StateDescription.from_json, previous))
        self._pattern = max(each.pattern for each in self._descriptions) or self._pattern
        is_first = self._described_replica is None and agent.index == 0
        if is_first:
            self._described_replica = agent.replica
        if is_first or known != set(self._descriptions):  # most nodes repeat what another has said
            self._warn_of(self._temporary_outputs())
            self.check()

    def on_checkpoint(self) -> None:
        """Warns of a checkpoint that will be deleted with its pod. The final one is too late for the statement."""
        self._warn_of(self._temporary_folders_of(self._newest_checkpoints()))

    def _warn_of(self, folders: set[str]) -> None:
        for folder in sorted(folders - self._temporary_folders):
            self._temporary_folders.add(folder)
            self._supervisor.note(notes.WARNING_PREFIX + describe_temporary(folder))

    def _temporary_outputs(self) -> set[str]:
        """Returns the folders that the ranks are likely to write to, and that are deleted with their pods."""
        return {each.folder for each in self._descriptions if each.folder and self._backend.is_temporary(each.folder)}

    def _newest_checkpoints(self) -> list[Checkpoint]:
        """Returns each owner's newest checkpoint of this job. An earlier job may have had other volumes."""
        index = self._checkpoints.catalog.index
        newest = filter(None, map(index.newest, index.owners))
        return [each for each in newest if each.path and each.t >= self._supervisor.state.started]

    def _temporary_folder(self, checkpoint: Checkpoint) -> str | None:
        """Returns the folder that holds a checkpoint or its model, if that is deleted with a pod."""
        for path in (checkpoint.model, checkpoint.absolute_path or checkpoint.path):
            if path and self._backend.is_temporary(path):
                return os.path.dirname(path)
        return None

    def _temporary_folders_of(self, checkpoints: Iterable[Checkpoint]) -> set[str]:
        folders = (self._temporary_folder(checkpoint) for checkpoint in checkpoints)
        return {folder for folder in folders if folder}

    def check(self) -> None:
        """Records the statement if it has changed. The cost grows with the number of replicas."""
        state = self._supervisor.state
        is_ending = state.stop or state.ended is not None or state.relaunch is not None
        if self._described_replica is None or is_ending:
            return
        is_taking_over = self._stated is not None and not self._has_heard_all
        if is_taking_over and not self._agents.positions <= self._by_node.keys():  # the weakest may be yet to come
            return
        self._has_heard_all = True
        setup = self._setup(self._described_replica)
        statement = self._assess(setup).to_json()
        if statement != self._stated:
            self._stated = statement
            self._supervisor.record(Kind.PROTECTION, **statement)
        self._enforce(setup)

    def _assess(self, setup: Setup) -> Statement:
        return assess([replace(each, pattern=self._pattern) for each in self._descriptions], setup)

    def _enforce(self, setup: Setup) -> None:
        """Stops a run that a preset cannot resume, or that lacks the required protection."""
        has_mismatch = setup.temporary_folder or any(description.mismatch for description in self._descriptions)
        must_verify_again = self._spec.policy.require_protection and has_mismatch
        if self._needs_arguments and any(not description.world for description in self._descriptions):
            self._stop(UNATTACHED)
        elif self._must_verify or must_verify_again:
            self._verify(replace(setup, absent=0))  # a node that is down says nothing about the program

    def _verify(self, setup: Setup) -> None:
        statement = self._assess(setup)
        settled = [description.settled for description in self._descriptions]
        if statement.protected and any(settled):
            self._must_verify = False
            note = notes.protection_verified("--require-protection: the training state is protected")
            self._supervisor.record(Kind.NOTE, **note)
        elif not statement.protected and not statement.is_unverified and all(settled):
            cost = statement.job if setup.temporary_folder else statement.rank
            self._stop(f"--require-protection: a failure would cost {cost.text}: {'; '.join(statement.causes)}")

    def _stop(self, why: str) -> None:
        self._supervisor.record(Kind.STOP_REQUESTED, why=why, reason_code=Reason.UNPROTECTED, code=EXIT_PERMANENT)

    def _setup(self, replica: int) -> Setup:
        spec = self._spec
        state = self._supervisor.state
        defaults = self._checkpoints.program_defaults
        newest = self._newest_checkpoints()
        # A script may upload its final model, which --require-protection must not interrupt.
        temporary_folders = self._temporary_folders_of(each for each in newest if not each.final)
        has_lasting_checkpoint = any(not self._temporary_folder(each) for each in newest)
        return Setup(
            replicas=len(state.replicas),
            absent=sum(each.state in (State.PARKED, State.FAILED) for each in state.replicas),
            nodes=spec.replica.hosts,
            ranks=self._ranks(replica),
            spares=sum(host not in state.unhealthy for host in state.spares),
            requested_spares=spec.spares,
            min_replicas=spec.policy.min_replicas,
            copies=self._copies,
            takes_requests=bool(defaults),
            save_every=spec.policy.save_every or str(defaults.get("every", "")),
            jit_dir=spec.replica.jit_dir,
            is_submitit=is_submitit(spec.replica),
            temporary_folder=max(temporary_folders, default=""),
            may_be_temporary=not has_lasting_checkpoint and bool(self._temporary_outputs()),
            is_jit_temporary=bool(spec.replica.jit_dir) and self._backend.is_temporary(spec.replica.jit_dir),
            is_titan=spec.replica.command[:1] == ("titan",),
            is_shared=spec.policy.is_shared,
        )

    def _ranks(self, replica: int) -> int:
        """Returns the size of a replica. A launcher sets it anew in each attempt, so the last known one must do."""
        current = self._supervisor.state.replicas[replica]
        if current.state is State.TRAINING or current.rank_counts or not self._stated:
            return current.ranks
        return int(self._stated["ranks"]) // len(self._supervisor.state.replicas)
