"""The training state under faults, with real keepers and a real `keep` loop on the virtual cluster.

Every run is checked by tests/simulations/virtual/judge.py. The stories aim their faults at a window that chance
seldom hits.
"""

import contextlib
import mmap
import os
from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch

from slurm_ft.core.events import Kind
from slurm_ft.train.single_replica.jit import shares
from slurm_ft.util import syscalls
from slurm_ft.util.processes import raise_open_file_limit
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.keep_loop import HANG_AFTER, Script, keeping
from tests.simulations.virtual.search import Plan, draw, play

DDP = Script(steps=8)
FSDP = Script(is_sharded=True, steps=8)
FSDP_EVERY_STEP = replace(FSDP, every_step=True)


def resumes(script, *strikes, seed=1, **hardware):
    """Returns the step from which each restart has continued."""
    loop = play(seed, Plan(script, list(strikes), **hardware))
    assert loop.faults.injected == [strike.kind for strike in strikes]
    return loop.judge.resumes[1:]


@pytest.mark.parametrize("seed", [*range(15), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(15, 30))])
def test_random_faults(seed):
    play(seed, draw(seed + seed_offset()))
    assert torch.is_grad_enabled(), "the story has left autograd off for later tests"


@pytest.mark.usefixtures("exact_seed")
def test_a_link_that_dies_before_the_first_report_costs_no_update():
    """The job ends with 1, because the settings may be wrong. The next one finds the state."""
    loop = play(590_612_351, draw(590_612_351))
    assert loop.judge.resumes[-1] == 1


@pytest.mark.parametrize("skips", range(22, 34))
def test_survivors_save_one_instant_wherever_a_rank_dies(skips):
    assert resumes(replace(DDP, nodes=3, steps=5), Strike("kill rank", "begins update 4", skips)) in ([3], [4])


def test_only_rank_under_ddp_gets_the_snapshots_that_it_asks_for():
    alone = replace(DDP, nodes=1, ranks_per_node=1, every_step=True, step_seconds=0.1)
    assert resumes(alone, Strike("kill rank", "begins update 6")) == [5]


def test_state_is_given_up_after_two_killed_resumes():
    strikes = [
        Strike("kill rank", "begins update 6"),
        Strike("kill rank", "resumes", 5, "node1"),
        Strike("freeze rank", "restores", seconds=0.01),  # waits for the restart, since the survivor may still resume
        Strike("kill rank", "resumes", 5, "node0"),
    ]
    assert resumes(replace(FSDP_EVERY_STEP, save_every=2, spares=0), *strikes) == [5, 5, 4]


def test_spare_replaces_a_sick_node_before_the_state_is_blamed():
    assert set(resumes(replace(DDP, spares=1, save_every=3), Strike("sick", "begins update 5", host="node1"))) == {5}


def test_stops_before_the_first_update_lose_nothing():
    stops = [Strike("stop", "begins update 3"), Strike("stop", "resumes"), Strike("stop", "restores")]
    assert set(resumes(replace(DDP, step_seconds=3.0), *stops)) == {3}


@pytest.mark.parametrize("seed", range(3))
def test_failure_after_the_last_update_repeats_at_most_that(seed):
    """One rank has finished. The other may or may not have taken its last snapshot."""
    strikes = Strike("freeze rank", "makes update 8", host="node1"), Strike("kill rank", "has finished", host="node1")
    assert resumes(FSDP_EVERY_STEP, *strikes, seed=seed) in ([7], [8])


def test_copies_resume_after_a_keeper_was_frozen():
    script = replace(FSDP_EVERY_STEP, spares=1, steps=16, step_seconds=2.0)
    freeze = Strike("freeze keeper", "begins update 3", host="node0", seconds=7.0)
    assert resumes(script, freeze, Strike("kill node", "begins update 15", host="node1")) == [14]


def test_snapshot_on_two_nodes_stays_while_copies_fail():
    script = replace(FSDP_EVERY_STEP, spares=1, step_seconds=0.05, steps=14)
    freeze = Strike("freeze keeper", "makes update 3", host="node0", seconds=5.1)
    assert resumes(script, freeze, Strike("kill node", "begins update 6", host="node1")) == [2]


