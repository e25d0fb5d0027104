"""The transitions of a rank's sync step."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft.train.replicas.sync_state import TRANSITIONS, SyncEvent, SyncPhase, SyncState

JOINER = SyncState().after(SyncEvent.FELL_BEHIND)


def test_a_warm_up_commits_nothing_and_is_not_repeated():
    warm = JOINER.after(SyncEvent.WARM_UP_BEGAN).after(SyncEvent.VOTED, True)
    assert warm == SyncState(SyncPhase.TRAINING, catching_up=True, syncs=1)
    assert warm.after(SyncEvent.WARM_UP_BEGAN) == warm


@pytest.mark.parametrize(
    ("contributes", "contributors", "are_weights", "weight"),
    [(True, 2, False, 1.5), (False, 2, True, 0), (False, 0, True, 1), (False, 0, False, 0)],
)
def test_each_quorum_averages_over_its_own_contributors(contributes, contributors, are_weights, weight):
    counted = SyncState(SyncPhase.REDUCING, contributes=contributes).after(
        SyncEvent.CONTRIBUTORS_COUNTED, contributors, 3, are_weights
    )
    assert counted.weight == weight
    assert counted.after(SyncEvent.QUORUM_REQUESTED, True).weight is None


def test_a_healed_replica_contributes_again_after_a_commit_or_a_rollback_but_not_in_a_retry():
    healed = JOINER.after(SyncEvent.QUORUM_REQUESTED, True).after(SyncEvent.HEALED, True, True)
    assert not healed.catching_up
    failed = healed.after(SyncEvent.VOTED, False)
    assert not failed.contributes
    assert failed.has_outdated_weights
    assert failed.after(SyncEvent.INTERVAL_DROPPED).contributes
    assert healed.after(SyncEvent.VOTED, True) == SyncState(SyncPhase.TRAINING, heals=1, syncs=1, committed=True)


def test_the_members_of_all_failed_tries_are_required_until_a_commit():
    state = SyncState()
    for members in ("ab", "ac"):
        state = state.after(SyncEvent.VOTED, False).after(SyncEvent.TRY_FAILED, frozenset(members))
    assert state.after(SyncEvent.INTERVAL_DROPPED).after(SyncEvent.LOCAL_STEP_ENDED).required_members == set("abc")
    assert not state.after(SyncEvent.VOTED, True).after(SyncEvent.LOCAL_STEP_ENDED).required_members


@pytest.mark.parametrize(("may_heal", "required"), [(True, "b"), (False, "abcd")])
def test_a_refused_try_clears_the_members_whose_state_it_has_compared(may_heal, required):
    state = SyncState(required_members=frozenset("abc")).after(SyncEvent.QUORUM_REQUESTED, may_heal)
    state = (
        state.after(SyncEvent.TRY_REFUSED).after(SyncEvent.VOTED, False).after(SyncEvent.TRY_FAILED, frozenset("acd"))
    )
    assert state.required_members == set(required)
    state = state.after(SyncEvent.QUORUM_REQUESTED, may_heal).after(SyncEvent.VOTED, False)
    assert state.after(SyncEvent.TRY_FAILED, frozenset("abe")).required_members >= set("abe")


def test_a_link_explains_only_one_vote():
    blamed = SyncState().after(SyncEvent.VOTED, False).after(SyncEvent.LINK_BLAMED)
    assert blamed.link_failed
    assert not blamed.after(SyncEvent.VOTED, False).link_failed


def test_a_lost_state_stays_lost_for_its_first_reason():
    first = RuntimeError("torn")
    state = SyncState().after(SyncEvent.STATE_LOST, first).after(SyncEvent.QUORUM_REQUESTED, True)
    assert state.after(SyncEvent.STATE_LOST, RuntimeError("behind")).fatal_error is first


def test_every_phase_and_event_is_in_the_table_and_in_the_architecture():
    assert set(TRANSITIONS) == set(SyncPhase)
    assert set().union(*TRANSITIONS.values()) == set(SyncEvent)
    text = (Path(__file__).parents[3] / "ARCHITECTURE.md").read_text(encoding="utf-8")
    section = text.partition("## The states of a sync step")[2].partition("\n## ")[0]
    assert [each.name for each in (*SyncPhase, *SyncEvent) if each.name not in section] == []


def test_the_state_needs_no_torch():
    code = "import sys, slurm_ft.train.replicas.sync_state; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("name", "value", "change"),
    [
        *((name, 7, {name: 7}) for name in ("heals", "syncs")),
        *((name, True, {name: True}) for name in ("committed", "link_failed", "catching_up")),
        ("required_members", {"a"}, {"required_members": {"a"}}),
        ("contributes", False, {"contributes": False}),
        ("warming_up", True, {"phase": SyncPhase.WARMING_UP}),
    ],
)
def test_a_script_can_set_the_attributes_of_its_manager(name, value, change):
    manager_class = pytest.importorskip("slurm_ft.train.ft").Manager
    manager = object.__new__(manager_class)
    setattr(manager, name, value)
    assert getattr(manager, name) == value
    assert manager.sync_step_state == replace(SyncState(), **change)
    assert getattr(object.__new__(manager_class), name) != value


def test_a_mixin_can_declare_initial_values():
    manager_class = pytest.importorskip("slurm_ft.train.ft").Manager

    class Mixin:
        committed = False
        contributes = False

    class Observer(Mixin, manager_class):
        pass

    manager = object.__new__(Observer)
    assert not manager.sync_step_state.contributes
    assert manager_class.contributes
    manager.on_sync_event(SyncEvent.VOTED, True)
    assert manager.committed
