"""Subclasses of torchft's Manager and DistributedDataParallel that recover quickly from a dead peer.

    from slurm_ft.train.ft import DistributedDataParallel, Manager

Both take torchft's arguments. A program that slurm-ft starts also gets them when it imports from torchft.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from math import inf
from typing import Any

import torch
import torch.distributed
import torchft
from torch.distributed.tensor import DTensor

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train import fencing, lighthouse, survivors, utilization
from slurm_ft.train.address import own_address, url_host
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_bases import DistributedDataParallelBase, ManagerBase
from slurm_ft.train.patches.torchft_internals import ClientProxy, ManagerView, inner_group
from slurm_ft.train.progress import report_phase
from slurm_ft.train.reductions import Reductions
from slurm_ft.train.saver import STEPS_AHEAD, local_saver
from slurm_ft.train.transport import PeerTransport

__all__ = ["DistributedDataParallel", "Manager", "PeerTransport", "own_address"]

DISCOVERY_TIMEOUT = 3.0
"""Seconds within which a restarted Lighthouse receives a heartbeat from every live replica."""
POLL_INTERVAL = 0.1


def _replica_id_seed(environ: Mapping[str, str]) -> str:
    """Returns a string that stays the same when this replica restarts on this node, or "" without an agent."""
    return "#".join(environ.get(name, "") for name in (env.RUN, env.REPLICA, env.HOST)) if env.SOCKET in environ else ""


class _RecordingClient(ClientProxy):
    """Remembers the last quorum, which torchft's Manager discards."""

    quorum: Any = None

    def request_quorum(self, *args: Any, **kwargs: Any) -> Any:
        self.quorum = super().request_quorum(*args, **kwargs)
        return self.quorum


def _timestamp() -> Any:
    """Returns a timestamp. On an accelerator it is an event in the stream, because kernels run asynchronously."""
    if not torch.accelerator.is_available():
        return time.monotonic()
    try:
        event = torch.Event(torch.accelerator.current_accelerator(), enable_timing=True)
        event.record()
    except RuntimeError:  # this accelerator has no timing events, which must not stop training
        return None
    return event


def _elapsed(begin: Any, end: Any) -> float:
    """Returns the seconds between two results of `_timestamp`."""
    return float(end - begin if isinstance(begin, float) else begin.elapsed_time(end) / 1000)


