"""`slurm-ft run --keeper`: restoring the state of killed torchtitan ranks, and cleaning up."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.launch.local import launcher as local
from tests.processes.local.running import PYTHON, Run
from tests.support.waiting import STARTUP, wait_until

MISSING = [name for name in ("torch", "torchft", "torchtitan") if importlib.util.find_spec(name) is None]
needs_titan = pytest.mark.skipif(bool(MISSING), reason=f"needs {', '.join(MISSING)}: pip install 'slurm-ft[train]'")

PROGRAMS = Path(__file__).with_name("programs")
TITAN = ("titan", "--sync-steps", "8", "--config", "digest_config:small", "--steps")
ALL_OR_WAIT = ("--replicas=2", "--min-replicas=2")
FORWARD = "forward"
QUORUM = "quorum"
COMMIT = "commit"
OPTIMIZER = "optimizer"


def train(run: Run, *options: str, kills: Sequence[tuple[int, int, int, str]] = (), steps: int = 24) -> list[str]:
    """Runs titan to completion, and returns the state digests of both replicas."""
    run.environment |= {"PYTHONPATH": str(PROGRAMS), "KILLS": json.dumps(list(kills)), "OMP_NUM_THREADS": "1"}
    run.start(*ALL_OR_WAIT, *options, command=(*TITAN, str(steps)))
    code, text = run.ended()
    assert code == 0, text
    return [(run.paths.root / f"digest.{replica}.0").read_text() for replica in (0, 1)]


def healed(run: Run, replica: int) -> list[tuple[str, int]]:
    """Returns the source and step of the state that a replica restored at each restart."""
    phases = [event.data for event in run.events(Kind.PHASE, replica) if event.data.get("source")]
    return [(data["source"], data["source_step"]) for data in phases]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The digests of a run without kills and without a keeper."""
    run = Run(tmp_path_factory.mktemp("undisturbed"))
    try:
        return train(run)
    finally:
        run.close()


@pytest.mark.compares
@needs_titan
def test_diloco_with_kills_is_bitwise_equal_to_an_undisturbed_run(run: Run, undisturbed: list[str]) -> None:
    """A batch depends only on (seed, step, replica), and an inner step only on weights, moments and batch. The outer
    step depends on the sum of both replicas' updates, which is commutative. With `--min-replicas 2`, no replica commits
    alone: the survivor waits, keeps its work and retries. So if a killed replica restores its own state, every sync
    step matches the undisturbed run. So does the final state: weights, inner and outer moments, the parameters of the
    last sync step, and torchft's counters.

    The kills hit a forward pass (twice), the moment before the quorum request, and the middle of an optimizer step. The
    last one invalidates live memory, so the replica repeats the interval from its snapshot. The next test covers a kill
    between the vote and the outer step, after which the replica gets its peer's inner moments.
    """
    kills = [(1, 1, 11, FORWARD), (0, 1, 16, QUORUM), (1, 2, 19, OPTIMIZER), (1, 3, 20, FORWARD)]
    assert train(run, "--keeper=both", kills=kills) == undisturbed
    assert healed(run, 0) == [("live", 16)]
    assert healed(run, 1) == [("live", 10), ("snapshot", 16), ("live", 19)]
    report = run.call("report", str(run.paths.root)).stdout
    assert "state from: live memory (training step 10)" in report
    assert "state from: a snapshot in memory (training step 16)" in report
    assert nothing_is_left(run)


@pytest.mark.compares
@needs_titan
def test_replica_behind_its_peers_heals_from_them(run: Run) -> None:
    """The kill comes between the vote and the outer step, so the peer has already committed."""
    train(run, "--keeper=live", kills=[(0, 1, 8, COMMIT)], steps=16)
    assert healed(run, 0)[-1][0] == "peer"
    assert "state from: a peer" in run.call("report", str(run.paths.root)).stdout
    assert nothing_is_left(run)


def keepers(run: Run) -> list[int]:
    return [member.pid for member in local.members(f"{run.paths.root}#keeper.")]


def nothing_is_left(run: Run) -> bool:
    gone = not any(socket_path(run.paths.root, host).parent.exists() for host in local.hosts(2))
    return run.all_gone() and gone


def test_keeper_outlives_agent_and_controller_and_exits_with_the_run(run: Run) -> None:
    run.start("--keeper=live")
    run.trains(0)
    (keeper,) = keepers(run)
    os.kill(run.agent(0), signal.SIGKILL)
    run.trains(0, attempt=2)
    os.kill(run.controller(), signal.SIGKILL)
    run.until(Kind.CONTROLLER_STARTED, count=2)
    run.inject(0, "kill")
    run.trains(0, attempt=3)
    assert keepers(run) == [keeper]
    assert run.finished() == 0
    assert nothing_is_left(run)


def test_killed_keeper_restarts_without_affecting_ranks(run: Run) -> None:
    run.start("--keeper=live")
    rank = run.trains(0)
    (keeper,) = keepers(run)
    os.kill(keeper, signal.SIGKILL)
    run.wait_until(lambda: len(run.events(Kind.KEEPER)) == 3)
    ended = run.events(Kind.KEEPER)[1].data
    assert (ended["what"], ended["why"]) == ("ended", "the keeper was killed by SIGKILL")
    (host,) = local.hosts(1)
    KeeperClient.connect(socket_path(run.paths.root, host), STARTUP).close()
    assert keepers(run) not in ([], [keeper])
    assert run.trains(0) == rank
    assert run.finished() == 0
    assert nothing_is_left(run)


def test_orphaned_keeper_exits(run: Run) -> None:
    run.start_with(Policy(kill_grace=0.2, orphan_timeout=3.0), keeper="live")
    run.trains(0)
    assert keepers(run)
    os.kill(run.head.pid, signal.SIGSTOP)
    os.kill(run.controller(), signal.SIGKILL)
    os.kill(run.head.pid, signal.SIGKILL)
    wait_until(lambda: not keepers(run), STARTUP, "the keeper exits")
    assert nothing_is_left(run)


def test_without_the_option_there_is_no_keeper(run: Run) -> None:
    run.start(command=(PYTHON, "-c", "import os; print(repr(os.environ['SLURM_FT_KEEPER']))"))
    assert run.ended()[0] == 0
    assert run.events(Kind.KEEPER) == [] and run.log(0, 1) == "''\n"
