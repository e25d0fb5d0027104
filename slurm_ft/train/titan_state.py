"""The state of a rank of `titan`: where it stands in its run, and what of a trainer is sent to peers and kept.

Peers are sent this rank's own shards, with no collective, no hook and no copy.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import slurm_ft.train.titan_cpu  # noqa: F401 - before anything else of torchtitan

# ruff: isort: split
import torch
from torchtitan.components.checkpoint_utils import init_optim_state

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train import ft
from slurm_ft.train.kept import after, keep
from slurm_ft.train.kept import state as kept_state
from slurm_ft.train.kept.state import State, fragments, in_flight, own_shard

if TYPE_CHECKING:
    from slurm_ft.train.titan_ft import Trainer

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class TrainerPlace:
    """Where this rank stands in the run. Read from the environment in `of` and nowhere else."""

    fault_tolerant: bool = False
    replica: int = 0
    replicas: int = 1
    min_replicas: int = 1
    rank: int = 0
    ranks: int = 1
    run: Path | None = None

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> TrainerPlace:
        """Raises UsageError when a variable is not the number it should be."""

        def number(name: str, default: int) -> int:
            text = environ.get(name) or str(default)
            try:
                return int(text)
            except ValueError:
                hint = "slurm-ft sets it to a whole number; unset it or give one"
                raise UsageError(f"{name} is {text!r}, not a number", hint) from None

        group = environ.get(env.REPLICA_GROUP_ID, "")
        run = environ.get(env.RUN)
        return cls(
            fault_tolerant=bool(ft.lighthouse_url(environ) and group),
            replica=number(env.REPLICA_GROUP_ID, 0),
            replicas=number(env.NUM_REPLICA_GROUPS, 1),
            min_replicas=number(env.MIN_REPLICAS, 1),
            rank=number("RANK", 0),
            ranks=number("WORLD_SIZE", 1),
            run=Path(run) if run else None,
        )

    @property
    def folder(self) -> Path:
        """Where torchtitan may write; shared by the replicas."""
        return self.run / "titan" if self.run else Path("outputs")


def _session(run: Path) -> str:
    """The session of the run that this is; '' where the run folder does not say it."""
    try:
        return str(json.loads((run / "session.json").read_text(encoding="utf-8"))["id"])
    except (OSError, ValueError, KeyError, TypeError):
        return ""


def mark_end(place: TrainerPlace, steps: int) -> None:
    """Leave word in the run folder that a replica has trained and committed all steps. Without it, on a full disk, the
    training is finished all the same, and a replica that comes later may train for nothing."""
    if place.run is None or place.rank != 0:
        return
    file = place.folder / "finished.json"
    fresh = file.with_name(f"finished.{place.replica}.tmp")
    word = {"steps": steps, "replica": place.replica, "session": _session(place.run)}
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        fresh.write_text(json.dumps(word) + "\n", encoding="utf-8")
        fresh.replace(file)
    except OSError as error:
        logger.warning("that the run is over cannot be written to %s: %s", file, error.strerror or error)


def is_over(place: TrainerPlace, steps: int) -> bool:
    """Whether a replica of this session has already trained at least `steps` steps to the end.

    The word of an earlier session does not count: that one did not end well, or there would be no other, and what
    it has trained may not be on disk.
    """
    if place.run is None or not place.fault_tolerant:
        return False
    try:
        word = json.loads((place.folder / "finished.json").read_text(encoding="utf-8"))
        return bool(word["steps"] >= steps and word["session"] == _session(place.run))
    except (OSError, ValueError, KeyError, TypeError):
        return False


def model_state(parts: list[torch.nn.Module]) -> list[State]:
    return [kept_state.model_state(part) for part in parts]


def load_model_state(parts: list[torch.nn.Module], state: list[State]) -> None:
    """Raises ValueError when the donor's model is another one."""
    for part, sent in zip(parts, state, strict=True):
        kept_state.load_model_state(part, sent)


def create_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Allocate the state before training, so that a peer's can be received in place."""
    if optimizer.state:
        return
    init_optim_state(optimizer)
    for state in optimizer.state.values():
        if "step" in state:  # that took a step with zero gradients, which would shift Adam's bias correction
            state["step"] *= 0


def optimizer_state(optimizer: torch.optim.Optimizer) -> State:
    """This rank's shards of an optimizer's state, and its groups' settings as they are now."""
    init_optim_state(optimizer)
    groups = [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
    with torch.no_grad():
        tensors = [
            {key: own_shard(value) for key, value in optimizer.state[parameter].items()}
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]
    return {"groups": groups, "tensors": tensors}


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: State) -> None:
    init_optim_state(optimizer)
    for group, sent in zip(optimizer.param_groups, state["groups"], strict=True):
        group.update(sent)
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    with torch.no_grad():
        for parameter, sent in zip(parameters, state["tensors"], strict=True):
            own = optimizer.state[parameter]
            for key, value in sent.items():
                if isinstance(own.get(key), torch.Tensor):
                    own_shard(own[key]).copy_(value)
                else:
                    own[key] = value


