"""Gives the checkpoints that a `keep` loop writes by itself a record (disk.py), and applies it when the loop resumes.

Only the script knows where its checkpoints are, so a record is named after its step. Usually rank 0 saves alone, and no
collective is possible. Under DDP it needs none, because it can ask for the ranks' payloads of the last exchange.

The record has the RNG states, the data position, the modules' other state and `extra`. With more than three ranks, rank
0 has to ask the others. Nothing is recorded if a rank does not answer within 10 s, if the loop holds a batch that it
has not trained, or if the checkpoint is sharded. The resume then warns. If the script draws random numbers between a
step and its save, as an evaluation may, ranks with their own seeds get new RNG states, also with a warning.

If the loaded weights differ from the saved weights, an automatic restart stops. A different optimizer state causes only
a warning.
"""

from __future__ import annotations

import pickle
import threading
from typing import Any

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import own_saves
from slurm_ft.train.single_replica.disk import REMEMBERED_CHECKPOINTS, CheckpointRecord, Checkpoints
from slurm_ft.train.single_replica.jit.store import CommittedState, JitStore
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.opening import describe_weights
from slurm_ft.train.single_replica.state import rank_state
from slurm_ft.train.single_replica.state.epochs import Epochs
from slurm_ft.train.single_replica.step_state import Packed, StepState
from slurm_ft.train.state import fingerprint, tensor_bytes
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.training_state import DATA, GROUPS, MODES, RNG, TrainingState
from slurm_ft.util.debug_log import debug

SMALL_STATE = "the RNG states and the data position, unless the script restores them"


