"""Reports a failed sync step to the controller, and follows its advice until the replica may retry.

The controller may first have it test links to other replicas, with an all-reduce (controller/detect/links.py). A test
runs in the training thread right after a failed vote, so the GPU has nothing else to do. It uses the same library,
settings and network card as the training.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent import futures
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed
import torchft
import torchft.process_group

from slurm_ft.core import vote_errors
from slurm_ft.train.patches.torchft_internals import ManagerView, connect_pair, was_aborted
from slurm_ft.train.replicas import group_setup, survivors
from slurm_ft.train.replicas.nccl import AbortRelay
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.collectives import LONG_WAIT, ReplicaGroup
from slurm_ft.util.threads import in_thread

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import LinkTest
    from slurm_ft.wire.rank_packets import SyncError, SyncFailure

POLL_INTERVAL = 0.25
FIRST_REPLY_TIMEOUT = 1.0
REPLY_TIMEOUT = 10.0
"""Seconds without a reply after which a replica retries anyway. Training must not depend on the controller."""

_replies: queue.SimpleQueue[Mapping[str, Any]] = queue.SimpleQueue()

ABORT_TIMEOUT = 1.0
TEST_ELEMENTS = 1 << 20
"""Enough to fill many packets, because a wrong MTU lets small messages pass."""


class FailedSyncs:
    """Records the first error of each of a Manager's sync steps, and reports it after the failed vote."""

    def __init__(self, view: ManagerView) -> None:
        self._group = view.process_group
        self._store = view.store
        self._transport = view.transport
        self._ranks = ReplicaGroup(self._connect, view.rank, view.ranks_per_replica, LONG_WAIT)
        self._tester = LinkTester(self._group, self._store, view.rank)
        self._error: str | None = None
        self._is_refusal = False  # whether this rank has rejected the step, although its communication worked
        self._began = time.monotonic()
        progress.COMMANDS["sync_advice"] = _replies.put

    def _connect(self) -> Any:
        return torch.distributed.PrefixStore("slurm-ft/failed-syncs", self._store.clone())

    def reset(self) -> None:
        """Begins a sync step."""
        self._began = time.monotonic()
        self._error = None
        self._is_refusal = False

    def on_error(self, error: Exception, is_refusal: bool = False) -> None:
        """Records the first error of a sync step. Scripts also report errors of their own, to skip a step."""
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
        report = self._gather_report(quorum, step)
        if not report["error"]:
            if self._ranks.rank == 0:
                progress.send("sync_failed", **report)
            return False

        progress.send("waits")
        while True:
            advice = self._ranks.broadcast(lambda: _request_advice(report))
            test = advice.get("test")
            if not test:
                break
            self._run_test(test, report)
        self._tester.close()
        progress.send("wait_ended")

        link_failed = bool(advice.get("link_failed"))
        if link_failed:
            group_setup.limit_of(self._group).on_link_failure()
        return link_failed

    def _gather_report(self, quorum: Any, step: int) -> SyncFailure:
        """Combines what the ranks of this replica know about the failed sync step."""
        is_torn = getattr(self._transport, "torn", False)
        own_step = 0 if is_torn else step
        gathered = self._ranks.gather((self._error, self._is_refusal, own_step))
        errors, refusals, steps = zip(*gathered, strict=True)
        if len(set(steps)) > 1:  # a partly healed state is of no use
            own_step = 0
        report: SyncFailure = {
            "quorum_id": quorum.quorum_id,
            "members": list(quorum.replica_ids),
            "step": quorum.max_step,
            "own_step": own_step,
            "seconds": time.monotonic() - self._began,
            "store": f"{self._store.host}:{self._store.port}",
            "round": 0,
            "passed": False,
            "rank": 0,
            "error": "",  # tells the controller that communication has not failed
        }
        if not any(refusals):
            _add_cause(report, _likeliest_cause(errors))
        return report

    def _run_test(self, test: LinkTest, report: SyncFailure) -> None:
        """Tests a link in all ranks of this replica, and writes the result into `report`."""
        name = f"link-test-{report['quorum_id']}-{test['round']}"
        errors = self._ranks.gather(self._tester.run(name, test))
        cause = _likeliest_cause(errors)
        report["round"] = test["round"]
        report["passed"] = cause is None
        if not vote_errors.is_local(report["error"]):
            _add_cause(report, cause)


