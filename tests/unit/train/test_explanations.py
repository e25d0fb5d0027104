"""What a rank says of its recovery at debug level."""

from dataclasses import replace

import pytest

from slurm_ft import env
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.train.recovery.candidate import DISK, JIT, Candidate
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.state.datasets import describe
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.world.identity import Identity, Known, recognize
from tests.unit.train.fake_run import FakeStore

PREFIX = "slurm-ft: debug: "
GIVEN = Identity("out", {"lr": "0.1"}, {"data": "#a"}, weights="w")


@pytest.fixture
def said(monkeypatch, capsys):
    """Returns the debug lines since the last call."""
    monkeypatch.setenv(env.LOG_LEVEL, "debug")
    return lambda: [line.removeprefix(PREFIX) for line in capsys.readouterr().err.splitlines() if PREFIX in line]


def test_restart_explains_its_identity_and_each_candidate(run, said):
    run.train(finishes=False)
    run.restart()
    said()
    training = run.claim()
    run.resume(training, FakeStore(Candidate(DISK, 3), Candidate(DISK, 5)), FakeStore(Candidate(JIT, 5)))
    assert said() == [
        f"identity: {training.folder.name}, with 1 known (row 4: it was interrupted)",
        "candidate: the just-in-time checkpoint of step 5: chosen, because step 5 is the newest",
        "candidate: the checkpoint of step 5: not chosen, because it loses the tie",
        "candidate: the checkpoint of step 3: not chosen, because it is older",
    ]


def test_fallback_names_the_damage(run, said):
    damaged = Candidate(DISK, 5)
    store = FakeStore(Candidate(DISK, 3), damaged, errors={damaged: InvalidState("it is torn")}, can_reload=True)
    assert run.resume(run.claim(), store).step == 3
    assert "dropped the checkpoint of step 5: it is torn" in said()


def test_unreadable_index_is_logged(tmp_path, said):
    (tmp_path / "saved.json").write_text("{}")
    assert last_save(tmp_path) is None
    assert said() == ["saved.json lists no checkpoint: KeyError('saves')"]


def test_unreachable_keeper_is_logged(run, said):
    RemoteKeepers(run.paths).survey(["unregistered"], only=["unregistered"])
    (line,) = said()
    assert line.startswith("the states in the keeper on unregistered are left out: ")


def test_unverified_data_set_names_its_error(said):
    class Unsized:
        def __len__(self):
            raise NotImplementedError("no index")

    assert describe(Unsized()) == {}
    assert said() == ["the data set stays unverified: NotImplementedError('no index')"]


def test_unusable_store_names_its_error(said, monkeypatch):
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    assert replica_store() is None
    assert said() == ["the replica's store is not used: KeyError('MASTER_ADDR')"]


@pytest.mark.parametrize(
    ("row", "change", "known"),
    [
        (1, {}, []),
        (1, {"data": {"data": "#b"}}, [Known("a", GIVEN)]),
        (2, {}, [Known("a", GIVEN), Known("b", GIVEN)]),
        (3, {}, [Known("a", GIVEN, is_claimed=True)]),
        (4, {}, [Known("a", GIVEN)]),
        (5, {}, [Known("a", GIVEN, is_over=True)]),
        (5, {}, [Known("a", GIVEN, is_over=True, may_be_skipped=True)]),
        (5, {"weights": "other"}, [Known("a", GIVEN, is_over=True)]),
        (6, {"settings": {"lr": "0.2"}}, [Known("a", GIVEN, is_resubmitted=True)]),
        (7, {"name": "other"}, [Known("a", GIVEN, is_resubmitted=True)]),
    ],
)
def test_match_names_its_row(row, change, known):
    assert recognize(replace(GIVEN, **change), known).rule.startswith(f"row {row}:")
