"""The thread for blocking calls."""

from __future__ import annotations

import threading

from slurm_ft.util.io_thread import IOThread
from tests.support.waiting import wait_until


def _raises() -> None:
    raise OSError("gone")


def test_calls_run_in_order_and_a_hang_is_visible() -> None:
    io = IOThread("test")
    done = []
    gate = threading.Event()
    io.post(lambda: done.append(1))
    assert io.drain(5.0) and done == [1]
    io.post(lambda: gate.wait(30))
    io.post(_raises, done.append)
    io.post(lambda: 1 / 0)
    wait_until(lambda: io.busy_for > 0)
    assert not io.drain(0.05)
    gate.set()
    assert io.drain(5.0)
    assert isinstance(done[1], OSError) and io.busy_for == 0.0


def test_closed_thread_finishes_queued_calls() -> None:
    io = IOThread("closed")
    done = []
    gate = threading.Event()
    io.post(lambda: gate.wait(30))
    io.post(lambda: done.append(1))
    io.close()
    gate.set()
    wait_until(lambda: not any(thread.name == "closed" for thread in threading.enumerate()))
    assert done == [1]