class PeerState:
    """What a healing peer needs of a torchtitan trainer: weights, optimizers, schedule, step. Tensors are live."""

    def __init__(
        self, parts: list[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer], schedules: Any, trainer: Any
    ) -> None:
        self._parts, self._optimizers, self._schedules, self._trainer = parts, optimizers, schedules, trainer

    def give(self) -> State:
        return {
            "model": model_state(self._parts),
            "optimizers": [optimizer_state(optimizer) for optimizer in self._optimizers],
            "schedules": self._schedules.state_dict(),
            "train": self._trainer.state_dict(),
        }

    def load(self, state: State) -> None:
        load_model_state(self._parts, state["model"])
        for optimizer, sent in zip(self._optimizers, state["optimizers"], strict=True):
            load_optimizer_state(optimizer, sent)
        self._schedules.load_state_dict(state["schedules"])
        self._trainer.load_state_dict(state["train"])


class Keeping:
    """The kept state of one trainer. Made after its synchronisation context and before its first step.

    Between two synchronisations a step is whole when it has ended (`settled`). A step that ends in a synchronisation
    is whole at one more point: its inner step is done and the quorum has not been asked yet. There a replica waits for
    its peers, so a kill is likely there; a replica that comes back at that point goes on with the synchronisation
    (`finish_pending`). From where weights are written (the reduction is there, or a state from a peer) until the step
    has settled nothing is whole.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self.pending = False
        """Is the next thing to do the synchronisation of an inner step that was done before the restart?"""
        self.kept = keep(
            trainer.model_parts,
            list(trainer.optimizers),
            extra={"trainer": _TrainerPart(trainer)},
            manager=trainer.manager,
            sync=trainer._sync,
        )

    def restore(self, saved_step: int) -> bool:
        """Resume from memory unless the checkpoint of `saved_step` is newer. Returns whether it did."""
        trainer = self._trainer
        found = self.kept.restore(newer_than=max(saved_step - 1, -1))
        if found.source != "none":
            trainer._set_schedules(trainer.step)
            self.pending = found.pending
            trainer.step -= found.pending  # the loop counts it again
        if self.kept.active:
            self._watch()
        return found.source != "none"

    def _watch(self) -> None:
        trainer, kept = self._trainer, self.kept
        optimizers = trainer.optimizers
        optimizers.register_step_pre_hook(lambda *_: kept.begin())
        before_sync = optimizers.register_step_post_hook(lambda *_: self._stepped())
        optimizers._optimizer_step_post_hooks.move_to_end(before_sync.id, last=False)
        # The first thing that a synchronisation writes; before that it waits for the peers.
        writers = [(fragment, "restore_parameters") for fragment in fragments(trainer._sync)]
        if trainer._sync is not None and not writers:
            writers = [(trainer._sync, "_perform_sync")]
        for owner, name in writers:
            setattr(owner, name, after(kept.begin, getattr(owner, name)))

    def _stepped(self) -> None:
        """The inner step is done. If a synchronisation is next, this is a point to come back to."""
        sync = self._trainer._sync
        if sync is None or int(getattr(sync, "_fragment_sync_delay", 0)) > 0:
            return
        if sync._local_step + 1 >= self._trainer.interval:
            self.kept.commit(self._trainer.step, pending=True)

    def settled(self) -> None:
        """The step, and its synchronisation if it had one, is done.

        A snapshot is taken after each synchronisation of DiLoCo or local SGD: from there the inner steps of the
        interval can be done again, bit for bit, as long as the peers have not synchronised without this replica.
        """
        trainer = self._trainer
        if not in_flight(trainer._sync):
            begins = trainer.interval > 1 and trainer.step == trainer._committed_step
            self.kept.commit(trainer.step, pending=self.pending, snapshot=begins)

    def finish_pending(self) -> None:
        """In place of a step: the synchronisation of the one before the restart."""
        self.pending = False
        trainer = self._trainer
        trainer._sync._step_post_hook(trainer.optimizers, (), {})
        trainer._set_schedules(trainer.step)
        trainer._heals_seen = trainer._heals()


class _TrainerPart:
    """How far a trainer is, apart from its tensors."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "step": trainer.step,
            "tokens": trainer.ntokens_seen,
            "committed": trainer._committed_step,
            "first": trainer._first_step,
            "loader": trainer.dataloader.state_dict(),
            "batches": trainer.dataloader.count,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.step, trainer.ntokens_seen = state["step"], state["tokens"]
        trainer._committed_step, trainer._first_step = state["committed"], state["first"]
        trainer.dataloader.load_state_dict(state["loader"])
        trainer.dataloader.count = state["batches"]
