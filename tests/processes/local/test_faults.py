"""Recovery from each kind of fault that `slurm-ft inject` supports in a local run."""

from __future__ import annotations

import re
from dataclasses import replace

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from tests.processes.local.running import Run
from tests.support.processes import lives
from tests.support.waiting import wait_until

QUICK = Policy(kill_grace=0.3, stop_grace=0.5, backoff=0.1)


def test_injected_hangs_are_detected_by_missing_progress(run: Run) -> None:
    run.start_with(replace(QUICK, hang_after=3.0), replicas=2)
    run.trains(0)
    run.trains(1)
    for attempt, kind in enumerate(("hang", "gil-deadlock"), 1):
        run.inject(1, kind)
        run.trains(1, attempt + 1)
        assert "hang: no progress for" in run.until(Kind.RANK_FAILED, 1, count=attempt).data["what"]
    assert run.finished() == 0
    assert run.attempts(0) == [(1, "")]


def test_partitioned_node_is_restarted_and_its_old_processes_are_killed(run: Run) -> None:
    """The fault freezes the node's processes. As in a network partition, no connection is reset."""
    run.start_with(replace(QUICK, agent_timeout=5.0), replicas=2)
    run.trains(0)
    frozen = run.trains(1)
    agent = run.agent(1)
    out = run.call("inject", str(run.paths.root), "--replica=1", "--kind=partition", "--seconds=60")
    assert out.returncode == 0, out.stderr
    run.trains(1, attempt=2)
    assert "no heartbeat" in run.until(Kind.AGENT_LOST, 1).data["what"]
    wait_until(lambda: not (lives(frozen) or lives(agent)), what="the frozen processes are killed")
    assert run.finished() == 0
    assert run.attempts(0) == [(1, "")]


def test_controller_lighthouse_and_agent_faults_do_not_affect_other_ranks(run: Run) -> None:
    run.start_with(QUICK, replicas=2)
    peer = run.trains(0)
    run.trains(1)
    controller = run.controller()
    for kind in ("controller", "lighthouse"):
        out = run.call("inject", str(run.paths.root), f"--kind={kind}")
        assert out.returncode == 0 or (kind == "lighthouse" and "no Lighthouse" in out.stderr), out.stderr
        run.until(Kind.CONTROLLER_STARTED, count=2)
    assert int(run.until(Kind.CONTROLLER_STARTED, count=2).data["pid"]) != controller
    run.inject(1, "agent")
    run.trains(1, attempt=2)
    assert run.trains(0) == peer
    assert run.finished() == 0
    assert (run.attempts(0), run.attempts(1)) == ([(1, "")], [(1, ""), (2, "")])


def test_impossible_injections_are_rejected_with_a_reason(run: Run) -> None:
    run.start_with(QUICK)
    run.trains(0)
    refused = {
        ("--replica=0", "--kind=srun"): "a local run has no srun",
        ("--replica=0", "--kind=kill", "--rank=7"): "is not running",
        ("--kind=kill", "--rank=7"): "is not running",
        ("--replica=9", "--kind=hang"): "has no replica 9",
    }
    for options, text in refused.items():
        out = run.call("inject", str(run.paths.root), *options)
        assert out.returncode in (1, 2) and text in out.stderr, out.stderr
    assert run.finished() == 0


def test_campaign_follows_its_seed_and_spares_the_last_healthy_replica(run: Run) -> None:
    run.start_with(QUICK, replicas=2)
    run.trains(0)
    run.trains(1)
    campaign = ("--every=0.4", "--for=4", "--seed=7", "--kind=kill", "--kind=exit:3", "--kind=agent")
    planned = run.call("inject", str(run.paths.root), *campaign, "--dry-run").stdout
    out = run.call("inject", str(run.paths.root), *campaign)
    assert out.returncode == 0, out.stderr
    injected = re.findall(r"s  (\S+): injected", out.stderr)
    assert injected and set(injected) <= {"kill", "exit:3", "agent"}
    assert re.findall(r"s  (\S+)", planned) == re.findall(r"s  (\S+): ", out.stderr)
    assert sum(not event.data["error"] for event in run.events(Kind.INJECTED)) == len(injected)
    assert run.finished() == 0