@pytest.mark.parametrize("anchor", ["restores", "begins update 1"])
def test_keeper_that_crashes_before_the_first_snapshot_is_replaced(anchor):
    assert resumes(FSDP_EVERY_STEP, Strike("kill keeper", anchor), Strike("kill rank", "begins update 6")) == [5]


def test_grace_time_lets_a_stop_finish_after_a_failover():
    """The new head is a job step, so it gets Slurm's SIGTERM."""
    strikes = Strike("kill node", "has made update 2", host="node0"), Strike("stop", "has made update 5")
    preemption = Strike("preempt", "deletes a file")  # the request to stop
    assert resumes(replace(FSDP, spares=1, steps=14, step_seconds=2.0), *strikes, preemption)[-1] >= 6


def test_stop_names_no_state_that_died_with_its_keeper():
    full = Strike("full-quota", "begins update 3", seconds=30.0)
    strikes = full, Strike("stop"), Strike("kill keeper", "", skips=400)
    assert resumes(replace(DDP, nodes=1, ranks_per_node=2, step_seconds=2.0), *strikes) == [0]


def test_spare_takes_over_from_the_only_node():
    script = replace(DDP, nodes=1, spares=1, every_step=True, step_seconds=2.0, save_every=2)
    assert resumes(script, Strike("kill node", "begins update 5", host="node0")) == [4]


def test_new_controller_knows_the_step_of_a_failure():
    """With an earlier step, it could take the failure for one of a crash loop."""
    strikes = [Strike("kill controller", "begins update 7"), Strike("kill rank", host="node1")]
    cluster = play(1, Plan(replace(DDP, step_seconds=0.1), strikes)).cluster
    assert {event.data["train_step"] for event in cluster.events(Kind.RANK_FAILED)} == {6}


def test_script_may_work_for_long_after_its_training():
    assert resumes(replace(DDP, nodes=1, seconds_after=2 * HANG_AFTER)) == []


@pytest.mark.parametrize("seed", [2, 3, 7])
def test_restart_reads_the_state_from_memory_although_it_is_stored(seed, monkeypatch):
    monkeypatch.setattr(shares, "_read_file", lambda path: pytest.fail(f"a rank reads {path}"))
    script = replace(DDP, is_gloo=False, step_seconds=0.3 + 0.03 * seed)  # moves the kill between two heartbeats
    assert resumes(script, Strike("kill rank", "begins update 5", host="node1"), seed=seed) == [4]


def test_kills_just_after_each_update_are_no_crash_loop():
    """The survivor saves an update that no rank has lived to report."""
    kills = [Strike("kill rank", f"has made update {step}", host="node1") for step in (3, 4, 5, 6)]
    assert resumes(DDP, *kills) == [3, 4, 5, 6]


def test_kills_at_different_steps_are_no_crash_loop_although_the_later_are_unreported():
    kills = [Strike("kill rank", anchor, host="node1") for anchor in ("makes update 8", "resumes", "restores")]
    assert set(resumes(FSDP, *kills)) == {3}


def test_new_controller_lets_the_survivors_of_an_agent_write():
    strikes = Strike("kill controller", "has made update 3"), Strike("kill agent", host="node0")
    assert resumes(replace(DDP, nodes=3, step_seconds=2.0, is_gloo=False), *strikes) == [3]


def test_new_controller_lets_the_survivors_of_a_standby_agent_write():
    """After a failover, the replica has one job step on each node."""
    failover = Strike("kill node", "begins update 3", host="node1")
    strikes = Strike("kill controller", "has made update 4"), Strike("kill agent", "begins update 8", host="node0")
    assert resumes(replace(DDP, spares=1, step_seconds=2.0, is_gloo=False), failover, *strikes)[-1] in (7, 8)


def test_stop_in_the_last_step_waits_for_the_final_snapshot_of_all_nodes():
    strikes = Strike("stop", "has made update 7"), Strike("freeze rank", "copies a snapshot", seconds=3.0)
    assert resumes(replace(FSDP, step_seconds=2.0), *strikes, copy_seconds=0.03) in ([], [8])


