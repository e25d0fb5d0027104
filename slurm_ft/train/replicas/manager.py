"""Subclasses of torchft's Manager and DistributedDataParallel that recover quickly from a dead peer.

    from slurm_ft.train.ft import DistributedDataParallel, Manager

Both take torchft's arguments. A program that slurm-ft starts also gets them when it imports from torchft.

A sync step runs through `start_quorum`, `allreduce` and `should_commit`, so start reading there. sync_state.py has its
phases, and what each event changes. healing/catch_up/coordinator.py has what happens for and in a joining replica.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from concurrent.futures import wait as wait_for_futures
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed
import torchft
from torch.distributed.tensor import DTensor

from slurm_ft import env
from slurm_ft.core.step_times import stretch
from slurm_ft.core.vote_errors import StepRejected
from slurm_ft.errors import UsageError
from slurm_ft.train.notices import log_warning
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft import DeferredServer
from slurm_ft.train.patches.torchft_bases import DistributedDataParallelBase, ManagerBase
from slurm_ft.train.patches.torchft_internals import ManagerView, inner_group
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.replicas import fencing, lighthouse, survivors, vote_rules, work_time
from slurm_ft.train.replicas.batch_digests import BatchDigests
from slurm_ft.train.replicas.default_transport import default_transport, open_directory
from slurm_ft.train.replicas.failed_syncs import FailedSyncs
from slurm_ft.train.replicas.healing.barrier import HealBarrier, is_healing
from slurm_ft.train.replicas.healing.catch_up.coordinator import CatchUp, PeerCatchUp
from slurm_ft.train.replicas.healing.catch_up.directory import Directory
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.healing.catch_up.joiner import Joiner, peers_are_training
from slurm_ft.train.replicas.healing.catch_up.provider import Provider
from slurm_ft.train.replicas.healing.transport import PeerTransport, fabric
from slurm_ft.train.replicas.nonfinite import GradientGuard, IntervalGuard
from slurm_ft.train.replicas.quorum_client import QuorumClient
from slurm_ft.train.replicas.reductions import Reductions
from slurm_ft.train.replicas.streams import OneStreamWork
from slurm_ft.train.replicas.sync_state import SyncEvent, SyncPhase, SyncState
from slurm_ft.train.replicas.vote_rules import SaveWaiver, check_reductions
from slurm_ft.train.replicas.watchdog import NO_TIMEOUT, Watchdog
from slurm_ft.train.replicas.watching import watch_own_manager
from slurm_ft.train.runtime import automatic, shared_runs
from slurm_ft.train.runtime.communication import rendezvous
from slurm_ft.train.runtime.communication.address import own_address, url_host
from slurm_ft.train.runtime.guards.libraries import check_libraries
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.progress import has_controller, report_phase, report_vote_error
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.stopping import pause

__all__ = ["DistributedDataParallel", "Manager", "PeerTransport", "own_address"]

PUBLIC_STATE = ("heals", "syncs", "committed", "link_failed", "required_members", "catching_up", "contributes")
"""The fields of a SyncState that live in plain attributes of its Manager, which a script or a subclass may set."""
QUORUM_INTERVALS = 4
"""A rank waits for a quorum for at least this many sync intervals."""
COPY_POLL_INTERVAL = 0.1


class TornStateError(RuntimeError):
    """A transfer has partly overwritten this rank's state, and no peer is left to complete it."""


def _replica_id_seed(environ: Mapping[str, str]) -> str | None:
    """Returns a string that stays the same when this replica restarts on this node, or None without an agent."""
    if env.SOCKET not in environ:
        return None
    return "#".join(environ.get(name, "") for name in (env.RUN, env.REPLICA, env.HOST))