class ScriptCheckpoints:
    def __init__(self, training: JournaledTraining, sources: TrainingState, jit: JitStore, epochs: Epochs) -> None:
        self._training = training
        self._checkpoints = Checkpoints(training)
        self._is_writer = training.is_writer
        self._sources = sources
        self._jit = jit
        self._requests = jit.serve_payloads()
        self._step_state = StepState(sources, jit)
        self._saved_step: int | None = None
        self._first_save: rank_state.Items = {}  # the state at the first save of that step
        self._unsettled: set[str] = set()  # the `extra` objects that have changed since
        self._unverified: CheckpointRecord | None = None
        self._epochs = epochs
        if self._is_writer:
            observer.before_save.subscribe(self._before_save)

    def close(self) -> None:
        self._requests.close()
        observer.before_save.unsubscribe(self._before_save)

    def _fingerprint(self) -> fingerprint.Fingerprint:
        return fingerprint.of_rank(fingerprint.named_tensors(self._sources.modules, self._sources.optimizers))

    def _has_same_hyperparameters(self, own: Packed) -> bool:
        """A script may set a new learning rate after loading. The saved schedule must not undo that."""
        return repr(tensor_bytes.unpack(own["items"][GROUPS])) == repr(self._sources.hyperparameters())

    # Saving

    def _before_save(self, file: Any, saved: Any) -> None:
        """Runs before each torch.save(), so that no complete checkpoint lacks its record."""
        commit = self._jit.last_commit()
        is_training_thread = threading.current_thread() is threading.main_thread()  # any other may be at another step
        if commit is None or saved is None or not is_training_thread:
            return
        groups = (group for optimizer in self._sources.optimizers for group in optimizer.param_groups)
        trained = (parameter for group in groups for parameter in group["params"] if parameter.requires_grad)
        may_be_checkpoint = own_saves.is_half_as_large(saved, trained)
        own = self._step_state.pack(commit.step) if may_be_checkpoint else None
        if own is None:  # also when the script has swapped in averaged weights
            return
        payloads = self._requests.of_all_ranks(commit.exchange)
        if payloads is None:
            cost = "will not restore the RNG states and the data position"
            warn("small_state", f"a rank does not answer, so a resume from the checkpoint of step {commit.step} {cost}")
        ranks = self._all_ranks(commit, own, [pickle.loads(payload) for payload in payloads]) if payloads else None
        record = CheckpointRecord(commit.step, collectives.replica().size, self._fingerprint(), ranks, {})
        self._checkpoints.add(commit.step, _name(commit.step), record)
        with self._training.changing() as entry:
            weights = describe_weights(self._sources.modules)
            entry.saved_weights = [*entry.saved_weights[-REMEMBERED_CHECKPOINTS:], weights]

    def _all_ranks(self, commit: CommittedState, own: Packed, committed: list[rank_state.Items]) -> list[Packed] | None:
        """The script resumes behind its call of torch.save(), so this includes what it has done since the update."""
        current = rank_state.RankState(self._sources).capture()
        self._compare_with_first_save(commit.step, dict(current))
        if current.get(DATA) != committed[0][DATA]:  # it holds a batch that it has yet to train
            return None
        current[MODES] = committed[0][MODES]  # an evaluation may not have switched back yet
        for name in [name for name in current if name.startswith(rank_state.EXTRA)]:
            is_per_rank = len({items.get(name) for items in committed}) > 1
            if is_per_rank and current[name] != committed[0].get(name):  # the other ranks' new values are unknown
                self._unsettled.add(name)
                del current[name]
        try:
            ranks = [rank_state.advance(items, committed[0], current, strict=True) for items in committed]
        except InvalidState as error:
            debug(f"the checkpoint of step {commit.step} gets no RNG states and no data position: {error}")
            return None
        for items in ranks:
            if committed[0][RNG] != current[RNG] != items[RNG]:  # nothing is known of what that rank has drawn
                del items[RNG]
        shared = own | {"epoch_ended": self._epochs.has_ended, "omitted": self._unsettled}
        return [shared | {"items": {k: v for k, v in items.items() if k not in self._unsettled}} for items in ranks]

    def _compare_with_first_save(self, step: int, own: rank_state.Items) -> None:
        """A step may be saved as the best model and, after the schedule has advanced, as the last checkpoint. It is
        unknown which of them the script will load, so it must restore such an object by itself."""
        if step != self._saved_step:
            self._saved_step = step
            self._first_save = own
            self._unsettled = set()
        first = self._first_save
        self._unsettled |= {k for k, v in own.items() if k.startswith(rank_state.EXTRA) and first.get(k) != v}

    # Resuming

    def has_record(self, step: int) -> bool:
        return self._checkpoints.has(_name(step))

    def restore(self, step: int) -> bool:
        """Restores the small state that belongs to the script's checkpoint of `step`, if it can. A collective."""
        group = collectives.replica()
        record = self._unverified = self._writer_of(step).distribute_record(_name(step))
        if record is None:
            warn("unverified", f"the script's checkpoint of step {step} has no fingerprint, so it is unverified")
            return False
        self.verify_early()
        own = record.small_state[group.rank] if record.small_state and record.ranks == group.size else None
        is_same = own is not None and self._step_state.fits(own) and self._has_same_hyperparameters(own)
        if not group.all(is_same) or own is None:
            if own is None:
                warn("state_lacks", f"the script's checkpoint of step {step} lacks {SMALL_STATE}")
            return False
        self._step_state.restore(own)
        self._epochs.offer(own["epoch_ended"])
        if RNG not in own["items"]:
            warn("rank_rng", "only rank 0's RNG states are restored, because the script drew from them before it saved")
        return True

    def _writer_of(self, step: int) -> Checkpoints:
        """A finished training that loads only its weights looks like a new stage, until the script names their step."""
        training = self._training
        writers = (other for other in training.others if training.identity.weights in other.entry.saved_weights)
        found = (each for each in map(Checkpoints, (training, *writers)) if each.has(_name(step)))
        return next(found, self._checkpoints)

    def verify_early(self) -> None:
        """The script may load its checkpoint later. If it has, its first forward pass may change the weights."""
        record = self._unverified
        if record is None or not self._is_writer:
            return
        names = record.differences(self._fingerprint(), record.ranks)
        if not any(name.startswith("model.") for name in names):
            self.wrong_weights()

    def wrong_weights(self) -> str:
        """Precedes the first update, by which the script must have loaded its checkpoint. Returns what is wrong."""
        record = self._unverified
        self._unverified = None
        if record is None or not self._is_writer:
            return ""
        names = record.differences(self._fingerprint(), record.ranks)
        if weights := [name for name in names if name.startswith("model.")]:
            return f"the weights differ from those saved at step {record.step}, in {fingerprint.describe(weights)}"
        if names:  # a script may save only its model
            warn("optimizer_state", f"the script has not restored {fingerprint.describe(names)} of step {record.step}")
        return ""


def warn_of_no_record(step: int) -> None:
    warn("state_lacks", f"the script's checkpoint of step {step} is unverified, and lacks {SMALL_STATE}")


def _name(step: int) -> str:
    return f"step:{step}"
