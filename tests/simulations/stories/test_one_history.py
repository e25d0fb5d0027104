"""Replicas have one history and one final model. tests/simulations/virtual/replicas/judge.py checks every run."""

import contextlib
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("torchft")

from slurm_ft.controller.checkpoints import save_budget
from slurm_ft.controller.survivors import REPORT_TIMEOUT
from slurm_ft.core.commits import UNBATCHED_COMMITS
from slurm_ft.core.events import Kind
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
from slurm_ft.train.replicas.optimizer.writers import FailedWrites
from slurm_ft.train.runtime import managers
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.edges import nothing
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas.search import FOR_GOOD, Plan, draw_faults, play
from tests.simulations.virtual.replicas.training import HANG_AFTER, OUTAGE_TIMEOUT, Delay, Script

SEEDS = [*range(12), 77, 574, 638, 35, 268, 433, 628, 3213, 3138, 3187, 5079, 5443, 5672]
"""From 77 on: restarted majorities, late replicas and killed writers for without_repairs.toml, a healed saver, half
healed replicas, a node that is tried again during an outage, a stop that an outdated replica cannot answer, a holder
that does not notice a failed sync step, and a writer that is cut off."""
SEEDS += [10051, 5486, 12778, 11304, 21482]
"""A writer that starts after the stop, a final model that was not reported, a stop after the training, heals that keep
failing, and a Lighthouse that does not know the holders of a script with its own Manager."""
SEEDS += [23349, 23813, 25846, 26942, 29624]
"""A checkpoint in a partly healed replica, an outdated quorum with dead links at a stop, a late replica whose write has
failed, quorums that never fail twice with the same members, and a request from a quorum that has broken up."""
SEEDS += [36139, 36441, 41494, 41863]
"""One card with an error while all links are dead, a failed checkpoint of a run that is given up, two silent holders
after a failover, and a replica 0 that waits for the last step of a script with its own Manager."""
SEEDS += [31979, 33505, 60258, 60235]
"""Two quorums with a member that has just died, a node that dies during a stop, and a head that loses its successor."""
SEEDS += [70578, 71219, 72720, 73084]
"""A node and a rank that die while their replica exits, a stop while replicas repeat a finished training, and a head
that dies as it releases the holders of the final model."""
SEEDS += [102364, 103281, 112966]
"""A new quorum while late replicas repeat a finished training, a dead link after all holders have died, and a writer
that is cut off while its peer is one step behind."""
STEPS = 20
"""Enough for all replicas to have joined long before the end."""