class Manager(ManagerBase):
    """A torchft Manager that aborts its process group at the first error and keeps its ID across restarts.

    torchft leaves a broken group only at the next quorum. Until then, a rank that is not a ring neighbor of the dead
    one waits for a healthy peer that has given up. Closing the sockets at once spreads the error in milliseconds.

    torchft also gives each start of a replica a new ID, so the Lighthouse delays the next quorum until the old
    heartbeat expires. An agent starts ranks only after their predecessors have exited, so they can safely reuse the ID.

    A replica that starts while its peers train stays unknown to the Lighthouse until it has completed a training step,
    so nobody waits for its compilation. If the loop requests the quorum first, that step is a warm-up that does not
    commit. The process group's timeout counts only the time without progress.

    Without a `checkpoint_transport`, it heals through a `PeerTransport` if it can read the run's key.

    Args:
        *args: Passed to `torchft.Manager`.
        **kwargs: Passed to `torchft.Manager`.

    Attributes:
        heals: How often this rank has loaded a peer's state.
        syncs: The number of commit votes so far, including failed ones.
        committed: The result of the last vote.
        link_failed: Whether that vote has failed, and the controller has put that down to a network link.
        required_members: IDs of replicas that may have committed a sync step that failed here. While one of them is
            alive, a quorum without it does not commit. With the run's own Lighthouse, those reported lost are exempt.
        computes_before_quorum: Set it if the loop calls `start_quorum` after the backward pass. It needs no warm-up.
        catching_up: Whether this replica started while its peers trained, and does not have their state yet.
        interval: The DiLoCo or LocalSGD that uses this Manager, if any.
        tensors_to_copy: Returns the tensors of which a joining peer may request a copy.
        contributes: False while this replica has no finite work of its own for the average.
        checks_gradients: Whether a step is rejected if a replica has passed NaN or infinity to `allreduce`. Clear it in
            all replicas if the loop handles that itself.
    """

    # The optional parts, and when a Manager has them.
    _fence: fencing.FencedClient | None = None  # with the run's own Lighthouse
    _watchdog: Watchdog | None = None  # with an agent, and an in-process gloo or NCCL group
    _failed_syncs: FailedSyncs | None = None  # with a controller
    _guard: IntervalGuard | None = None  # with DiLoCo or LocalSGD

    _requires_constant_batch = False  # in a run that several jobs share
    _unchecked_device: torch.device | None = None  # of the all-reduces since the last check
    _catch_up = CatchUp()  # a PeerCatchUp in a run, if this is the rank's first Manager
    _server = DeferredServer()
    _last_sync_state = SyncState()
    _is_past_pause = False  # from `before_passes` until the quorum request

    heals = 0
    syncs = 0
    committed = False
    link_failed = False
    required_members: frozenset[str] = frozenset()
    catching_up = False
    contributes = True

    computes_before_quorum = False
    interval: Interval | None = None
    checks_gradients = True
    serves_copies_early = False  # only `optimizer.steps` needs that
    compares_batches = True  # not where slurm-ft divides the data
    has_constant_batch = False  # whether the members of each quorum divide the same global batch

    # --- Construction ------------------------------------------------------------------------------------------------

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if not automatic.has_hooks():
            watch_own_manager()
            rendezvous.serve()
        self.tensors_to_copy: Callable[[], dict[str, torch.Tensor]] = dict
        self._aborted_groups: list[object] = []
        self._gradients = GradientGuard()
        self._digests = BatchDigests()
        self._save_waiver = SaveWaiver()
        self._requires_constant_batch = shared_runs.requires_constant_batch()
        self._timer = work_time.create_timer()
        self._server = DeferredServer()

        check_libraries()
        id_seed = _replica_id_seed(os.environ)
        has_agent = id_seed is not None
        arguments = self._complete_arguments(args, kwargs, has_agent)
        directory = open_directory(arguments.arguments["checkpoint_transport"])
        with torchft_patches.stable_replica_id(id_seed), contextlib.ExitStack() as stack:
            if directory is not None:
                stack.enter_context(self._server.intercept(lambda: peers_are_training(directory)))
            super().__init__(*arguments.args, **arguments.kwargs)

        self._wrap_client(reuses_id=has_agent)
        if watched := survivors.watched(self):
            self._watch_collectives(watched, directory)
        self._heal_barrier = HealBarrier(self, self._watchdog)
        self._resync = vote_rules.ResyncRequest(self._view.rank)
        torchft_patches.log_first_error_only(self)
        if self.joining:
            self.on_sync_event(SyncEvent.FELL_BEHIND)
        if directory is not None:
            self._set_up_catching_up(directory)

    def _complete_arguments(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], has_agent: bool
    ) -> inspect.BoundArguments:
        """Returns the arguments for torchft's constructor, with slurm-ft's default hostname and transport."""
        if has_agent:
            # torchft defaults to the hostname, which peers may be unable to resolve.
            kwargs.setdefault("hostname", url_host(own_address(os.environ)))
        signature = inspect.signature(super(ManagerBase, self).__init__)
        bound = signature.bind_partial(*args, **kwargs)
        if bound.arguments.get("checkpoint_transport") is not None:
            return bound
        transport = default_transport()
        if transport is None and os.environ.get(env.RUN):
            log_warning("the run's key is unusable here, so heals are not authenticated: see `slurm-ft docs security`")
        bound.arguments["checkpoint_transport"] = transport
        return bound

    def _wrap_client(self, reuses_id: bool) -> None:
        """Routes torchft's quorum requests and votes through a QuorumClient, and through the fence if there is one."""
        view = self._view
        client = view.client
        if majority := os.environ.get(env.MAJORITY):
            self._fence = fencing.FencedClient(client, int(majority), view.ranks_per_replica)
            client = self._fence
        view.client = QuorumClient(client, needs_new_group=reuses_id)

    def _set_up_catching_up(self, directory: Directory) -> None:
        """Creates the parts that offer this rank's state to joining peers, and that fetch a peer's while it joins."""
        pause.announce(pause.PEERS)
        provider = Provider(self, directory)
        listeners = [provider.on_quorum]
        joiner = None
        if self.joining:
            joiner = Joiner(self, directory)
            listeners.append(joiner.on_quorum)
        self._catch_up = PeerCatchUp(directory, provider, joiner)
        self._view.client.listeners = listeners

    def _watch_collectives(self, watched: survivors.WatchedManager, directory: Directory | None) -> None:
        """Creates the parts that end a wait for a lost or hung peer."""
        group = self._view.process_group
        if survivors.is_gloo(group):
            watched.reductions = Reductions(group)
        if isinstance(group, (torchft.ProcessGroupGloo, torchft.ProcessGroupNCCL)):
            self._watchdog = Watchdog(self, watched)
        if directory is not None:
            directory.transport.is_aborted = watched.is_aborted
            directory.transport.quorum_id = watched.quorum_id
        if has_controller():
            self._failed_syncs = FailedSyncs(self._view)

    # --- The state of the sync step ----------------------------------------------------------------------------------

    @property
    def sync_step_state(self) -> SyncState:
        """This rank's SyncState, with any changes that a script has made to the attributes in PUBLIC_STATE."""
        return replace(self._last_sync_state, **{name: getattr(self, name) for name in PUBLIC_STATE})

    @sync_step_state.setter
    def sync_step_state(self, state: SyncState) -> None:
        self._last_sync_state = state
        for name in PUBLIC_STATE:
            setattr(self, name, getattr(state, name))

    def on_sync_event(self, event: SyncEvent, *facts: object) -> None:
        """Applies an event of sync_state.py. It is not for scripts."""
        self.sync_step_state = self.sync_step_state.after(event, *facts)

    @property
    def _view(self) -> ManagerView:
        return ManagerView(self)

    @property
    def last_quorum(self) -> Any:
        """torchft's QuorumResult for the last quorum, or None before the first."""
        return self._view.client.quorum

    @property
    def members(self) -> frozenset[str]:
        """The replica IDs in the last quorum."""
        quorum = self.last_quorum
        if quorum is None:
            return frozenset()
        return frozenset(quorum.replica_ids)

    @property
    def warming_up(self) -> bool:
        """Whether the current training step is a warm-up."""
        return self.sync_step_state.phase is SyncPhase.WARMING_UP

    @warming_up.setter
    def warming_up(self, value: bool) -> None:
        if value:
            self.sync_step_state = replace(self.sync_step_state, phase=SyncPhase.WARMING_UP)
        elif self.warming_up:
            self.sync_step_state = replace(self.sync_step_state, phase=SyncPhase.TRAINING)

    # --- Healing and joining -----------------------------------------------------------------------------------------

    def on_healed(self) -> None:
        """Records and reports a heal. Runs in the training thread, right after torchft has loaded a peer's state."""
        if self.interval is None:
            self.on_sync_event(SyncEvent.HEALED, False, False)
        else:
            used_copy = getattr(self._view.transport, "has_local_state", False)
            has_outdated_weights = used_copy and self.interval.averages_weights
            self.on_sync_event(SyncEvent.HEALED, True, has_outdated_weights)
            self.interval.reset_weights()
        report_phase("healed", source="peer", step=self.current_step(), donor=self._donor)

    @property
    def _donor(self) -> str | None:
        """The ID of the peer from which the last quorum healed this rank, if any."""
        index = getattr(self.last_quorum, "recover_src_replica_rank", None)
        if index is None:
            return None
        return str(self.last_quorum.replica_ids[index])

    @property
    def lineage(self) -> int:
        """The quorum that committed this state (see fencing.py). It is not in `state_dict()`, because quorum IDs mean
        nothing in another job."""
        return self._fence.lineage if self._fence else 0

    @property
    def is_outdated(self) -> bool:
        """Whether the controller has refused this replica's last sync step. Only rank 0 knows."""
        return self._fence is not None and self._fence.was_refused

    @property
    def is_left_behind(self) -> bool:
        """Whether the peers have trained on without this replica, as during its evaluation. Asks the Lighthouse."""
        return lighthouse.current_status().has_passed(self._view.replica_id, self.current_step())

    def announce_handover(self) -> None:
        """Declares that any replica can write the final model, so that none needs to repeat a step for that."""
        if self._fence:
            self._fence.hands_over = True

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        super().load_state_dict(state_dict)
        if self._fence is None:
            return
        is_from_peer = self._view.pending_state_dict is not None
        if is_from_peer:
            self._fence.lineage = self._fence.quorum.lineage
        else:
            self._fence.lineage = state_dict.get("lineage", 0)

    def receive_in_place(self) -> None:
        """Makes the `PeerTransport` receive a peer's state directly into this rank's tensors.

        Call it once, before the first training step.
        """
        self._view.transport.into = self._view.full_state_dict

    def write_own_state(self, folder: str) -> None:
        """Writes what a peer would heal from, as one file of `torch.save` for each rank. It is not for scripts."""
        os.makedirs(folder, exist_ok=True)
        torch.save(self._view.full_state_dict(), f"{folder}/rank-{self._view.rank}.pt")

    @property
    def joining(self) -> bool:
        """Whether this replica started while its peers trained, and has not contacted the Lighthouse yet."""
        return self._server.pending

    @property
    def saving(self) -> bool:
        """Whether the next sync step is one for a requested checkpoint, which joining peers should not delay."""
        return False

    @property
    def step_seconds(self) -> float:
        """The usual time of a training step, or 0 if it is unknown."""
        return self._catch_up.step_seconds

    @property
    def idle_seconds(self) -> float:
        """How long the peers may compute a constant batch while this rank, which their quorum heals, has no work."""
        quorum = self.last_quorum
        is_behind = quorum is not None and quorum.max_replica_rank is None
        if not is_behind or not self.has_constant_batch:
            return 0.0
        # Peers that were in their first step at this replica's start have not told it a step time.
        usual = max(self.step_seconds, self._catch_up.peer_seconds) or self._view.timeouts["process_group"]
        # Any number of replicas may have left since.
        return usual * stretch(RankInfo.from_environ().replicas, quorum.max_world_size)

    def offer_state(self, summary: Any = None) -> None:
        """Lets joining peers fetch this rank's state until the next vote. Call it after each optimizer step.

        Args:
            summary: A small value for their `peer_summary`. It must not change afterward.
        """
        self._catch_up.offer(summary)

    def peer_summary(self) -> Any:
        """Returns the summary that a training peer has last offered, or None."""
        return self._catch_up.peer_summary()

    def peer_copy(self, size: int) -> dict[str, torch.Tensor] | None:
        """Returns a training peer's `tensors_to_copy`, which have about `size` bytes, or None. Call it in all ranks."""
        return self._catch_up.peer_copy(size)

    def serve_copies_until_quorum(self) -> None:
        """Waits for the requested quorum. That may need a joining peer, which itself waits for `peer_copy`.

        It returns at once unless this rank `serves_copies_early`.
        """
        if not self.serves_copies_early:
            return
        with self._timer.waiting():
            while wait_for_futures([self._view.quorum_future], COPY_POLL_INTERVAL).not_done:
                self._catch_up.copy_early()

    def peers_have_gone_on(self) -> bool:
        """Returns whether a peer has begun the next sync step, or that cannot be known."""
        return self._catch_up.peers_have_gone_on(self.current_step())

    def peer_step(self) -> int | None:
        """Returns the sync step of the training that this replica is joining, or None. Call it in all ranks."""
        if not self.joining:
            return None
        return self._catch_up.peer_step()

    def before_prefetch(self) -> None:
        """Announces to hooks that a transfer outside the quorum may overwrite this rank's state."""

    def transfer_is_moving(self) -> bool:
        """Returns whether the current quorum waits for a state transfer that makes progress."""
        quorum = self.last_quorum
        if not self._catch_up.has_peers or quorum is None:
            return False
        return is_healing(quorum) and self._catch_up.transfer_is_moving(self._view.ranks_per_replica)

    # --- DiLoCo and LocalSGD -----------------------------------------------------------------------------------------

    def train_in_intervals(self, interval: Interval) -> None:
        """Sets this Manager up for local steps between sync steps. Its DiLoCo or LocalSGD calls this."""
        self._check_global_batch("DiLoCo or LocalSGD")
        if self._view.ranks_per_replica > 1:
            self._view.client.donor_store = self._view.store
        self.interval = interval
        self.tensors_to_copy = interval.tensors_to_copy
        self.computes_before_quorum = True
        protection.update(local_steps=True)
        self._guard = IntervalGuard(interval)
        self.checks_gradients = False
        self._catch_up.train_in_intervals(interval)

    @contextlib.contextmanager
    def local_step(self) -> Iterator[None]:
        """Encloses the optimizer hook of DiLoCo or LocalSGD, which ends a training step and may synchronize."""
        self.allow_state_dict_read()
        begins_interval = self.interval is not None and self.interval.sync.local_step == 0
        if begins_interval:
            self._pause_for_move()
        self._catch_up.count_step()
        if self.interval and self.joining:
            self._catch_up.prefetch_for_interval(self.interval)
            self._server.start(self, NO_TIMEOUT)
        yield
        self.on_sync_event(SyncEvent.LOCAL_STEP_ENDED)
        self._catch_up.after_local_step()
        self.offer_state()

    # --- Moves, shutdown and errors ----------------------------------------------------------------------------------

    def before_passes(self) -> None:
        """Pauses now instead of in the next `start_quorum`, for a loop that computes before its quorum.

        The Lighthouse waits for a stopped replica until its heartbeat expires. The peers' passes then fill that time.
        """
        self._hold_if_requested()
        self._is_past_pause = True

    def _pause_for_move(self) -> None:
        """Pauses between a committed sync step and the next quorum, if this replica is to move or to leave.

        The vote itself would be too early: the script may still have a checkpoint or the final model to write.
        """
        if pause.requested(pause.CHECKPOINT):
            saver = local_saver()
            if saver is not None:
                saver.answer_if_written()
        if not self._is_past_pause or self.joining:
            self._hold_if_requested()
        self._is_past_pause = False

    def _hold_if_requested(self) -> None:
        """It is enough that rank 0 pauses, because a replica joins a quorum only with all its ranks.

        A replica that is `joining` pauses too: its first quorum would cost the peers a heal, and might outlast its job.
        """
        move = pause.requested(pause.PEERS)
        if not move:
            return
        is_between_quorums = self.committed or self.joining
        if self._catch_up.has_peers and is_between_quorums and self._view.rank == 0:
            with self._timer.waiting():
                pause.hold(move, -1 if self.joining else self.current_step() - 1)

    def shutdown(self, wait: bool = True) -> None:
        """Leaves the training. Takes the arguments of `torchft.Manager.shutdown`."""
        if watched := survivors.watched(self):
            watched.is_shut_down = True
        self._digests.stop()
        super().shutdown(wait)
        self._catch_up.shutdown(wait)

    def report_error(self, e: Exception) -> None:
        """Records the error `e`, so that the current sync step does not commit, and aborts the process group."""
        is_first = self.errored() is None
        super().report_error(e)  # stores the traceback as text
        # gloo closes its sockets when the last Work is freed, and the traceback's frames reference one.
        e.__traceback__ = None
        if is_first:
            self._on_first_error(e)
            self._abort_group()

    def reject(self, reason: str) -> None:
        """Votes against this sync step. The process group stays open, because peers may still be receiving."""
        if self.errored() is None:
            error = StepRejected(reason)
            super().report_error(error)
            self._on_first_error(error, is_refusal=True)

    def _fail_step(self, message: str) -> None:
        """Logs `message`, makes this rank vote against the commit, and aborts the process group."""
        self._view.logger.warn(message)
        self.report_error(StepRejected(message))

    def _fail_step_fatally(self, error: RuntimeError) -> None:
        """Fails the sync step for all its members, and makes the vote raise `error`, so that this rank restarts."""
        self.on_sync_event(SyncEvent.STATE_LOST, error)
        self.report_error(error)

    def _on_first_error(self, error: Exception, is_refusal: bool = False) -> None:
        report_vote_error(error)
        if self._failed_syncs is not None:
            self._failed_syncs.on_error(error, is_refusal)

    def _abort_group(self) -> None:
        """Aborts the process group, so that its other members fail at once. Any thread may call it."""
        watched = survivors.watched(self)
        if watched is not None and watched.reductions is not None:
            watched.abort()  # also destroys the group in another thread, in case it hangs
        elif isinstance(threading.current_thread(), threading._DummyThread):
            # This is one of the group's own threads, which its destructor joins. Keep the group alive until the next
            # quorum, so that another thread destroys it.
            self._aborted_groups.append(inner_group(self._view.process_group))
        try:
            self._view.process_group.abort()
        except Exception as failure:
            self._view.logger.warn(f"cannot abort the process group: {failure}")

    # --- The quorum --------------------------------------------------------------------------------------------------

    def start_quorum(self, allow_heal: bool = True, *args: Any, **kwargs: Any) -> None:
        """Requests the quorum for the next sync step. Takes the arguments of `torchft.Manager.start_quorum`."""
        self._begin_sync_step()
        with self._timer.waiting():
            if allow_heal and self._needs_warm_up():
                self._start_warm_up()
                return
            self.on_sync_event(SyncEvent.QUORUM_REQUESTED, allow_heal)
            if self.joining:
                self._join(allow_heal)

            interval_seconds = self._catch_up.before_quorum(passes_follow=not self.computes_before_quorum)
            # A joining replica waits for a whole interval of its peers, which may exceed torchft's timeout.
            needed_seconds = QUORUM_INTERVALS * interval_seconds
            has_own_timeout = len(args) >= 2 or "timeout" in kwargs
            may_extend_timeout = needed_seconds > 0 and not has_own_timeout
            if may_extend_timeout and needed_seconds > self._view.timeouts["quorum_timeout"]:
                kwargs["timeout"] = timedelta(seconds=needed_seconds)
            super().start_quorum(allow_heal, *args, **kwargs)

        if not self._view.use_async_quorum:
            self._fail_step_if_member_missing()

    def _begin_sync_step(self) -> None:
        """Forgets the last sync step, and checks an interval's work before a peer can heal from it.

        In per-step training, a replica that is to move pauses here, unless its loop calls `before_passes`.
        """
        self._aborted_groups.clear()
        self._unchecked_device = None
        if self.interval is None:
            self._pause_for_move()
        for part in (self._gradients, self._failed_syncs, self._watchdog):
            if part is not None:
                part.reset()
        if self._guard is not None:
            self._guard.check()

    def _needs_warm_up(self) -> bool:
        """Returns whether this replica joins its peers, and has to compile in a training step before it does."""
        has_run_a_pass = self.computes_before_quorum or self._last_sync_state.phase is not SyncPhase.STARTED
        return not has_run_a_pass and self._catch_up.needs_warm_up()

    def _start_warm_up(self) -> None:
        """Shows torchft a quorum that has failed, so that the all-reduces of this training step do nothing."""
        self.on_sync_event(SyncEvent.WARM_UP_BEGAN)
        self._view.participants = 1
        self._view.quorum_future = Future[None]()
        self._view.quorum_future.set_result(None)
        super().report_error(RuntimeError("this training step is a warm-up"))

    def _join(self, may_heal: bool) -> None:
        """Starts to fetch the peers' state, and then contacts the Lighthouse."""
        prefetches_now = may_heal and self.interval is None  # with an interval, `local_step` does that
        if prefetches_now:
            self._catch_up.prefetch_for_step()
        self._server.start(self, NO_TIMEOUT)

    def _fail_step_if_member_missing(self) -> None:
        """Fails the sync step if a required member is alive, but not in this quorum.

        That happens before the first all-reduce, so that no member of this quorum can commit.
        """
        missing = self._missing_members()
        if not missing:
            return
        if self.errored() is None:  # after a failed heal, a member may still be ahead
            self.on_sync_event(SyncEvent.TRY_REFUSED)
        self._fail_step(f"{', '.join(missing)} may have committed, and is not in this quorum")

    def _missing_members(self) -> list[str]:
        return vote_rules.find_required_outsiders(
            self.required_members, self.members, is_fenced=self._fence is not None
        )

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context whose duration straggler detection does not count as this rank's work."""
        return self._timer.waiting()

    def working(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context for work after a step's first all-reduce, which straggler detection is to count."""
        return self._timer.working()

    def wait_quorum(self) -> None:
        """Waits for the quorum that `start_quorum` has requested."""
        with self._timer.waiting():
            super().wait_quorum()

    # --- The all-reduces ---------------------------------------------------------------------------------------------

    def allreduce(self, *args: Any, **kwargs: Any) -> Any:
        """Starts an all-reduce across replicas and returns its Work. Takes the arguments of
        `torchft.Manager.allreduce`."""
        self._timer.pause()  # from here on, this rank waits for slower peers
        self._fail_step_if_state_invalid()
        self._heal_barrier.before_collective()

        tensor = args[0] if args else kwargs["tensor"]
        reduce_op = args[2] if len(args) > 2 else kwargs.get("reduce_op", torch.distributed.ReduceOp.AVG)
        is_average = reduce_op == torch.distributed.ReduceOp.AVG
        if self.interval is not None and is_average:
            self._weigh_in_place(tensor.detach())
        if self.checks_gradients and self.errored() is None:
            self._gradients.add(self.current_step(), *args, **kwargs)
        self._unchecked_device = tensor.device
        work = super().allreduce(*args, **kwargs)

        is_quantized = args[1] if len(args) > 1 else kwargs.get("should_quantize")
        uses_nccl = isinstance(self._view.process_group, torchft.ProcessGroupNCCL)
        if uses_nccl and not is_quantized:
            torchft_patches.wrap_managed_work(work, OneStreamWork)
        return work

    def fail_step_if_peer_aborted(self) -> None:
        """Fails the sync step if an abort may have left garbage in its all-reduces. With NCCL, this is a collective."""
        device = self._unchecked_device
        if device is None:
            return
        self._unchecked_device = None
        group = self._view.process_group
        may_hide_aborts = len(self.members) > 1 and survivors.is_nccl(group)
        if not may_hide_aborts or self.errored() is not None:
            return
        try:
            check_reductions(group, self.last_quorum, device)
        except Exception as error:  # as in torchft's `allreduce`
            self.report_error(error)

    def _sum(self, tensor: torch.Tensor) -> None:
        super().allreduce(tensor, reduce_op=torch.distributed.ReduceOp.SUM).wait()

    def _weigh_in_place(self, tensor: torch.Tensor) -> None:
        """Scales this replica's term of an average, so that only replicas with work of their own count."""
        if self.sync_step_state.weight is None:
            self._count_contributors(tensor.device)
        weight = self.sync_step_state.weight
        if not weight:
            tensor.zero_()
        elif weight != 1:
            tensor.mul_(weight)

    def _count_contributors(self, device: torch.device) -> None:
        """Runs an all-reduce that counts the replicas with work of their own, and derives this replica's weight."""
        count = torch.tensor([float(self.contributes)], device=device)
        self._sum(count)
        contributors = count.item()
        has_failed = self.errored() or self._view.process_group.errored()
        if not contributors and not has_failed:  # the weights then stay as they are
            self._require_usable_weights()
        are_weights = self.interval is not None and self.interval.averages_weights
        self.on_sync_event(SyncEvent.CONTRIBUTORS_COUNTED, contributors, self.num_participants(), are_weights)

    def _require_usable_weights(self) -> None:
        """Makes this rank restart unless it can continue from its own weights."""
        if self._guard is not None:
            self._guard.require_finite_weights()
        if self.sync_step_state.has_outdated_weights:
            error = TornStateError("this rank has only an old copy of the weights, and its donors are lost")
            self._fail_step_fatally(error)

    # --- The vote ----------------------------------------------------------------------------------------------------

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Votes on the current sync step with the other ranks of this replica.

        Args:
            timeout: How long to wait for the other ranks. In a run, the default leaves a hung rank to the hang
                detector, because the others cannot tell it from one that waits for a long transfer.

        Returns:
            Whether the sync step is committed, so that the optimizer may step.

        Raises:
            RuntimeError: This rank must restart. Either a failed transfer has partly overwritten its state and no peer
                can heal it, or the other ranks of its replica were healed without it.
            FloatingPointError: This rank's gradient was not finite 20 times in a row.
        """
        if self.sync_step_state.phase is SyncPhase.WARMING_UP:
            # A warm-up has no quorum, and so nothing to vote on.
            self.on_sync_event(SyncEvent.VOTED, False)
            return False

        self._check_global_batch("this script")

        # Each of these checks may record an error, which makes this rank vote against the commit.
        self._fail_step_if_state_invalid()
        if self.sync_step_state.fatal_error is not None:
            raise self.sync_step_state.fatal_error
        self._reject_nonfinite_gradients()
        self.fail_step_if_peer_aborted()
        if self.errored() is None and self._resync.take(self.last_quorum):  # after the last collective
            self.reject(vote_rules.RESYNC_REASON)

        # torchft commits if the quorum has enough replicas, and no rank of this replica has recorded an error.
        # A quorum that lacks a replica may also need the controller's confirmation (fencing.py).
        if not timeout and self._watchdog is not None:
            timeout = NO_TIMEOUT  # a slow heal looks like a hung rank here, so leave that to the hang detector
        heals_before = self.heals  # with an asynchronous quorum, torchft loads a peer's state during the vote
        with self._save_waiver.around_vote(self._view, len(self.members)):
            committed = bool(super().should_commit(timeout=timeout))
        self.on_sync_event(SyncEvent.VOTED, committed)

        self._after_vote()
        if not committed:
            self._diagnose_failed_vote()
        is_typical_step = committed and self.heals == heals_before
        work_time.report(self._timer, is_typical_step)
        return committed

    def _check_global_batch(self, subject: str) -> None:
        """Ends a shared run if the result of its next commit would depend on which jobs are running."""
        if self._requires_constant_batch and not self.has_constant_batch:
            self._requires_constant_batch = False  # a run that has trained needs further commits to save
            shared_runs.refuse_varying_batch(subject, has_trained=self.syncs > 0)

    def _reject_nonfinite_gradients(self) -> None:
        """Votes against the commit if a replica's gradient is not finite. This may run an all-reduce."""
        if not self.checks_gradients or self.errored() is not None:
            return
        if not self._gradients.accepts(self.is_participating(), self._sum):
            self.reject("a replica has a non-finite gradient")

    def _diagnose_failed_vote(self) -> None:
        """Finds out whether a failed vote has left this replica partly healed, and whether a link is to blame.

        The controller judges the links, and this may wait for its tests of the network.
        """
        if self._failed_syncs is None or len(self.members) < 2:
            return
        with self._timer.waiting():
            if self._fence and self.last_quorum.heal:
                own_version = fencing.version(self.current_step(), self.lineage)
                self._fence.is_partly_healed = self._failed_syncs.ranks_differ(own_version)
                if self._fence.is_partly_healed:
                    self.on_sync_event(SyncEvent.FELL_BEHIND)
            link_has_failed = self._failed_syncs.consult(self.last_quorum, self.current_step())
            if link_has_failed:
                self.on_sync_event(SyncEvent.LINK_BLAMED)
        if self.link_failed and self._watchdog is not None:
            self._watchdog.limit.on_link_failure()

    def _after_vote(self) -> None:
        """Tells the parts of this Manager that the vote is over."""
        self._view.client.needs_new_group = False  # from now on, torchft reports its own failed commits
        if self.committed and self.compares_batches:
            self._digests.on_commit(len(self.members), self.current_step(), has_intervals=self.interval is not None)
        if not self.committed:
            self._catch_up.on_failed_vote()
        if self._watchdog is not None:
            self._watchdog.on_vote(self.committed)
        self._catch_up.after_vote()
        if self.interval is None:  # otherwise `local_step` counts
            self._catch_up.count_step()

    # --- Checks of this rank's state, before the all-reduces and the vote --------------------------------------------

    def _fail_step_if_state_invalid(self) -> None:
        """Waits for the quorum, and fails the sync step if this rank's state is torn or outdated.

        That keeps the rank out of the all-reduces, whose result its peers would commit.
        """
        if self._view.quorum_future is not None:
            self.wait_quorum()
        if vote_rules.would_use_torn_state(self._view.transport, self.errored):
            message = "a transfer has partly overwritten this rank's state, and no peer can heal it"
            self._fail_step_fatally(TornStateError(message))
        try:
            fabric.require_closed()
            self._check_step()
        except RuntimeError as error:
            self._fail_step_fatally(error)

    def _check_step(self) -> None:
        """Raises if this rank missed its replica's heal, and blocks a commit that would restart training at step 0."""
        if self.sync_step_state.phase is not SyncPhase.REQUESTED:  # once per quorum, because a commit advances the step
            return
        self.on_sync_event(SyncEvent.STATE_CHECKED)
        quorum = self.last_quorum
        if quorum is None or self.errored() is not None:
            return
        is_fenced = self._fence is not None
        vote_rules.require_healed(quorum, self.current_step(), self.lineage if is_fenced else None)
        if is_fenced:  # the controller then knows who has a state
            return
        others = vote_rules.find_possibly_trained(quorum.max_step, self.members)
        if others:
            self._fail_step(f"{', '.join(others)} may hold the trained state, and is not in this quorum")


class DistributedDataParallel(DistributedDataParallelBase):
    """torchft's DistributedDataParallel, which here survives the death of a peer during an all-reduce.

    It averages gradients across replicas only, so each replica must be one rank with the whole model. For larger
    replicas, use `ReplicatedOptimizer`.

    Args:
        manager: This rank's Manager.
        module: The model.
        **kwargs: Passed to torch's DistributedDataParallel.

    Raises:
        UsageError: The replica has several ranks, or the model is sharded.
    """

    def __init__(self, manager: torchft.Manager, module: torch.nn.Module, **kwargs: Any) -> None:
        is_sharded = any(isinstance(parameter, DTensor) for parameter in module.parameters())
        if ManagerView(manager).ranks_per_replica > 1 or is_sharded:
            raise UsageError(
                "slurm_ft.train.ft.DistributedDataParallel needs replicas of one rank with the whole model; several "
                "ranks would train different models. Wrap the model in torch's DistributedDataParallel or fully_shard, "
                "and use `optimizer = slurm_ft.train.ReplicatedOptimizer(model, optimizer)`. For an example, run "
                "`slurm-ft templates copy train_ddp`"
            )
        super().__init__(manager, module, **kwargs)
