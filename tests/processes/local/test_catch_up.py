"""A restarted replica compiles and fetches its state while the others train."""

import itertools
import json
from pathlib import Path

import pytest

from slurm_ft.core.spec import Lighthouse, Policy
from tests.processes.local.running import PYTHON

pytest.importorskip("torchft")
pytestmark = pytest.mark.compares

PROGRAM = Path(__file__).with_name("programs") / "catch_up.py"
WEIGHT_BYTES = 2 * 32 * 32 * 4
# A quorum that waited for the restarted replica would outlast the test.
POLICY = Policy(lighthouse=Lighthouse(join_timeout_ms=400_000, heartbeat_timeout_ms=3000))


def rows(run, **wanted):
    file = run.folder / "trace"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [row for row in map(json.loads, lines) if wanted.items() <= row.items()]


def copied_bytes(run, replica):
    """Counts from the kill on. The replica that starts later is healed before that."""
    last_commit = rows(run, kind="commit", replica=1, attempt=1)[-1]
    since_kill = itertools.dropwhile(last_commit.__ne__, rows(run))
    copies = (row for row in since_kill if row["kind"] == "copy")
    return sum(row["bytes"] for row in copies if (row["replica"], row["rank"]) == (replica, 0))


def start_and_kill(run, mode, replicas, ranks):
    run.start_with(POLICY, replicas, ranks, command=(PYTHON, str(PROGRAM), mode))
    run.wait_until(lambda: all(len(rows(run, kind="commit", replica=r, rank=0)) > 1 for r in range(replicas)))
    run.inject(1, "kill")


def survivor_commits_during(run, phase):
    run.wait_until(lambda: rows(run, kind=phase), what=phase)
    commits = len(rows(run, kind="commit", replica=0, rank=0))
    run.wait_until(lambda: len(rows(run, kind="commit", replica=0, rank=0)) >= commits + 2, what=f"commits in {phase}")
    (run.folder / phase).touch()


def stop_after_the_heal(run):
    run.wait_until(lambda: len(rows(run, kind="commit", attempt=2, rank=0)) > 1, "the heal")
    trace = rows(run)
    run.call("cancel", str(run.paths.root))
    run.ended()
    commits = {(row["sync_step"], row["weights"]) for row in trace if row["kind"] == "commit"}
    assert len(commits) == len(dict(commits))  # one result for each sync step
    return trace


@pytest.mark.parametrize(("mode", "ranks"), [("diloco", 2), ("localsgd", 1)])
def test_state_is_fetched_between_sync_steps(run, mode, ranks):
    start_and_kill(run, mode, 2, ranks)
    survivor_commits_during(run, "compile")
    survivor_commits_during(run, "transfer")
    stop_after_the_heal(run)

    healed = rows(run, attempt=2, healed=True)
    assert len(healed) == ranks and len({row["moments"] for row in healed}) == 1
    # The optimizer's state is exactly the donor's after one training step, which was over before the transfer.
    [snapshot] = rows(run, replica=0, rank=0, moments=healed[0]["moments"])
    assert snapshot["sync_step"] <= healed[0]["sync_step"] - 2
    if mode == "localsgd":  # the outdated weights are not part of the average
        [donor] = rows(run, kind="commit", replica=0, sync_step=healed[0]["sync_step"])
        assert donor["weights"] == donor["before"]
    else:
        # The donor copies only AdamW's moments, and the joiner only the shared weights into its model.
        requests = len(rows(run, kind="request"))  # one, unless a stalled rank has missed its step
        assert 0 < copied_bytes(run, replica=0) <= 2 * WEIGHT_BYTES * requests
        assert copied_bytes(run, replica=1) == WEIGHT_BYTES
        assert [row["received"] for row in healed] == [0] * ranks  # no chunk is fetched again
        assert rows(run, kind="commit", replica=0, sync_step=healed[0]["sync_step"])[0]["offered"] is None


def test_transfer_may_outlast_the_process_group_timeout(run):
    start_and_kill(run, "per-step", 3, 1)
    survivor_commits_during(run, "compile")
    before = len(rows(run))
    trace = stop_after_the_heal(run)
    # Only the warm-up step does not commit.
    assert [(row["replica"], row["sync_step"]) for row in trace[before:] if row["kind"] == "failed"] == [(1, 0)]
    [healed] = rows(run, attempt=2, healed=True)
    assert healed["overlap"] >= 0.15  # the peers' pass, which the reported pause leaves out


def test_all_ranks_heal_from_one_donor_without_a_prefetch(run):
    run.environment["MIN_OVERLAP"] = "inf"
    for phase in ("compile", "transfer"):
        (run.folder / phase).touch()
    start_and_kill(run, "diloco", 3, 2)
    stop_after_the_heal(run)
    assert len({row["moments"] for row in rows(run, attempt=2, healed=True)}) == 1
