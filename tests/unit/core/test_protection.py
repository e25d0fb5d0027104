"""The statement of protection never names a lower cost than the ranks and the run can deliver."""

from dataclasses import replace

import pytest

from slurm_ft.core.protection import Setup, StateDescription, assess
from slurm_ft.train.runtime.monitors.protection import Protection

TRAINER = StateDescription(jit=True, resumes=True, own_checkpoints=True, own_interval="500 steps")
NO_SAVES = replace(TRAINER, own_checkpoints=False, own_interval="")
SHARDED = replace(TRAINER, jit=False, snapshots=True, snapshot_steps=32)
TORCHFT = StateDescription(peers=True)
DILOCO = replace(TORCHFT, local_steps=True)
ONE_RANK = Setup(takes_requests=True)
TWO_NODES = Setup(nodes=2, ranks=16, copies=2, spares=1, takes_requests=True)
REPLICAS = Setup(replicas=3, ranks=8)
CHECKPOINT = "since_checkpoint"
SNAPSHOT = "since_snapshot"


@pytest.mark.parametrize(
    ("description", "setup", "costs", "advice"),
    [
        (TRAINER, TWO_NODES, ["nothing", "nothing", CHECKPOINT], ""),
        (TRAINER, replace(TWO_NODES, spares=0), ["nothing", "nothing", CHECKPOINT], "--spares 1"),
        (
            TRAINER,
            replace(TWO_NODES, spares=0, requested_spares=2),
            ["nothing", "nothing", CHECKPOINT],
            "no spare node is left",
        ),
        (TRAINER, replace(TWO_NODES, nodes=1), ["nothing", CHECKPOINT, CHECKPOINT], "the only node"),
        (TRAINER, ONE_RANK, [CHECKPOINT] * 3, "a single rank has no survivor"),
        (NO_SAVES, ONE_RANK, ["everything"] * 3, "--save-every"),
        (NO_SAVES, TWO_NODES, ["nothing", "nothing", "everything"], "--save-every"),
        (NO_SAVES, replace(TWO_NODES, save_every="off"), ["nothing", "nothing", "everything"], "--save-every"),
        (NO_SAVES, replace(TWO_NODES, save_every="30m"), ["nothing", "nothing", CHECKPOINT], ""),
        (SHARDED, TWO_NODES, [SNAPSHOT, SNAPSHOT, CHECKPOINT], "no other rank has a copy"),
        (SHARDED, replace(TWO_NODES, copies=1), [SNAPSHOT, CHECKPOINT, CHECKPOINT], "--copies 2"),
        (StateDescription(live=True), Setup(copies=2), ["nothing", "unknown", "unknown"], "--keeper snapshot"),
        (TORCHFT, REPLICAS, ["nothing", "nothing", "unknown"], "on_save"),
        (TORCHFT, replace(REPLICAS, min_replicas=3), ["nothing", "nothing", "unknown"], "--spares 1"),
        (replace(TORCHFT, min_replicas=3), REPLICAS, ["nothing", "nothing", "unknown"], "--spares 1"),
        (TORCHFT, replace(REPLICAS, absent=2), ["unknown"] * 3, "no other replica is left"),
        (replace(TORCHFT, resumes=True), replace(REPLICAS, absent=2, is_shared=True), [CHECKPOINT] * 3, ""),
        (TORCHFT, Setup(), ["unknown"] * 3, "--replicas 2"),
        (DILOCO, REPLICAS, ["since_sync", "since_sync", "unknown"], "--keeper live"),
        (DILOCO, replace(REPLICAS, is_shared=True), ["since_sync", "since_sync", "unknown"], "sync more often"),
        (replace(DILOCO, live=True), REPLICAS, ["nothing", "since_sync", "unknown"], "sync more often"),
        (StateDescription(resumes=True), Setup(), [CHECKPOINT] * 3, "slurm_ft.train.keep"),
        (StateDescription(), replace(TWO_NODES, takes_requests=False, save_every="5"), ["unknown"] * 3, "on_save"),
    ],
)
def test_costs_and_advice(description, setup, costs, advice):
    statement = assess([description], setup).to_json()
    assert [statement[name] for name in ("failed_rank", "failed_node", "lost_job")] == costs
    assert statement["protected"] == (costs[0] not in ("unknown", "everything"))
    assert advice in statement["lines"][1] if advice else len(statement["lines"]) == 1


