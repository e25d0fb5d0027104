"""Which training a restart takes for which."""

import sys
import time
import uuid

import pytest

from slurm_ft.train import notices
from slurm_ft.train.adapters import resume_marker
from slurm_ft.train.recovery import identity, journal
from slurm_ft.train.runtime.volatile import mask


class Run:
    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.attempt = 0
        self.submission = 1

    def restart(self, by_user=False):
        self.attempt += 1
        self.submission += by_user
        self.monkeypatch.setenv("SLURM_FT_ATTEMPT", str(self.attempt))
        self.monkeypatch.setenv("SLURM_FT_SUBMISSION", str(self.submission))

    def train(self, name="out", seed=0, argv=(), steps=10, finishes=True):
        """Returns the training's number. The test's line is not part of its identity, but its loops are."""
        self.monkeypatch.setattr(sys, "argv", ["train.py", *argv])
        observed = identity.observe(name, seed, steps)._replace(place="")
        training = journal.claim(observed, "released key")
        training.note_start({})
        if finishes:
            training.note(finished=steps)
        return training.number


@pytest.fixture
def run(monkeypatch, tmp_path):
    monkeypatch.setenv("SLURM_FT_JIT_DIR", str(tmp_path / "jit"))
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    monkeypatch.setattr(notices, "_warnings", {})
    run = Run(monkeypatch)
    run.restart()
    return run


def test_equal_trainings_of_one_attempt_are_told_apart_by_their_order(run):
    assert [run.train(), run.train(), run.train(finishes=False)] == [0, 1, 2]
    run.restart()
    assert [run.train(), run.train(), run.train(), run.train()] == [0, 1, 2, 3]


@pytest.mark.parametrize("second", [{"name": "b"}, {"seed": 2}, {"argv": ["--loss=focal"]}])
@pytest.mark.parametrize("has_begun", [True, False])
@pytest.mark.parametrize("by_user", [True, False])
def test_training_behind_a_skipped_one_is_not_taken_for_it(run, second, has_begun, by_user):
    run.train()
    if has_begun:
        run.train(**second, finishes=False)
    run.restart(by_user)
    assert run.train(**second) == 1


def test_loop_variable_identifies_a_training(run):
    def script(losses):
        return [run.train() for loss in losses]

    script(["focal", "hinge"])
    run.restart()
    assert script(["hinge", "plain"]) == [1, 2]


def test_variable_that_the_script_names_identifies_a_training(run, monkeypatch):
    monkeypatch.setenv("LOSS", "focal")
    run.train()
    run.restart()
    monkeypatch.setenv("LOSS", "hinge")
    assert run.train() == 1


def test_next_iteration_does_not_continue_an_unfinished_training(run):
    def script(seeds):
        return [run.train(finishes=False) for seed in seeds]

    script([1])
    run.restart()
    assert script([2]) == [1]


@pytest.mark.parametrize("change", [{"name": "fancy-river"}, {"argv": ["--resume"]}, {"seed": 1234}])
def test_interrupted_training_is_found_although_something_is_new(run, change):
    run.train("first", seed=9, argv=["first"])
    run.train(finishes=False)
    run.restart()
    assert run.train(**change) == 1


def test_finished_training_is_found_in_a_new_dated_directory(run):
    run.train("out/2026-03-01/23-59-58", argv=["--id", uuid.uuid4().hex + "a1"])
    run.restart()
    assert run.train("out/2026-03-02/00-00-07", argv=["--id", uuid.uuid4().hex + "a1"]) == 0


@pytest.mark.parametrize(("by_user", "number"), [(True, 0), (False, 1)])
def test_only_the_user_extends_a_finished_training(run, by_user, number):
    run.train(argv=["--steps=10"])
    run.restart(by_user)
    assert run.train(argv=["--steps=20"], steps=20) == number


def test_training_whose_best_model_is_gone_is_repeated_in_its_place(run, tmp_path):
    run.train()
    run.train()
    journal.trainings()[0].note(needs=[str(tmp_path / "deleted")])
    run.restart()
    assert [run.train(), run.train()] == [2, 1]
    run.restart()
    assert [run.train(), run.train()] == [2, 1]


def test_training_of_an_earlier_release_is_continued(run, tmp_path):
    journal.Training(tmp_path / "jit" / "0" / "old").note(key="another line", checkpoints=[[13, "checkpoint-13"]])
    run.train()
    (training,) = journal.trainings()
    assert training.folder.name == "old" and training.is_claimed


@pytest.mark.parametrize(
    "pattern", ["%Y-%m-%d/%H-%M-%S", "run_%Y%m%d_%H%M%S", "v0-%Y%m%d-%H%M", "%b%d_%H-%M-%S", "%Y-%m-%dT%H:%M:%S", "%s"]
)
def test_times_are_masked(pattern):
    first, second = (time.strftime(pattern, time.localtime(time.time() - ago)) for ago in (0, 90_061))
    assert first != second and mask(first) == mask(second)


@pytest.mark.parametrize("pair", [("fold-1", "fold-2"), ("seed1234", "seed1235"), ("lr0.0001", "lr0.0003")])
def test_parameters_are_not_masked(pair, monkeypatch):
    monkeypatch.setattr("os.getpid", lambda: 7)
    assert mask(pair[0]) != mask(pair[1])


def test_placeholder_alternates_while_attempts_do_not_reach_the_training(run, tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    (out / "log.txt").touch()
    run.train(finishes=False)
    (training,) = journal.trainings()
    training.note(outputs={"output_dir": str(out)})
    (training.folder / "step-13.2-token").mkdir()
    seen = []
    for _ in range(3):
        run.restart()
        resume_marker.place()
        seen.append([path.name for path in out.glob("checkpoint-*")])
    assert seen == [["checkpoint-13"], [], ["checkpoint-13"]]


def test_states_that_one_process_keeps_at_once_are_both_continued(run):
    run.train("generator", finishes=False)
    run.train("critic", finishes=False)
    run.restart()
    assert run.train("generator", argv=["--resume"]) == 0
    assert run.train("critic", argv=["--resume"]) == 1


def test_resubmission_extends_a_finished_training_with_new_settings(run):
    run.train()
    run.restart(by_user=True)
    assert run.train(seed=[0, "more warm-up"], steps=20) == 0


def test_resubmission_with_another_seed_and_directory_is_another_training(run):
    run.train("seed1", seed=1, argv=["--seed=1"], finishes=False)
    run.restart(by_user=True)
    assert run.train("seed2", seed=2, argv=["--seed=2"]) == 1
    assert "another_training" in notices._warnings


def test_restart_that_picks_up_edits_is_still_automatic(run, monkeypatch):
    monkeypatch.setenv("SLURM_FT_SUBMISSION", "id.1")
    run.train(finishes=False)
    monkeypatch.setenv("SLURM_FT_SUBMISSION", "id.2")
    (training,) = journal.trainings()
    assert training.has_started_in_this_submission and not training.has_same_files


def test_restart_with_other_arguments_and_settings_does_not_take_over_the_directory(run, monkeypatch):
    monkeypatch.setattr(journal.refusal, "refuse", lambda cause, hint: sys.exit(cause))
    run.train(seed=0.01, argv=["--lr=0.01"], finishes=False)
    run.restart()
    with pytest.raises(SystemExit, match="differs from the interrupted one"):
        run.train(seed=0.3, argv=["--lr=0.3"])
