"""ReplicatedOptimizer's side of the step protocol (../step_protocol.py): `join` a quorum, `reduce`, and `vote`.

The script runs its passes before the quorum is known, and may advance its own state at any time. That adds two things:

- A replica *jumps* if a heal changes its step in the middle of the script's loop. It contributes no gradient to that
  step, and compares its state with its peers' in the next one (heals.py).
- A *preview* is a peer's step, data position and small state. A restarted replica shows them to the script in its first
  pass, before it is healed. Under `optimizer.steps`, it also has the peer's weights of that step (preview.py).

The training thread calls everything here, except `_request_launch`. That runs in autograd's or gloo's threads, under
the reducer's lock, while the training thread is inside `backward()`.
"""

from __future__ import annotations

import itertools
import json
import weakref
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import collectives
from slurm_ft.train.replicas.exchange import Exchange
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.nonfinite import report_nonfinite
from slurm_ft.train.replicas.optimizer import blame, heals
from slurm_ft.train.replicas.optimizer.data_order import DataReports
from slurm_ft.train.replicas.optimizer.early_reduction import EarlyReduction
from slurm_ft.train.replicas.optimizer.gradients import GradientReducer
from slurm_ft.train.replicas.optimizer.heals import NOT_UP_TO_DATE, HealTracker, Row, Trust
from slurm_ft.train.replicas.optimizer.initial_weights import InitialWeights
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.preview import Preview, peer_copy, shown_tensors
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.step import NonFiniteSource, Step, StepPhase
from slurm_ft.train.replicas.optimizer.writers import WriterOrder
from slurm_ft.train.replicas.overlap import zero_gradient
from slurm_ft.train.replicas.step_protocol import NONFINITE, StepProtocol, Tally
from slurm_ft.train.runtime.communication.collectives import replica
from slurm_ft.train.state.finite import all_finite
from slurm_ft.train.state.shards import State

KEY = "replicated"
INITIAL_KEY = "initial_weights"
NO_TALLY = Tally(weights=[], nonfinite=[], details=[], is_outdated=False, users=[], flags=[])


class _Message(NamedTuple):
    """What a member attaches to the tally. Each part is JSON on one line, or empty."""

    digests: bytes = b""
    metrics: bytes = b""
    position: bytes = b""  # of its StreamLoader

    def encode(self) -> bytes:
        return b"\n".join(self) if any(self) else b""

    @staticmethod
    def decode(message: bytes) -> _Message:
        return _Message(*message.split(b"\n"))