@pytest.mark.parametrize("seed", range(3))
def test_first_rank_serves_the_store_until_all_have_restored(seed):
    """With nothing left to train, it exits at once. The full quota keeps the ranks from meeting again before that."""
    full_quota = Strike("full-quota", "begins update 8", seconds=45.0)
    # The repeated strike lets one rank pass: the final state is complete only when the other has finished too.
    strikes = full_quota, full_quota._replace(anchor="has finished"), Strike("kill rank", "has finished")
    script = replace(FSDP, step_seconds=2.0, save_every=2)
    assert resumes(script, *strikes, seed=seed) == [8]


def test_keeper_that_starts_on_a_full_disk_gets_copies_once_there_is_room():
    script = replace(FSDP_EVERY_STEP, spares=1, steps=16, step_seconds=2.0)
    strikes = Strike("full-disk", "begins update 3", seconds=3.0), Strike("kill keeper", host="node0")
    assert resumes(script, *strikes, Strike("kill node", "begins update 15", host="node1")) == [14]


def test_stop_does_not_give_up_a_state_that_waits_for_room():
    strikes = Strike("full-quota", "begins update 3", seconds=30.0), Strike("preempt"), Strike("stop", skips=200)
    assert resumes(replace(DDP, nodes=1, ranks_per_node=2, step_seconds=2.0), *strikes) == [3]


@pytest.mark.parametrize("skips", [34, 58])
def test_state_whose_keeper_is_cut_off_during_the_restore_is_not_set_aside(skips):
    """The head has moved to the keeper's node, so it cannot end the ranks that miss the state."""
    failover = Strike("kill node", "has made update 2", host="node0")
    kill = Strike("kill rank", "begins update 6", host="node2")
    cut = Strike("cut", "restores", skips, host="node1", seconds=45.0)
    assert set(resumes(replace(DDP, spares=1), failover, kill, cut, flush_seconds=0.02)[1:]) == {5}


def test_snapshots_stay_on_although_the_new_keeper_starts_slowly():
    crash = Strike("kill keeper", "begins update 3", host="node0")
    slow_start = Strike("freeze keeper", "deletes a file", host="node0", seconds=45.0)
    assert resumes(FSDP_EVERY_STEP, crash, slow_start, Strike("kill rank", "begins update 7")) == [6]


def test_agent_that_is_cut_off_during_a_preemption_does_not_depose_the_head():
    """The head's own agent has exited by then, and the other one gives up before it can start a head."""
    failover = Strike("kill node", "has made update 2", host="node0")
    strikes = failover, Strike("preempt", "begins update 8"), Strike("cut", skips=32, host="node2", seconds=15.0)
    assert resumes(replace(DDP, spares=1), *strikes, seed=1102847) == [2, 8]


def test_next_job_resumes_from_a_checkpoint_that_only_the_event_log_has():
    """The head's node is lost before it has listed the checkpoint of step 2, and the job ends before a failover."""
    script = replace(DDP, nodes=1, ranks_per_node=2, spares=1, step_seconds=0.1, save_every=2, is_gloo=False)
    strikes = Strike("kill node", "has made update 4", host="node0"), Strike("preempt", seconds=0.3)
    assert resumes(script, *strikes, flush_seconds=0.3) == [2]


def test_story_leaves_a_mapping_its_descriptor_although_many_files_are_open():
    """The mapping would close that number again, when a later story has reused it."""
    raise_open_file_limit(5000)
    with contextlib.ExitStack() as files:
        for _ in range(2100):
            files.enter_context(open(os.devnull))
        with keeping(1, DDP) as loop, open(syscalls.memfd_create("slurm-ft-test")) as file:
            memory = loop.cluster.sockets.duplicate(file.fileno())
            os.ftruncate(memory, 8)
            mapping = files.enter_context(mmap.mmap(memory, 8))
        assert mapping.size() == 8
        assert not os.path.exists(f"/proc/self/fd/{memory}")