def _likeliest_cause(errors: Sequence[str | None]) -> SyncError | None:
    """Takes the error of each rank, and returns the most specific one with its rank. Returns None if there is none."""
    actual = [error for error in errors if error is not None]
    if not actual:
        return None
    error = max(actual, key=vote_errors.specificity)
    return {"rank": errors.index(error), "error": error}


def _add_cause(report: SyncFailure, cause: SyncError | None) -> None:
    if cause is not None:
        report["rank"] = cause["rank"]
        report["error"] = cause["error"]


def _request_advice(report: SyncFailure) -> Mapping[str, Any]:
    """Repeats the report until the controller has a new test or lets the replica retry. Returns {} if it is silent."""
    timeout = REPLY_TIMEOUT if report["round"] else FIRST_REPLY_TIMEOUT
    deadline = time.monotonic() + timeout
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


class LinkTester:
    """Runs this rank's part of each test. `training_group` and `store` are those of its Manager."""

    def __init__(self, training_group: Any, store: Any, rank: int) -> None:
        self._training_group = training_group
        self._store = store
        self._rank = rank
        self._open_group: Any = None

    def run(self, name: str, test: LinkTest) -> str | None:
        """Runs an all-reduce with the same rank of one other replica. Returns its error, or None if it has passed."""
        timeout = timedelta(seconds=test["timeout"])
        if survivors.is_nccl(self._training_group):
            group = torchft.ProcessGroupNCCL(timeout)
            gpu = torch.device("cuda", torch.cuda.current_device())
        elif survivors.is_gloo(self._training_group):
            group = torchft.ProcessGroupGloo(timeout)
            gpu = None
        else:
            return None  # the controller then goes by the errors of the sync steps
        self.close()
        self._open_group = group

        pair = _Pair(group, gpu, name, test, self._rank, self._store.port)
        error = pair.run()
        if error is not None:
            self.close(failed=True)
        return error

    def close(self, failed: bool = False) -> None:
        """Closes the process group of the last test.

        After a passed test, call it only when the next advice has come, because the partner may still be receiving.
        """
        group = self._open_group
        self._open_group = None
        if group is not None:
            group.abort(errored=failed)


class _Pair:
    """The process group of one test, whose members are this rank and its partner. `gpu` is None with gloo."""

    def __init__(
        self, group: Any, gpu: torch.device | None, name: str, test: LinkTest, rank: int, own_store_port: int
    ) -> None:
        self._group = group
        self._gpu = gpu
        self._name = name
        self._test = test
        self._rank = rank
        self._watched = survivors.WatchedManager(group)
        self._watched.store_port = own_store_port
        self._watched.on_quorum(["self", "partner"])
        self._connected = threading.Event()

    def run(self) -> str | None:
        """Connects and all-reduces within the test's timeouts. Returns the error, or None."""
        # Neither library can be interrupted while it connects, so the thread may be left behind.
        result = in_thread("slurm-ft link test", self._connect_and_reduce)
        error = self._wait_for(result)
        if error is not None:
            self._watched.abandon()
            futures.wait([result], ABORT_TIMEOUT)  # an NCCL setup must restore the environment before the next begins
        return error

    def _wait_for(self, result: futures.Future[str | None]) -> str | None:
        connect_timeout = self._test["connect_timeout"]
        futures.wait([result], connect_timeout)
        limit = self._test["timeout"] if self._connected.is_set() else connect_timeout
        if futures.wait([result], limit - connect_timeout).done:
            return result.result()
        return f"timed out: no all-reduce within {limit:.0f} s"

    def _connect_and_reduce(self) -> str | None:
        try:
            if self._gpu is not None:
                torch.cuda.set_device(self._gpu)
            # Often only one side gets an error. The relay has its own connection, which an abort leaves open.
            with AbortRelay(self._open_store(), 2, self._watched.abandon):
                self._watched.configure(self._connect)
                self._connected.set()
                self._sum_ones()
        except Exception as error:
            return progress.describe_error(error)
        return None

    def _open_store(self) -> Any:
        address = f"{self._test['store']}/{self._name}/{self._rank}"
        return torchft.process_group.create_store_client(address, timedelta(seconds=self._test["timeout"]))

    def _connect(self) -> None:
        connect_pair(self._group, self._open_store(), self._test["index"], self._name)

    def _sum_ones(self) -> None:
        ones = torch.ones(TEST_ELEMENTS, device="cpu" if self._gpu is None else self._gpu)
        self._group.allreduce([ones], torch.distributed.AllreduceOptions()).wait()
        if not ones.eq(2).all().item():
            raise RuntimeError("an all-reduce was aborted, or gave a wrong sum")