class Manager(ManagerBase):
    """A torchft Manager that aborts its process group at the first error and keeps its ID across restarts.

    torchft leaves a broken group only at the next quorum. Until then, a rank that is not a ring neighbor of the dead
    one waits for a healthy peer that has given up. Closing the sockets at once spreads the error in milliseconds.

    torchft also gives each start of a replica a new ID, so the Lighthouse delays the next quorum until the old
    heartbeat expires. An agent starts ranks only after their predecessors have exited, so they can safely reuse the ID.

    Args:
        *args: Passed to `torchft.Manager`.
        **kwargs: Passed to `torchft.Manager`.

    Attributes:
        heals: How often this rank has loaded a peer's state.
        syncs: The number of commit votes so far, including failed ones.
        committed: The result of the last vote.
        required_members: IDs of replicas that may have committed a sync step that failed here. While one of them is
            alive, a quorum without it does not commit.
    """

    _fence: fencing.FencedClient | None = None

    required_members: frozenset[str] = frozenset()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.heals = 0
        self.syncs = 0
        self.committed = False
        self._aborted_groups: list[object] = []
        self._may_heal = True
        self._votes_before_save = 0
        self._timer = utilization.WorkTimer(_timestamp, _elapsed)
        seed = _replica_id_seed(os.environ)
        if seed:
            # torchft defaults to the hostname, which peers may be unable to resolve.
            kwargs.setdefault("hostname", url_host(own_address(os.environ)))
        with torchft_patches.stable_replica_id(seed):
            super().__init__(*args, **kwargs)
        view = self._view
        # With a reused ID, the Lighthouse sees no change in membership, and peers would keep the process group that
        # contains the dead process. Reporting a failed commit forces a new quorum ID.
        view.commit_failures = self._synthetic_failures = 1 if seed else 0
        if majority := os.environ.get(env.MAJORITY):
            view.client = self._fence = fencing.FencedClient(view.client, int(majority), view.ranks_per_replica)
        view.client = _RecordingClient(view.client)
        if (watched := survivors.watched(self)) is not None and survivors.is_gloo(view.process_group):
            watched.reductions = Reductions(view.process_group)
        torchft_patches.log_first_error_only(self)

    @property
    def _view(self) -> ManagerView:
        return ManagerView(self)

    @property
    def last_quorum(self) -> Any:
        """torchft's QuorumResult for the last quorum, or None before the first."""
        return self._view.client.quorum

    @property
    def not_without(self) -> frozenset[str]:
        """The former name of `required_members`."""
        return self.required_members

    @not_without.setter
    def not_without(self, members: frozenset[str]) -> None:
        self.required_members = members

    def on_healed(self) -> None:
        self.heals += 1
        report_phase("healed", source="peer", step=self.current_step(), donor=self._donor)

    @property
    def lineage(self) -> int:
        """The quorum that committed this state (see fencing.py). It is not in `state_dict()`, because quorum IDs mean
        nothing in another job."""
        return self._fence.lineage if self._fence else 0

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        super().load_state_dict(state_dict)
        if self._fence:
            from_peer = self._view.pending_state_dict is not None
            self._fence.lineage = self._fence.quorum.lineage if from_peer else state_dict.get("lineage", 0)

    def receive_in_place(self) -> None:
        """Makes the `PeerTransport` receive a peer's state directly into this rank's tensors.

        Call it once, before the first training step.
        """
        self._view.transport.into = self._view.full_state_dict

    def report_error(self, e: Exception) -> None:
        """Records the error `e`, so that the current sync step does not commit, and aborts the process group."""
        first = self.errored() is None
        super().report_error(e)  # stores the traceback as text
        # gloo closes its sockets when the last Work is freed, and the traceback's frames reference one.
        e.__traceback__ = None
        if first:
            self._abort_group()

    def _abort_group(self) -> None:
        if (watched := survivors.watched(self)) is not None and watched.reductions is not None:
            watched.abort()  # also destroys the group in another thread, in case it hangs
        elif isinstance(threading.current_thread(), threading._DummyThread):
            # This is one of the group's own threads, which its destructor joins. Keep the group alive until the next
            # quorum, so that another thread destroys it.
            self._aborted_groups.append(inner_group(self._view.process_group))
        try:
            self._view.process_group.abort()
        except Exception as failure:
            self._view.logger.warn(f"cannot abort the process group: {failure}")

    @property
    def members(self) -> frozenset[str]:
        """The replica IDs in the last quorum."""
        quorum = self.last_quorum
        return frozenset(quorum.replica_ids if quorum is not None else ())

    @property
    def _donor(self) -> str | None:
        """The ID of the peer from which the last quorum healed this rank, if any."""
        rank = getattr(self.last_quorum, "recover_src_replica_rank", None)
        return None if rank is None else str(self.last_quorum.replica_ids[rank])

    def start_quorum(self, allow_heal: bool = True, *args: Any, **kwargs: Any) -> None:
        """Requests the quorum for the next sync step. Takes the arguments of `torchft.Manager.start_quorum`."""
        self._aborted_groups.clear()
        self._may_heal = allow_heal
        with self._timer.waiting():
            super().start_quorum(allow_heal, *args, **kwargs)
        if not self._view.use_async_quorum and (absent := self._missing_members()):
            # Fail before the first all-reduce, so that no member of this quorum can commit.
            message = f"{', '.join(absent)} may have committed, and is not in this quorum"
            self._view.logger.warn(message)
            self.report_error(RuntimeError(message))

    def wait_quorum(self) -> None:
        """Waits for the quorum that `start_quorum` has requested."""
        with self._timer.waiting():
            super().wait_quorum()

    def allreduce(self, *args: Any, **kwargs: Any) -> Any:
        """Starts an all-reduce across replicas and returns its Work. Takes the arguments of
        `torchft.Manager.allreduce`."""
        self._timer.pause()  # from here on, this rank waits for slower peers
        return super().allreduce(*args, **kwargs)

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Votes on the current sync step with the other ranks of this replica.

        Args:
            timeout: How long to wait for the other ranks. Defaults to the Manager's timeout.

        Returns:
            Whether the sync step is committed, so that the optimizer may step.

        Raises:
            RuntimeError: This rank must restart. Either a failed transfer has partly overwritten its state and no peer
                can heal it, or the other ranks of its replica were healed without it.
        """
        transport = self._view.transport
        requested = getattr(transport, "asked_while_torn", False)
        if getattr(transport, "torn", False) and (requested or self.errored() is None):
            raise RuntimeError("a failed transfer has partly overwritten this rank's state, and no peer can heal it")
        self._check_step()
        # The failure that __init__ reported does not count against max_retries.
        self._view.commit_failures -= self._synthetic_failures
        self._synthetic_failures = 0
        heals = self.heals
        with self._committing_for_save():
            self.committed = bool(super().should_commit(timeout=timeout))
        self.syncs += 1
        self._report_utilization(typical=self.committed and self.heals == heals)
        return self.committed

    @contextlib.contextmanager
    def _committing_for_save(self) -> Iterator[None]:
        """A quorum below the run's minimum forms only so that the survivors can save (core/decide.py). A program that
        saves only after a commit may commit in it; one with `on_save` first gets the chance to save without."""
        minimum = self._view.min_replica_size
        saver = local_saver()
        if saver and saver.waiting and len(self.members) < int(os.environ.get(env.MIN_REPLICAS) or 1):
            self._votes_before_save += 1
            if saver.callback is None or self._votes_before_save > STEPS_AHEAD + 1:
                self._view.min_replica_size = 1
        try:
            yield
        finally:
            self._view.min_replica_size = minimum

    def _report_utilization(self, typical: bool) -> None:
        """Reports this rank's compute time since the last vote. torchft has already synchronized the accelerator."""
        if utilization.meter is not None:
            # An accelerator without timing events.
            with contextlib.suppress(RuntimeError, AttributeError, TypeError):
                work = self._timer.next()
                utilization.meter.on_vote(work if typical else None)

    def _check_step(self) -> None:
        """Raises if this rank missed its replica's heal, and blocks a commit that would restart training from step 0.

        torchft requests the quorum with the step of whichever rank calls last. If that rank is up to date, a rank that
        is behind never heals.
        """
        if self._view.quorum_future is not None:
            self.wait_quorum()
        quorum, may_heal = self.last_quorum, self._may_heal
        self._may_heal = False  # check once per quorum, because a commit advances the step
        if quorum is None or not may_heal or self.errored() is not None:
            return
        if self.current_step() != quorum.max_step:
            step, quorum_step = self.current_step(), quorum.max_step
            raise RuntimeError(f"this rank is at sync step {step}, but its replica was healed to {quorum_step}")
        if self._fence and quorum.lineage and self.lineage != quorum.lineage:
            raise RuntimeError(f"this rank missed the healing of its replica at sync step {quorum.max_step}")
        if not quorum.max_step and int(os.environ.get(env.ATTEMPT) or 1) > 1 and (others := self._live_outsiders()):
            message = f"{', '.join(others)} may hold the trained state, and is not in this quorum"
            self._view.logger.warn(message)
            self.report_error(RuntimeError(message))

    def _live_outsiders(self) -> list[str]:
        """Returns the live replicas outside this quorum, which may hold the trained state.

        A restarted Lighthouse is polled until it has heartbeats from this quorum. By then it has those of the other
        replicas too.
        """
        deadline = time.monotonic() + DISCOVERY_TIMEOUT
        while True:
            status = lighthouse.fetch_status(lighthouse.configured_url()) or lighthouse.Status()
            alive = {name for name, age in status.heartbeats.items() if age < lighthouse.MAX_HEARTBEAT_AGE}
            if self.members <= alive or time.monotonic() > deadline:
                return sorted(alive - self.members)
            time.sleep(POLL_INTERVAL)

    def _missing_members(self) -> list[str]:
        """Returns the required members that are alive but not in this quorum.

        If the Lighthouse does not respond, a member counts as alive unless the agent has reported it lost.
        """
        missing = sorted(self.required_members - self.members)
        now = time.monotonic()
        status = lighthouse.fetch_status(lighthouse.configured_url()) if missing else lighthouse.Status()
        if status is None:
            return [name for name in missing if name not in survivors.lost]
        # A restarted replica reuses its ID, so only a heartbeat after its reported loss shows that it is alive.
        ages = {name: status.heartbeats.get(name, inf) for name in missing}
        return [
            name
            for name in missing
            if ages[name] < min(lighthouse.MAX_HEARTBEAT_AGE, now - survivors.lost.get(name, -inf))
        ]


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
        if ManagerView(manager).ranks_per_replica > 1 or any(isinstance(item, DTensor) for item in module.parameters()):
            raise UsageError(
                "slurm_ft.train.ft.DistributedDataParallel needs replicas of one rank with the whole model; several "
                "ranks would train different models. Wrap the model in torch's DistributedDataParallel or fully_shard, "
                "and use `optimizer = slurm_ft.train.ReplicatedOptimizer(model, optimizer)`. For an example, run "
                "`slurm-ft templates copy train_ddp`"
            )
        super().__init__(manager, module, **kwargs)
