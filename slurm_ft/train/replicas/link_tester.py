"""Tests the link to another replica with an all-reduce, when the controller asks for that (failed_syncs.py).

A test runs in the training thread right after a failed vote, so the GPU has nothing else to do. It uses the same
library, settings and network card as the training.
"""

from __future__ import annotations

import threading
from concurrent import futures
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed
import torchft
import torchft.process_group

from slurm_ft.train.patches.torchft_internals import connect_pair
from slurm_ft.train.replicas import survivors
from slurm_ft.train.replicas.abort_relay import AbortRelay
from slurm_ft.train.runtime import progress
from slurm_ft.util.threads import in_thread

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import LinkTest

ABORT_TIMEOUT = 1.0
TEST_ELEMENTS = 1 << 20
"""Enough to fill many packets, because a wrong MTU lets small messages pass."""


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