class SyncStep(Step):
    """A training step together with the other replicas."""

    manager: Manager

    def __init__(self, manager: Manager, state: ReplicatedState, missed_end: MissedEnd) -> None:
        super().__init__(manager, state, missed_end)
        self._view = ManagerView(manager)
        self._reducer = GradientReducer(manager, self.ddp, state.device())
        self._shown_step: int | None = None  # what the script sees from the quorum request until `finish`
        self._exchange = Exchange(manager, state.device())
        self._protocol = StepProtocol(manager, self._reducer, self._exchange)
        self._tally = NO_TALLY  # of the last reduction
        self._rows: list[Row] = []  # likewise, by member
        self._messages: list[_Message] = []
        self._summary: State | None = None  # what a joining peer previews
        self._heals = HealTracker()
        self._early = EarlyReduction(manager, state, self.ddp)
        self._nonfinite_steps = blame.NonFiniteRecord()
        self._writers = WriterOrder(manager, self.failed_writes)
        self._data_reports = DataReports()
        self._initial = InitialWeights(manager, state)

        manager.computes_before_quorum = True
        manager.checks_gradients = False
        # Weakly, because a dropped optimizer must free its Manager at once.
        manager.tensors_to_copy = partial(SyncStep.preview_for_peer, weakref.proxy(self))
        manager.announce_handover()
        manager.register_state_dict_fn(KEY, self._load_peer_state, state.for_peer)
        manager.register_state_dict_fn(INITIAL_KEY, self._initial.load_from_peer, self._initial.for_peer)
        if isinstance(self._view.transport, PeerTransport):  # a script's own Manager may have another
            self._view.transport.frozen_tensors = state.frozen_shards
        # Connections that open while a quorum's process group forms count as its own, and its abort would close them.
        replica().barrier()
        if manager.joining:
            # All ranks must preview the same step, and their peers may be one step apart.
            summary = replica().gather(manager.peer_summary())[0]
            self.preview = Preview(state, summary) if summary else None

    def current_step(self) -> int:
        """Returns the step that the script is to see. With an active preview, this also shows that preview."""
        if preview := self.active_preview():
            preview.show()
            return preview.step
        if self._shown_step is not None:
            return self._shown_step
        return int(self.manager.current_step())

    def complete_preview(self) -> None:
        """Replaces an active preview by one with weights. If no peer provides them, the script sees its own step."""
        preview = self.active_preview()
        if preview is None:
            return
        preview.undo()
        size = sum(tensor.nbytes for tensor in shown_tensors(self.state).values())
        if copy := self.manager.peer_copy(size):
            self.preview = Preview.of_copy(self.state, copy, replica())
        else:
            preview.withhold()

    def begin_iteration(self) -> None:
        self.manager.before_passes()

    def preview_for_peer(self) -> dict[str, torch.Tensor]:
        return peer_copy(self.state, self._summarize())

    def _summarize(self) -> State:
        """Describes the state before the current step's update, for a joining peer's preview."""
        position = {"step": self._shown_step, "data": self.state.data, "moments": self.state.moments()}
        return position | self.state.small_state()

    def announce(self, global_batch: bool) -> None:
        """Records who runs this step, and tells the agent whether a failure can change the examples trained."""
        super().announce(global_batch)
        self.manager.compares_batches = not global_batch
        self.manager.has_constant_batch = global_batch
        self._data_reports.report_mode(self)

    @property
    def member(self) -> tuple[int, int]:
        """This replica's index in the quorum, and the quorum's size."""
        return self.manager.last_quorum.replica_rank, self.manager.last_quorum.replica_world_size

    def writers_ahead(self) -> list[str] | None:
        """Returns the up-to-date members of the last quorum that precede this replica.

        Returns None if this replica is not up to date itself, as after a jump.
        """
        return self._writers.ahead()

    @property
    def failed(self) -> bool:
        return collectives.has_failed(self.manager)

    def in_any_rank(self, *flags: bool) -> list[bool]:
        """Returns for each flag whether any rank of this replica has set it. This is a collective."""
        return [any(values) for values in zip(*replica().gather(flags), strict=True)]

    def failed_in_any_rank(self) -> bool:
        return collectives.failed_in_any_rank(self.manager, replica())

    # -- the quorum

    def expect_backward(self, last: bool = True) -> None:
        """Lets the coming backward pass request the quorum and start the reduction, if it is the `last` one."""
        may_be_steady = self._protocol.may_be_steady and self.phase is not StepPhase.REQUESTED
        overlaps = self._early.is_allowed(self._heals.commits)
        if last and may_be_steady and overlaps:
            self._reducer.watch(self._request_launch)
        else:
            self._reducer.watch(None)

    def _request_launch(self, needed: bool) -> bool:
        """Requests the quorum if necessary, and returns whether a bucket may be reduced now.

        `needed` means that a bucket is complete, and worth a short wait for the quorum.
        """
        self._roll_back_and_request_quorum()
        has_quorum = self._early.poll_quorum(is_worth_waiting=needed)
        return has_quorum and self._protocol.is_steady()

    def _roll_back_and_request_quorum(self) -> None:
        """Requests the quorum once per vote, after rolling the state back to that of the last commit."""
        if self.phase is StepPhase.REQUESTED:
            return
        self.state.loaders.verify()  # before this replica can become a donor, or add to an average
        self._shown_step = self.current_step()
        self.phase = StepPhase.REQUESTED
        self._heals.on_quorum_request()
        self._early.on_quorum_request()
        # From the request on, a peer may heal from this rank. It must get the true state of the last commit.
        if self.preview:
            self.preview.undo()
            if not self.manager.current_step():  # so it cannot become a donor
                self.state.reserve(self.preview.moments)
            self.preview = None
        self.state.roll_back()
        self._initial.before_quorum()
        self.manager.serves_copies_early = self.loop_total is not None
        self.manager.start_quorum()

    def _load_peer_state(self, state: State) -> None:
        if not self._heals.is_healed:  # torchft passes it again at the vote
            self.state.load_from_peer(state)
            self._heals.on_heal()

    def join(self) -> bool:
        """Waits for the quorum and heals this rank if it is behind.

        Returns whether its gradients are still valid, and discards them otherwise.
        """
        self._reducer.stop_watching()
        self.state.check_extra()
        self._roll_back_and_request_quorum()
        self.manager.serve_copies_until_quorum()
        self.manager.wait_quorum()
        self._protocol.begin()
        self.steady = self._protocol.steady_steps > 0
        self.nonfinite = NonFiniteSource.NOWHERE
        self.applies = False
        valid = True
        if not self.steady:
            valid = self._enter_new_quorum()
        self._reducer.track(self.state.optimized(), reset=not self.steady)
        if not valid:
            self.clear_gradients()
        return valid

    def _enter_new_quorum(self) -> bool:
        """Loads a peer's state or the initial weights, if a quorum that is not steady calls for that.

        Returns whether the gradients still belong to the weights and the step.
        """
        self.missed_end.check()
        if self.missed_end.is_known:
            self.manager.reject("the other replicas have finished the training")
        self._load_pending_state()
        self._early.examine_model()
        healed, jumped = self._agree_on_heal()
        replaced = False
        if not self.manager.last_quorum.max_step:
            replaced = self.member[1] > 1 and self._adopt_initial_weights()
            self._initial.on_training_start()
        self.jumped |= jumped
        if jumped or replaced:  # an EMA may have copied the replaced weights
            self._heals.require_comparison()
        return not (healed or jumped or replaced)

    def _load_pending_state(self) -> None:
        """Loads the state that a peer has sent, if any, and releases what was reserved for it.

        torchft would load it only at the vote, but a GlobalBatchLoader computes with it before.
        """
        pending = self._view.pending_state_dict
        if pending is not None:
            self._load_peer_state(pending["user"][KEY])
        self.state.reserve(())

    def _agree_on_heal(self) -> tuple[bool, bool]:
        """Moves the script to the quorum's step. Returns whether any rank was healed, and whether any has jumped."""
        has_other_step = self._shown_step != self.manager.current_step()
        healed, jumped = self.in_any_rank(self._heals.is_healed, has_other_step)
        self._shown_step = self.manager.current_step()
        if healed:  # in all ranks, so that they request the next quorum in the same place
            self._early.end_pause()
        if jumped and not self._heals.is_healed:  # the previewed peers are gone
            self.state.load_loop_state(self.state.loop_state())
        return healed, jumped

    def _adopt_initial_weights(self) -> bool:
        """Takes the first replica's weights. Returns whether this replica had other parameters.

        torchft's `init_sync` gives rank i the weights of replica i, so the ranks of one replica would start with
        different models.
        """
        [own] = self.state.weights()
        source = self.manager.participating_rank() == 0
        copies = self.broadcast(list(own.values()), source)
        first = dict(zip(own, copies, strict=True))
        same = all(_are_equal(own[name], first[name]) for name in self.state.parameters(self.state.model))
        if self.failed_in_any_rank():
            return False
        self.state.load_weights([first])
        return self.in_any_rank(not same)[0]

    # -- the reduction

    def reduce(self, batches: int, flags: torch.Tensor | None = None) -> list[float]:
        """Sums the gradients across replicas, and rejects the step if they must not be applied.

        Args:
            batches: How many gradients this replica has summed.
            flags: A vector on the device to sum along with the gradients.

        Returns:
            The sum of `flags`, or nothing if the step has failed.
        """
        return self._reduce(batches, flags, position=b"")

    def _reduce(self, batches: int, flags: torch.Tensor | None, position: bytes) -> list[float]:
        self._reducer.finish()  # the host's part of this takes long, so it precedes the first wait for a GPU
        # The digest costs a pass over the weights.
        compares_states = self._protocol.steady_steps <= 1 and self.member[1] > 1
        digests = json.dumps(self.state.digests(), sort_keys=True).encode() if compares_states else b""
        message = _Message(digests, self.metrics.encode(), position)
        self._run_tally(batches, flags, message)
        if self._tally.is_outdated:
            self._early.pause(self._heals.commits)
            self._reducer.discard()
            self._reducer.finish()
            self._run_tally(batches, flags, message)
        if self._tally is not NO_TALLY:
            self._reject_differing_states()
            self.nonfinite = self._reject_unusable_gradients()
        self.applies = not self.failed
        return self._tally.flags

    def _run_tally(self, batches: int, flags: torch.Tensor | None, message: _Message) -> None:
        own = Row(
            age=NOT_UP_TO_DATE if self.jumped else 1 + self._heals.commits,
            unverified=self._heals.trust is Trust.UNVERIFIED and self.manager.current_step() > 0,
            learning_rate=self.state.learning_rate(),
            failed_writes=self.failed_writes.count(),
        )
        self._exchange.attach(message.encode())
        tally = self._protocol.tally(batches, self._reducer.is_nonfinite, own[:-1], flags)  # the digests are text
        self._tally = tally or NO_TALLY
        self._messages = [_Message.decode(each) for each in self._exchange.messages] if tally else []
        reports = zip(self._tally.details, self._messages, strict=True)
        self._rows = [Row._make([*numbers, each.digests]) for numbers, each in reports]

    @property
    def batches(self) -> float:
        """How many gradients the quorum has summed."""
        return self._tally.weight

    def _reject_differing_states(self) -> None:
        """Rejects the step if a restarted replica differs from the verified replicas.

        All members reach the same result. Raises UsageError if this replica is verified, but its learning rate differs
        from that of the oldest verified member.
        """
        own = self._rows[self.member[0]]
        verified, unverified = heals.split_by_trust(self._rows)
        if not self._heals.compare(own, verified, unverified):
            self.manager.reject(heals.report_differences(verified, unverified))
        if own in verified:
            heals.check_learning_rate(own, verified, self._shown_step)

    def _reject_unusable_gradients(self) -> NonFiniteSource:
        """Rejects the step if it has no gradient, or a non-finite gradient that the loss scale does not explain.

        Returns where this rank has seen such a gradient.
        """
        tally = self._tally
        nonfinite = list(itertools.compress(tally.nonfinite, tally.weights))
        if not nonfinite:
            self.manager.reject("no replica has a gradient for this step")
        elif any(nonfinite) and not self.state.loss_scale.explains_overflow(all(nonfinite)):
            self.manager.reject(NONFINITE)
            return NonFiniteSource.IN_REPLICA if tally.nonfinite[self.member[0]] else NonFiniteSource.IN_QUORUM
        return NonFiniteSource.NOWHERE

    def broadcast(self, tensors: Sequence[torch.Tensor], is_source: bool) -> list[torch.Tensor]:
        return collectives.broadcast_across(self.manager, tensors, is_source, self.state.device())

    # -- the vote

    def vote(self) -> bool:
        """Votes on the step, and returns whether it commits.

        After a commit, the gradients are the average. Otherwise they are unchanged.
        """
        committed = self._protocol.vote()
        self.phase = StepPhase.COMPUTING
        self.applies &= committed
        self._writers.forget()
        if self.applies:
            self._use_sums()
        self._reducer.discard()
        if committed:
            self._heals.on_commit()
            self._data_reports.check_position(self, self._shown_step)
            self._summary = self._summarize()
        else:
            self.nonfinite = self._explain_failed_vote()
            leaves_data_behind = self.is_skipped and self.global_batch  # it commits after three tries
            if not leaves_data_behind:
                self._nonfinite_steps.on_failed_vote(self.nonfinite, self.current_step())
        self.ddp.own_extremes.clear()
        return committed

    def _use_sums(self) -> None:
        """Sets the gradients, the metrics and the order of checkpoint writers from the reduction that has committed."""
        self._writers.update(self._rows)
        self._reducer.write(self._tally.users, self.batches)
        self.metrics.publish(message.metrics for message in self._messages)
        if self._tally.weights[self.member[0]]:
            self._nonfinite_steps.on_own_gradient_applied()

    def _explain_failed_vote(self) -> NonFiniteSource:
        """Makes the ranks agree on why the vote has failed, and has a stale or damaged state healed again.

        Each rank has seen the cause only for its own shards. Returns the source of a non-finite gradient.
        """
        own = blame.Evidence(
            in_quorum=self.nonfinite >= NonFiniteSource.IN_QUORUM,
            in_replica=self.nonfinite >= NonFiniteSource.IN_REPLICA,
            before_averaging=not all_finite(self.ddp.own_extremes),
        )
        is_damaged = own.in_quorum and not all_finite(self.state.weights(), allow_inf=True)
        is_stale = self._heals.trust is Trust.STALE
        *in_any_rank, needs_heal = self.in_any_rank(*own, is_stale or is_damaged)
        self._heals.expect_another_heal()
        if needs_heal:
            self._mark_state_as_outdated()
        return blame.locate(own, blame.Evidence(*in_any_rank))

    def _mark_state_as_outdated(self) -> None:
        """Makes the next quorum heal this rank.

        Loading forgets which quorum has committed this state, so it counts as older than the peers' (fencing.py).
        """
        self.manager.load_state_dict(self.manager.state_dict())

    def conclude(self, committed: bool) -> None:
        """Hands the step back to the script, which goes on to clip and apply the gradients."""
        self.phase = StepPhase.COMMITTED if committed else StepPhase.FAILED
        self.missed_end.skip_to_end(self.state.parts().values())
        self.state.end_step(committed)
        self.missed_end.rewind_schedulers()
        if not self.applies:  # a GradScaler needs gradients, and must find no overflow in them
            self.clear_gradients()
            for parameter in self._reducer.parameters:
                parameter.grad = zero_gradient(parameter)

    def average(self) -> None:
        """Runs the protocol once, for gradients of the script's own batches."""
        self.announce(global_batch=False)
        self.skipped_syncs.complete()
        valid = self.join()
        position = self.stream.attachment() if self.stream and valid else b""
        self._reduce(batches=1 if valid else 0, flags=None, position=position)
        committed = self.vote()
        if self.nonfinite is NonFiniteSource.IN_RANK:
            report_nonfinite(self._shown_step)
        if self.stream:
            was_trained = committed and valid
            is_bad_batch = self.nonfinite >= NonFiniteSource.IN_REPLICA  # reading it again would fail again
            is_done_with_batch = was_trained or is_bad_batch
            positions = [message.position for message in self._messages if committed and message.position]
            self.stream.end_step(positions, rewind=not is_done_with_batch)
        self.conclude(committed)

    def check_averaged(self) -> None:
        """Raises UsageError if all gradients were computed after the reduction."""
        if any(self._tally.users):
            return
        if any(parameter.grad is not None for parameter in self._reducer.parameters):
            place = "inside `for batch in loader`" if self.global_batch else "before average_gradients()"
            raise UsageError(f"the gradients of this step were not averaged across replicas: call backward() {place}")

    def finish(self) -> None:
        """Ends the step after the optimizer has applied it, or the script has skipped that."""
        if self.phase is StepPhase.COMMITTED:
            self.manager.offer_state(self._summary)
        if not self.applies:
            self.clear_gradients()
        super().finish()
        self._shown_step = None
        self.expect_backward(last=not self.global_batch)


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Like `torch.equal`, but NaN equals NaN. Otherwise every quorum would replace the weights again."""
    if torch.equal(first, second):
        return True
    are_both_nan = first.isnan() & second.isnan()
    return bool((are_both_nan | (first == second)).all())
