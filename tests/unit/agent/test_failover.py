"""An orphaned agent ends the run only if no head renews the lease."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

from slurm_ft.agent import failover
from slurm_ft.agent.failover import HeadFailover
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.lease import Claim, Lease
from slurm_ft.run_folder.paths import RunPaths
from tests.support.waiting import until

STALE = 0.3


@pytest.fixture
def paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunPaths:
    monkeypatch.setattr(failover, "RENEW", STALE / 3)
    paths = RunPaths(tmp_path / "run")
    paths.create()
    assert leases.take(paths.lease, Claim(4, "head", job_id="L1"))
    return paths


def make_failover(paths: RunPaths) -> HeadFailover:
    spec = RunSpec("r", ReplicaSpec(("true",)), 1, cluster="local", policy=Policy(head_timeout=STALE))
    return HeadFailover(paths, spec, 0, "here", lambda: 900.0, lambda: "127.0.0.1", lambda _: None)


def test_agent_claims_the_lease_of_a_silent_head(paths: RunPaths) -> None:
    def no_address() -> str:
        raise OSError("this test starts no head")

    async def scenario() -> None:
        subject = make_failover(paths)
        subject._address = no_address
        watching = asyncio.ensure_future(subject.watch())
        await until(lambda: leases.newest(paths.lease).host == "here", what="the agent has claimed the lease")
        watching.cancel()

    asyncio.run(scenario())
    assert leases.newest(paths.lease).epoch == 5


def test_abandoned_run_is_ended_once(paths: RunPaths) -> None:
    async def scenario() -> None:
        await asyncio.gather(make_failover(paths).give_up(), make_failover(paths).give_up())

    asyncio.run(scenario())
    claim = leases.newest(paths.lease)
    assert claim is not None and (claim.epoch, claim.ended) == (5, 75)
    assert [event.kind for event in event_log.read(paths.events)] == [Kind.HEAD_STARTED, Kind.RUN_ENDED]


def test_partitioned_agent_does_not_end_a_supervised_run(paths: RunPaths) -> None:
    async def renew(lease: Lease) -> None:
        while True:
            lease.renew()
            await asyncio.sleep(STALE / 10)

    async def scenario() -> None:
        with contextlib.closing(Lease(paths.lease, leases.read(paths.lease, 4))) as lease:
            head = asyncio.ensure_future(renew(lease))
            await make_failover(paths).give_up()
            head.cancel()

    asyncio.run(scenario())
    claim = leases.newest(paths.lease)
    assert claim is not None and (claim.epoch, claim.ended) == (4, None)
    assert list(event_log.read(paths.events)) == []


def test_a_run_that_has_ended_is_not_ended_again(paths: RunPaths) -> None:
    with contextlib.closing(Lease(paths.lease, leases.read(paths.lease, 4))) as lease:
        lease.release(0)
    asyncio.run(make_failover(paths).give_up())
    claim = leases.newest(paths.lease)
    assert claim is not None and (claim.epoch, claim.ended) == (4, 0)