def finishes(*strikes, exempted=(), **script):
    """Returns the cluster of a run that has written the right model."""
    training = play(1, Plan(Script(steps=STEPS, **script), list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    assert training.code == 0
    assert training.judge.exempted == set(exempted)
    return training.cluster


def writers(cluster):
    return [event.replica for event in cluster.events(Kind.CHECKPOINT_ENDED, final=True, complete=True)]


@pytest.mark.parametrize("seed", SEEDS)
def test_random_faults(seed):
    play(seed, draw_faults(seed + seed_offset()))


def test_restarted_replica_shows_its_peers_step_with_their_weights():
    script = Script(steps=STEPS, step_seconds=1.0, nodes=2, uses_steps=True)
    training = play(1, Plan(script, [Strike("kill rank", "begins step 3")]))
    assert training.code == 0
    assert training.previews >= script.nodes


@pytest.mark.parametrize("step", [STEPS - 2, STEPS])
def test_restarted_replicas_wait_for_the_one_that_evaluates(step):
    cluster = finishes(Strike("kill peers", "is delayed"), save_every=7, delays=(Delay(2, step, 14.0, "eval"),))
    assert cluster.events(Kind.HELD_BACK, 2)


def test_a_restarted_replica_does_not_train_alone_while_the_holder_is_frozen():
    # Without the holder's heartbeats, the Lighthouse gives the other replica a quorum of its own.
    restart = Strike("kill peers", f"begins step {STEPS - 2}", host="node1")
    freeze = Strike("freeze rank", host="node1", seconds=14.0)
    assert finishes(restart, freeze, replicas=2, save_every=7).events(Kind.HELD_BACK, 1)


def test_a_holder_stops_counting_after_the_outage_timeout():
    evaluation = Delay(2, STEPS - 2, 2 * OUTAGE_TIMEOUT, "eval")
    finishes(Strike("kill peers", "is delayed"), delays=(evaluation,), exempted=["outage_timeout"])


def test_a_replica_that_is_late_for_the_last_step_does_not_repeat_it():
    cluster = finishes(delays=(Delay(0, STEPS - 1, 7.0),))
    assert writers(cluster) == [1]


@pytest.mark.parametrize("min_replicas", [1, 2])
@pytest.mark.parametrize("delay", [Delay(0, STEPS - 1, 7.0), Delay(0, STEPS - 5, OUTAGE_TIMEOUT, "eval")])
def test_a_late_replica_0_runs_the_rest_of_its_script_with_the_final_weights(delay, min_replicas):
    cluster = finishes(delays=(delay,), min_replicas=min_replicas, nodes=2)
    training = cluster.training
    assert writers(cluster) == [1]
    assert training.exported == training.disk[training.final_path]
    assert cluster.events(Kind.RUN_ENDED)[0].data["why"] == "3 of 3 replicas finished"


def test_a_replica_0_whose_loop_ends_during_the_final_write_gets_the_final_weights():
    training = finishes(delays=(Delay(0, STEPS - 2, 10.0, ends_loop=True),), write_seconds=10.0).training
    assert training.exported == training.disk[training.final_path]


def test_the_wait_for_a_late_replica_0_ends_with_a_warning():
    cluster = finishes(delays=(Delay(0, STEPS - 1, FOR_GOOD, "eval"),))
    assert "--outage-timeout sets this limit" in cluster.events(Kind.STEP_ENDING, 0)[0].data["why"]
    assert "warning: replica 0 has not finished" in cluster.events(Kind.RUN_ENDED)[0].data["why"]


def test_other_late_replicas_are_not_waited_for():
    cluster = finishes(delays=(Delay(1, STEPS - 1, OUTAGE_TIMEOUT, "eval"),))
    assert cluster.events(Kind.RUN_ENDED)[0].data["why"] == "2 of 3 replicas finished"


@pytest.mark.parametrize("kind", ["kill rank", "kill node", "freeze rank"])
def test_the_next_replica_replaces_a_lost_writer(kind):
    # The request for its stacks wakes a frozen rank, which must not complete its write before it is killed.
    cluster = finishes(Strike(kind, "writes the final model", seconds=100.0), write_seconds=2.0)
    assert writers(cluster) in ([1], [2])


def test_the_turn_is_kept_for_the_first_replica():
    cluster = finishes(Strike("freeze rank", f"votes on step {STEPS}", host="node0", seconds=0.5))
    assert writers(cluster) == [0]


def test_the_turn_is_kept_while_the_first_replica_evaluates():
    assert writers(finishes(delays=(Delay(0, STEPS, 20.0, "eval"),))) == [0]


def test_a_lost_checkpoint_does_not_fail_a_run_whose_final_model_is_complete():
    # Replica 0 is still busy with its checkpoint when the others have trained the last step and written the model.
    freeze = Strike("freeze rank", "writes a checkpoint", seconds=100.0)
    kill = Strike("kill rank", "has written the final model", skips=20, host="node0")
    assert writers(finishes(freeze, kill, save_every=STEPS - 1)) == [1]


def test_a_dead_link_is_found_although_the_peers_have_a_long_first_timeout():
    restart = Strike("kill peers", f"begins step {STEPS - 2}", host="node0")
    link = Strike("link-error", "resumes", host="node1", seconds=FOR_GOOD)
    cluster = finishes(restart, link, is_gloo=False, min_replicas=3, spares=1)
    assert [event.data["host"] for event in cluster.events(Kind.RANK_FAILED, link=True)] == ["node1"]


@pytest.mark.parametrize("skips", range(4))
def test_the_writer_may_die_while_it_reports_the_final_model(skips):
    finishes(Strike("kill rank", "has written the final model", skips, host="node0"), replicas=2)


def test_a_late_replica_does_not_train_on_after_the_others_have_finished_during_a_stop():
    script = Script(steps=STEPS, delays=(Delay(2, STEPS - 3, 10.0),))
    training = play(1, Plan(script, [Strike("stop", "is delayed")]))
    assert training.disk[training.final_path].step == STEPS
    assert not training.judge.exempted


def test_a_replica_that_was_healed_is_a_holder_before_its_first_commit():
    # Replica 0 restarts and heals from replica 2, but the two are too few to commit at once.
    restart = Strike("kill rank", "is delayed", skips=12, host="node0")
    donor = Strike("kill peers", f"votes on step {STEPS - 1}", skips=15, host="node0")  # after both votes
    freeze = Strike("freeze rank", host="node0", seconds=12.0)
    delays = Delay(0, STEPS - 2, 60.0), Delay(1, STEPS - 2, 60.0, "eval")
    assert finishes(restart, donor, freeze, min_replicas=2, delays=delays).events(Kind.HELD_BACK, 0)


def test_the_step_after_a_long_evaluation_is_no_hang():
    delays = Delay(0, STEPS - 2, 2 * HANG_AFTER, "eval"), Delay(0, STEPS - 2, 3.0)
    assert finishes(replicas=2, delays=delays).attempts() == [1, 1]


def test_a_stop_saves_although_its_writer_dies():
    strikes = [Strike("stop", "begins step 12"), Strike("kill rank", "writes a checkpoint")]
    training = play(1, Plan(Script(steps=10 * STEPS), strikes))
    (ended,) = training.cluster.events(Kind.SAVE_ENDED)
    assert ended.data["why"] == "written by replica 1"
    assert training.disk[ended.data["path"]].step >= 12


@pytest.mark.parametrize(("seconds", "attempts"), [(OUTAGE_TIMEOUT - 2, 1), (OUTAGE_TIMEOUT + 5, 2)])
def test_the_last_holder_is_not_hung_before_the_outage_timeout(seconds, attempts):
    strikes = [
        Strike("kill peers", f"begins step {STEPS - 2}", host="node1"),
        Strike("freeze rank", host="node1", seconds=seconds),
    ]
    training = play(1, Plan(Script(steps=STEPS, replicas=2, min_replicas=2), strikes))
    assert seconds > HANG_AFTER
    assert training.cluster.attempts() == [2, attempts]


def test_a_new_head_keeps_the_last_holder_on_the_node_that_was_cut_off():
    restart = Strike("kill peers", f"begins step {STEPS - 2}", host="node0")
    cluster = finishes(restart, Strike("cut", "resumes", host="node0", seconds=OUTAGE_TIMEOUT - 5))
    assert len(cluster.heads()) == 2
    assert cluster.attempts()[0] == 1


def test_replicas_load_the_checkpoint_that_the_last_holder_has_written_since_their_start():
    restart = Strike("kill peers", "writes a checkpoint")
    loss = Strike("kill node", f"begins step {STEPS - 1}", skips=3, host="node0")
    cluster = finishes(restart, loss, replicas=4, save_every=STEPS - 2, write_seconds=2.0)
    steps = [event.data["step"] for event in cluster.events(Kind.COMMIT, 1, committed=True)]
    assert len(steps) == len(set(steps))


@pytest.mark.parametrize(("healed_rank", "dead_link"), [(0, "node3"), (1, "node2")])
def test_a_replica_that_was_healed_in_one_rank_is_healed_again(healed_rank, dead_link):
    restart = Strike("kill peers", f"begins step {STEPS - 2}", host="node0")
    link = Strike("link-error", "resumes", host=dead_link, seconds=8.0)
    cluster = finishes(restart, link, replicas=2, nodes=2, min_replicas=2, heals_over_link=True)
    assert len(cluster.events(Kind.PHASE, 1, attempt=2, rank=healed_rank, source="peer")) > 1
    assert cluster.attempts() == [1, 2]


def test_a_stop_saves_although_a_required_replica_is_frozen():
    strikes = [Strike("freeze rank", "begins step 12", seconds=FOR_GOOD), Strike("stop")]
    script = Script(steps=10 * STEPS, replicas=2, min_replicas=2, hang_after=300.0, save_within=60.0)
    training = play(1, Plan(script, strikes))
    (ended,) = training.cluster.events(Kind.SAVE_ENDED)
    assert ended.data["complete"]
    assert training.disk[ended.data["path"]].step >= 11


def test_a_stop_saves_although_one_of_two_replicas_hangs_and_sends_heartbeats():
    script = Script(steps=10 * STEPS, replicas=2, delays=(Delay(1, 11, FOR_GOOD),), hang_after=300.0, save_within=60.0)
    training = play(1, Plan(script, [Strike("stop", "begins step 12")]))
    (ended,) = training.cluster.events(Kind.SAVE_ENDED)
    assert ended.data["complete"]
    assert training.disk[ended.data["path"]].step >= 11


def test_a_joiner_that_dies_before_its_quorum_does_not_stall_a_long_training():
    step = 2 * UNBATCHED_COMMITS
    # Replica 1 asks for its first quorum while replica 0 is delayed.
    delays = Delay(1, 0, 12.0), Delay(0, step, 12.0)
    strike = Strike("kill rank", f"begins step {step + 1}", host="node1")
    cluster = play(1, Plan(Script(steps=step + 5, replicas=2, delays=delays), [strike])).cluster
    assert cluster.attempts() == [1, 2]
    assert len(cluster.events(Kind.COMMIT, 0, committed=False)) == 1


def test_a_replica_that_has_rejoined_is_not_taken_for_its_dead_attempt():
    strike = Strike("kill rank", "begins step 10", host="node1")
    cluster = play(1, Plan(Script(steps=3 * STEPS, replicas=2), [strike])).cluster
    rejoined = cluster.events(Kind.COMMIT, 1, attempt=2, committed=True)[0]
    later = [event for event in cluster.events(Kind.COMMIT, 0) if event.data["step"] > rejoined.data["step"]]
    assert later[-1].t - rejoined.t > REPORT_TIMEOUT
    assert all(event.data["committed"] for event in later)


def test_a_replica_that_was_left_behind_does_not_overwrite_a_later_checkpoint(tmp_path, monkeypatch):
    saves = [{"step": 40, "path": str(tmp_path / "out"), "t": 2}, {"step": 20, "path": str(tmp_path / "best"), "t": 1}]
    (tmp_path / "saved.json").write_text(json.dumps({"saves": saves}))
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    written = []
    optimizer = object.__new__(ReplicatedOptimizer)
    optimizer.sync = SimpleNamespace(
        current_step=lambda: 30,
        writers_ahead=list,
        active_preview=nothing,
        state=SimpleNamespace(roll_back=nothing, marked_as_end=contextlib.nullcontext),
        failed_writes=FailedWrites(),
        missed_end=MissedEnd(None, nothing),
    )
    optimizer._checkpoints = SimpleNamespace(write=lambda folder, *_: written.append(Path(folder).name))
    optimizer._best_files = SimpleNamespace(check=nothing)
    monkeypatch.setattr(managers, "is_left_behind", lambda: True)
    optimizer.save(tmp_path / "out")
    optimizer.save(tmp_path / "best")
    assert written == ["best"]
    monkeypatch.setattr(managers, "is_left_behind", lambda: False)  # all replicas have rolled back
    optimizer.save(tmp_path / "out")
    assert written == ["best", "out"]


def write_results(cluster):
    return [(event.replica, "error" not in event.data) for event in cluster.events(Kind.CHECKPOINT_ENDED)]


def test_a_peer_takes_the_periodic_checkpoints_after_a_failed_write_but_not_the_final_model():
    cluster = finishes(replicas=2, min_replicas=2, save_every=6, broken_mounts=(0,))
    assert write_results(cluster) == [(0, False), (1, True), (1, True), (0, True)]


@pytest.mark.parametrize(
    ("broken", "expected"), [((0,), [(0, False), (1, True)]), ((0, 1), [(0, False), (1, False), (0, False)])]
)
def test_a_stop_asks_a_peer_after_a_failed_write(broken, expected):
    script = Script(replicas=2, min_replicas=2, steps=200, broken_mounts=broken)
    training = play(1, Plan(script, [Strike("stop", "begins step 5")]))
    assert write_results(training.cluster) == expected
    assert not training.cluster.events(Kind.RANK_FAILED)


@pytest.mark.parametrize("stop", ["stop", "time-limit"])
def test_a_write_for_a_stop_outlasts_a_failover_that_takes_longer_than_save_within(stop, monkeypatch):
    def with_slow_failover(script):
        spec = real_spec(script)
        return replace(spec, policy=replace(spec.policy, head_timeout=80.0))

    real_spec = Script.spec
    monkeypatch.setattr(Script, "spec", with_slow_failover)
    published = {"save_deadline": UNIX_TIME + 600}  # the virtual Slurm has no time limit
    monkeypatch.setattr(save_budget, "read_number", lambda path: published.get(path.name))
    strikes = [
        Strike(stop, "begins step 12"),
        Strike("freeze head", "writes a checkpoint", host="node0", seconds=FOR_GOOD),
        Strike("freeze controller", skips=20, seconds=FOR_GOOD),
    ]
    script = Script(steps=100 * STEPS, replicas=2, step_seconds=2.0, write_seconds=120.0, hang_after=300.0)
    training = play(1, Plan(script, strikes))
    (ended,) = training.cluster.events(Kind.SAVE_ENDED)
    assert ended.epoch == 2
    assert ended.data["complete"]
    assert training.disk[ended.data["path"]].step >= 11


def test_a_frozen_node_keeps_its_controller_frozen_when_a_shorter_freeze_ends():
    cluster = finishes(
        Strike("freeze controller", "begins step 5", seconds=1.0),
        Strike("freeze node", host="node0", seconds=15.0),
        replicas=2,
        min_replicas=2,
    )
    # A controller that ran on that node would find the other node unreachable.
    assert not cluster.events(Kind.AGENT_UNREACHABLE)
