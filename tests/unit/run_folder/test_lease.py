"""The lease: one holder per epoch, staleness, and fencing in the event log."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.core.events import Event, Kind, parse
from slurm_ft.core.transitions import fold
from slurm_ft.errors import UsageError
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.lease import RECHECK_AFTER, STALE, Claim, Lease, LeaseHolder, LeaseWatch


class Time:
    """A fake clock. `sleep` advances it and calls `meanwhile`."""

    def __init__(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.now = 100.0
        self._meanwhile = meanwhile

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self._meanwhile()


ELSEWHERE = Claim(1, "node1", "another machine", 4711, "12")


def acquire(folder: Path, time: Time | None = None) -> Lease:
    time = time or Time()
    return lease.acquire(folder, "here", "12", time, time.sleep)


def test_only_one_concurrent_claim_succeeds(tmp_path: Path) -> None:
    folder = tmp_path / "lease"
    start = threading.Barrier(8)
    won: list[int] = []

    def claim(number: int) -> None:
        start.wait()
        if lease.take(folder, Claim(1, f"node{number}")):
            won.append(number)

    threads = [threading.Thread(target=claim, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    current = lease.newest(folder)
    assert len(won) == 1 and current is not None and current.host == f"node{won[0]}"


def test_each_head_takes_the_next_epoch(tmp_path: Path) -> None:
    with closing(acquire(tmp_path / "lease")) as first:
        assert (first.epoch, first.claim.before, first.deposed_by()) == (1, "", 0)
        first.release(0)
    with closing(acquire(tmp_path / "lease")) as second:
        assert (second.epoch, second.claim.before) == (2, "here")
        assert first.deposed_by() == 2
        second.renew()
        first.renew()  # writes only the old epoch's file
        assert lease.newest(tmp_path / "lease") == second.claim


def test_live_head_is_not_replaced(tmp_path: Path) -> None:
    with closing(acquire(tmp_path / "lease")), pytest.raises(UsageError, match=f"process {os.getpid()} on here"):
        acquire(tmp_path / "lease")


def test_dead_local_head_is_replaced_at_once(tmp_path: Path) -> None:
    acquire(tmp_path / "lease").close()  # closes the file, as the process's death would
    time = Time()
    with closing(acquire(tmp_path / "lease", time)) as successor:
        assert (successor.epoch, time.now) == (2, 100.0)


def test_remote_head_is_replaced_once_its_lease_is_stale(tmp_path: Path) -> None:
    lease.take(tmp_path / "lease", ELSEWHERE)
    time = Time()
    with closing(acquire(tmp_path / "lease", time)) as successor:
        assert successor.epoch == 2
    assert STALE <= time.now - 100.0 < STALE + 1


def test_renewing_remote_head_is_not_replaced(tmp_path: Path) -> None:
    lease.take(tmp_path / "lease", ELSEWHERE)
    with closing(Lease(tmp_path / "lease", ELSEWHERE)) as other, pytest.raises(UsageError, match="node1"):
        acquire(tmp_path / "lease", Time(other.renew))


def test_empty_claim_is_replaced_at_once(tmp_path: Path) -> None:
    (tmp_path / "lease").mkdir()
    (tmp_path / "lease" / "1").touch()
    time = Time()
    with closing(acquire(tmp_path / "lease", time)) as successor:
        assert (successor.epoch, time.now) == (2, 100.0)


def test_resume_makes_this_process_the_holder(tmp_path: Path) -> None:
    lease.take(tmp_path / "lease", replace(ELSEWHERE, silence=7.0))
    with closing(Lease.resume(tmp_path / "lease", 1)) as held:
        current = lease.newest(tmp_path / "lease")
        assert current == held.claim and current.pid == os.getpid() and current.silence == 7.0 and current.up > 0
        assert lease.held_by_process(tmp_path / "lease", current)


@given(st.lists(st.tuples(st.floats(0, 5), st.sampled_from(["a", "b", None])), min_size=1))
def test_watch_resets_when_the_lease_changes(checks: list[tuple[float, str | None]]) -> None:
    watch = LeaseWatch()
    now = 0.0
    since = 0.0
    last = object()
    for wait, seen in checks:
        now += wait
        if seen is None or seen != last:
            since = now
            last = seen
        assert watch.unchanged(now, seen) == pytest.approx(now - since)


# --- LeaseHolder -----------------------------------------------------------------------------------------------


def test_suspended_controller_checks_the_lease_before_acting(tmp_path: Path) -> None:
    time = Time()
    with closing(acquire(tmp_path / "lease")) as held:
        holder = LeaseHolder(held, time)
        lease.take(tmp_path / "lease", Claim(2, "node2"))
        assert holder.may_act()  # the last check is recent
        time.now += RECHECK_AFTER + 0.1
        assert not holder.may_act()
        assert holder.deposed_by == 2


def test_busy_controller_checks_the_lease_periodically(tmp_path: Path) -> None:
    time = Time()
    with closing(acquire(tmp_path / "lease")) as held:
        holder = LeaseHolder(held, time)
        lease.take(tmp_path / "lease", Claim(2, "node2"))
        acted = 0
        while acted < 100 and holder.may_act():
            acted += 1
            time.now += RECHECK_AFTER / 4
        assert 0 < acted <= 5


def test_higher_epoch_deposes_at_once(tmp_path: Path) -> None:
    with closing(acquire(tmp_path / "lease")) as held:
        holder = LeaseHolder(held)
        holder.observe_epoch(1)
        assert holder.may_act()
        holder.observe_epoch(2)
        assert not holder.may_act()


def test_unreadable_lease_does_not_depose(tmp_path: Path) -> None:
    time = Time()
    with closing(acquire(tmp_path / "lease")) as held:
        holder = LeaseHolder(held, time)
        (tmp_path / "lease" / "1").unlink()
        (tmp_path / "lease").rmdir()
        (tmp_path / "lease").write_text("no folder")
        time.now += 100.0
        assert holder.may_act()


def test_hung_renewal_does_not_block_may_act(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lease directory is cached, but writing the file blocks."""
    time = Time()
    checks = list[str]()
    hangs = threading.Event()
    unblock = threading.Event()

    def renew(_: Lease) -> None:
        hangs.set()
        assert unblock.wait(30)

    async def scenario(holder: LeaseHolder) -> None:
        keeping = asyncio.ensure_future(holder.keep_renewed(lambda: True, lambda: None))
        await asyncio.to_thread(hangs.wait, 30)
        monkeypatch.setattr(Lease, "deposed_by", lambda _: checks.append("looked") or 0)
        for _ in range(40):
            time.now += RECHECK_AFTER / 4
            assert holder.may_act() and not checks
        time.now += 10 * RECHECK_AFTER  # a controller that was suspended checks anyway
        assert holder.may_act() and checks
        keeping.cancel()
        unblock.set()

    monkeypatch.setattr(Lease, "renew", renew)
    with closing(acquire(tmp_path / "lease")) as held:
        asyncio.run(scenario(LeaseHolder(held, time)))