def test_text():
    assert assess([replace(TRAINER, world=16)], TWO_NODES).lines() == [
        "protection: 16 ranks train one model. A failed rank or node costs no update; a lost job costs the steps since "
        "the last checkpoint (every 500 steps). The state goes to just-in-time checkpoints in the run folder and the "
        "program's checkpoints. Undeclared state, such as a plain variable, starts again."
    ]


@pytest.mark.parametrize(
    ("fields", "cost", "node", "advice"),
    [
        ({"snapshot_steps": 1}, "at most one update", SNAPSHOT, ""),
        ({"snapshot_steps": 5}, "snapshot (every 5 steps or sooner)", SNAPSHOT, "no other rank has a copy"),
        ({"snapshot_seconds": 119}, "snapshot (every 119 s or sooner)", SNAPSHOT, "--keeper snapshot --copies 2"),
        ({"snapshot_seconds": 121}, "snapshot (every 3 min or sooner)", SNAPSHOT, "under 0.5% of the time"),
        ({"one_copy": True, "reason": "no copy"}, "the last snapshot", CHECKPOINT, "no copy"),
        ({"snapshot_steps": 1, "one_copy": True, "reason": "no room"}, "at most one update", CHECKPOINT, "no room"),
        ({"snapshots": False, "snapshot_steps": 1, "reason": "off"}, "checkpoint (every 500 steps)", CHECKPOINT, "off"),
    ],
)
def test_snapshots(fields, cost, node, advice):
    statement = assess([replace(SHARDED, **{"snapshot_steps": 0} | fields)], TWO_NODES)
    assert statement.rank.text.endswith(cost)
    assert statement.node.loss.name.lower() == node
    assert ("snapshots in the memory of two nodes" in statement.stores) == (node == SNAPSHOT)
    assert advice in statement.advice[0] if advice else not statement.advice


def test_weakest_rank_counts():
    weak = replace(SHARDED, snapshots=False, reason="the keeper is unavailable", remedy="see keeper.log")
    statement = assess([SHARDED, weak], TWO_NODES)
    assert statement == assess([weak], TWO_NODES)
    assert statement.advice == ("the keeper is unavailable (see keeper.log)",)


def test_one_rank_may_write_the_checkpoints_of_all():
    assert assess([StateDescription(), StateDescription(resumes=True)], replace(TWO_NODES, save_every="5")).protected


@pytest.mark.parametrize(
    ("description", "models"),
    [
        (StateDescription(world=8), 3),
        (StateDescription(world=24), 1),
        (replace(TORCHFT, world=8), 1),
        (TORCHFT, None),
        (StateDescription(world=4), None),
        (StateDescription(world=0), None),
    ],
)
def test_number_of_models(description, models):
    assert assess([description], REPLICAS).models == models


@pytest.mark.parametrize(
    ("worlds", "setup", "text"),
    [
        ([1], ONE_RANK, "1 rank trains one model."),
        ([16], TWO_NODES, "16 ranks train one model."),
        ([1], TWO_NODES, "16 ranks train without a common process group"),
        ([16, 1], TWO_NODES, "16 ranks train without a common process group"),
        ([0], TWO_NODES, "16 ranks train out of slurm-ft's sight."),
    ],
)
def test_one_model_is_stated_only_if_it_was_seen(worlds, setup, text):
    descriptions = [StateDescription(world=world, jit=world == 1) for world in worlds]
    assert assess(descriptions, setup).lines()[0].startswith(f"protection: {text}")


def test_description_reads_what_ranks_send():
    assert set(vars(StateDescription())) == {*Protection._fields, "world", "settled"}
    assert StateDescription.from_json(Protection()._asdict()) == StateDescription()
    assert StateDescription.from_json({"jit": "yes", "live": True, "later": 1}) == StateDescription(live=True)


@pytest.mark.parametrize("pattern", ["", "last.pt"])
def test_submitit_is_not_advised_to_use_presets(pattern):
    advice = " ".join(assess([StateDescription(pattern=pattern)], Setup(is_submitit=True)).advice)
    assert "load its latest checkpoint" in advice
    assert "--checkpoints" not in advice and "presets" not in advice


@pytest.mark.parametrize("is_titan", [False, True])
def test_titan_gets_no_advice_for_scripts(is_titan):
    summary, advice = assess([DILOCO], replace(REPLICAS, is_titan=is_titan)).lines()
    assert ("Undeclared state" in summary) == ("keep()" in advice) == (not is_titan)
    assert "--keeper live" in advice
