"""TCP probes of nodes."""

from __future__ import annotations

import asyncio

import pytest

from slurm_ft.controller.detect import liveness
from slurm_ft.controller.detect.liveness import HostProber


def test_node_is_unreachable_only_if_it_responded_before(monkeypatch: pytest.MonkeyPatch) -> None:
    reachable = {"10.0.0.1": True, "10.0.0.2": True, "firewall": False}

    async def answers(address: str) -> bool:
        return reachable[address]

    monkeypatch.setattr(liveness, "_responds", answers)

    async def scenario() -> None:
        tasks = list[asyncio.Task[None]]()
        hosts = HostProber(lambda work: tasks.append(asyncio.ensure_future(work)))

        async def ask_all() -> set[str]:
            for address in (*reachable, *reachable, ""):
                hosts.probe(address)
            assert len(tasks) == len(reachable), "one probe per address at a time"
            await asyncio.gather(*tasks)
            tasks.clear()
            return {address for address in reachable if hosts.is_unreachable(address)}

        assert await ask_all() == set()
        reachable["10.0.0.2"] = False
        assert await ask_all() == {"10.0.0.2"}
        reachable["10.0.0.2"] = True
        assert await ask_all() == set()

    asyncio.run(scenario())


def test_localhost_responds_to_a_probe() -> None:
    assert asyncio.run(liveness._responds("127.0.0.1"))