# --- the log ---------------------------------------------------------------------------------------------------


def _started(epoch: int) -> list[Event]:
    replicas = {"session": "s", "replicas": [["node1"]], "ranks_per_host": 1}
    return [Event(1.0, Kind.RUN_STARTED, None, replicas, epoch)] if epoch == 1 else []


writes = st.lists(st.sampled_from(["old", "new", "newest"]), max_size=40)


@given(writes)
def test_readers_agree_with_the_newest_controller(order: list[str]) -> None:
    """Three controllers write in any order, and each reads the log after its own first event. Readers must arrive at
    the state of the newest controller."""
    epochs = {"old": 1, "new": 2, "newest": 3}
    log = [event.to_line() for event in _started(1)]
    known = {}
    count = 0
    for name in order:
        epoch = epochs[name]
        count = count + 1
        if epoch not in known and epoch > 1:
            log.append(Event(1.0, Kind.HEAD_STARTED, None, {"host": name}, epoch).to_line())
        known.setdefault(epoch, list(parse(log)))
        event = Event(2.0, Kind.STEP_LAUNCHED, 0, {"step": count, "pid": count}, epoch)
        log.append(event.to_line())
        known[epoch].append(event)
    seen = list(parse(log))
    assert [event.epoch for event in seen] == sorted(event.epoch for event in seen)
    last = max(known, default=0)
    assert not known or (seen == known[last] and fold(seen) == fold(known[last]))


def test_a_successor_is_suspected_only_once_its_controller_has_run(tmp_path: Path) -> None:
    lease.take(tmp_path, Claim(2, "healthy", silence=10.0, before="dead"))
    Lease.resume(tmp_path, 2).close()
    assert lease.newest(tmp_path).last_head == "dead"
    controller = Lease.share(tmp_path, 2)
    controller.renew()
    controller.close()
    assert lease.newest(tmp_path).last_head == "healthy"
