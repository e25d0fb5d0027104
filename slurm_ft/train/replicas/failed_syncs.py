"""Reports a failed sync step to the controller, and tests the link to another replica if it asks for that.

See controller/detect/links.py. This runs in the training thread right after the vote, so the GPU has nothing else to
do, and a test uses the same library, settings and network card as the training.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Mapping
from concurrent import futures
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed
import torchft
import torchft.process_group

from slurm_ft.core import vote_errors
from slurm_ft.train.patches.torchft_internals import ManagerView, connect_pair, was_aborted
from slurm_ft.train.replicas import setup_limit, survivors
from slurm_ft.train.replicas.abort_relay import AbortRelay
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.collectives import LONG_WAIT, ReplicaGroup
from slurm_ft.util.threads import in_thread

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import SyncError, SyncFailure

POLL_INTERVAL = 0.25
FIRST_REPLY_TIMEOUT = 1.0
REPLY_TIMEOUT = 10.0
"""Seconds without a reply after which a replica retries anyway. Training must not depend on the controller."""
ABORT_TIMEOUT = 1.0
TEST_ELEMENTS = 1 << 20
"""Enough to fill many packets, because a wrong MTU lets small messages pass."""

_replies: queue.SimpleQueue[Mapping[str, Any]] = queue.SimpleQueue()


class FailedSyncs:
    """Follows the errors of one Manager."""

    def __init__(self, view: ManagerView) -> None:
        self._group = view.process_group
        self._store = view.store
        self._transport = view.transport
        self._ranks = ReplicaGroup(self._connect, view.rank, view.ranks_per_replica, LONG_WAIT)
        self._error = ""
        self._is_refusal = False
        self._began = time.monotonic()
        self._test_groups: list[Any] = []
        progress.COMMANDS["sync_advice"] = _replies.put

    def _connect(self) -> Any:
        return torch.distributed.PrefixStore("slurm-ft/failed-syncs", self._store.clone())

    def reset(self) -> None:
        self._began = time.monotonic()
        self._error = ""
        self._is_refusal = False

    def on_error(self, error: Exception, is_refusal: bool = False) -> None:
        """Takes the first error of a sync step. Scripts also report errors of their own, to skip a step."""
        self._error = progress.describe_error(error)
        self._is_refusal = is_refusal or not vote_errors.COMMUNICATION.search(self._error)
        if self._is_refusal and was_aborted(self._group):  # it has judged the garbage of an aborted collective
            self._error = vote_errors.ABORTED
            self._is_refusal = False

    def ranks_differ(self, version: int) -> bool:
        """Returns whether the ranks of this replica have states of different versions. All ranks must call it."""
        return len(set(self._ranks.gather(version))) > 1

    def consult(self, quorum: Any, step: int) -> bool:
        """Waits until the replica may retry, and returns whether a link was at fault. All ranks must call it."""
        own_step = 0 if getattr(self._transport, "torn", False) else step
        errors, refusals, steps = zip(*self._ranks.gather((self._error, self._is_refusal, own_step)), strict=True)
        report: SyncFailure = {
            "quorum_id": quorum.quorum_id,
            "members": list(quorum.replica_ids),
            "step": quorum.max_step,
            "own_step": own_step if len(set(steps)) == 1 else 0,  # a partly healed state is of no use
            "seconds": time.monotonic() - self._began,
            "store": f"{self._store.host}:{self._store.port}",
            "round": 0,
            "passed": False,
            **_most_telling([""] if any(refusals) else list(errors)),
        }
        if not report["error"]:
            if self._ranks.rank == 0:
                progress.send("sync_failed", **report)
            return False
        progress.send("waits")
        while test := (advice := self._ranks.broadcast(lambda: _ask(report))).get("test"):
            name = f"link-test-{quorum.quorum_id}-{test['round']}"
            results = self._ranks.gather(self._test(name, test))
            report["round"] = test["round"]
            report["passed"] = not any(results)
            if any(results) and not vote_errors.is_local(report["error"]):
                cause = _most_telling(results)
                report.update({"error": cause["error"], "rank": cause["rank"]})
        self._close_tests()
        progress.send("wait_ended")
        if advice.get("link_failed"):
            setup_limit.limit_of(self._group).on_link_failure()
        return bool(advice.get("link_failed"))

    def _test(self, name: str, test: Mapping[str, Any]) -> str:
        """Runs an all-reduce with the same rank of one other replica. Returns its error, or ''."""
        uses_nccl = survivors.is_nccl(self._group)
        if not uses_nccl and not survivors.is_gloo(self._group):
            return ""  # the controller then goes by the errors of the sync steps
        timeout = timedelta(seconds=test["timeout"])
        group = torchft.ProcessGroupNCCL(timeout) if uses_nccl else torchft.ProcessGroupGloo(timeout)
        device = torch.device("cuda", torch.cuda.current_device()) if uses_nccl else torch.device("cpu")
        self._close_tests()
        self._test_groups.append(group)
        watched = survivors.WatchedManager(group)
        watched.store_port = self._store.port
        watched.on_quorum(["self", "partner"])
        connected = threading.Event()

        def open_store() -> Any:
            return torchft.process_group.create_store_client(f"{test['store']}/{name}/{self._ranks.rank}", timeout)

        def run() -> str:
            try:
                if uses_nccl:
                    torch.cuda.set_device(device)
                # Often only one side gets an error. The relay has its own connection, which an abort leaves open.
                with AbortRelay(open_store(), 2, watched.abandon):
                    watched.configure(lambda: connect_pair(group, open_store(), test["index"], name))
                    connected.set()
                    _sum_ones(group, device)
            except Exception as error:
                return progress.describe_error(error)
            return ""

        # Neither library can be interrupted while it connects, so the thread may be left behind.
        result = in_thread("slurm-ft link test", run)
        futures.wait([result], test["connect_timeout"])
        limit = test["timeout"] if connected.is_set() else test["connect_timeout"]
        has_ended = bool(futures.wait([result], limit - test["connect_timeout"]).done)
        error = result.result() if has_ended else f"timed out: no all-reduce within {limit:.0f} s"
        if error:
            watched.abandon()
            futures.wait([result], ABORT_TIMEOUT)  # an NCCL setup must restore the environment before the next begins
            self._close_tests(failed=True)
        return error

    def _close_tests(self, failed: bool = False) -> None:
        """A group that has passed stays open until the next advice, because the partner may still be receiving."""
        while self._test_groups:
            self._test_groups.pop().abort(errored=failed)


def _sum_ones(group: Any, device: torch.device) -> None:
    ones = torch.ones(TEST_ELEMENTS, device=device)
    group.allreduce([ones], torch.distributed.AllreduceOptions()).wait()
    if not ones.eq(2).all().item():
        raise RuntimeError("an all-reduce was aborted, or gave a wrong sum")


def _most_telling(errors: list[str]) -> SyncError:
    """Takes the error of each rank, and returns the likeliest cause with its rank."""
    error = max(errors, key=lambda text: (bool(text), vote_errors.specificity(text)))
    return {"rank": errors.index(error), "error": error}


def _ask(report: SyncFailure) -> Mapping[str, Any]:
    """Repeats the report until the controller has a new test or lets the replica retry. Returns {} if it is silent."""
    deadline = time.monotonic() + (REPLY_TIMEOUT if report["round"] else FIRST_REPLY_TIMEOUT)
    progress.send("sync_failed", **report)
    while time.monotonic() < deadline:
        try:
            advice = _replies.get(timeout=POLL_INTERVAL)
        except queue.Empty:
            progress.send("sync_failed", **report)
            continue
        if advice["quorum_id"] != report["quorum_id"]:
            continue
        has_new_test = "test" in advice and advice["test"]["round"] > report["round"]
        if advice["proceed"] or has_new_test:
            return advice
        deadline = time.monotonic() + REPLY_TIMEOUT
    return {}
