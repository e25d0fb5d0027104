"""Which training a restart takes for which, and what it does in doubt."""

import _thread
import json
import queue
import time
import uuid
from types import SimpleNamespace

import pytest

from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.train.single_replica import claiming, journal
from slurm_ft.train.single_replica.adapters import resume_marker
from slurm_ft.train.world.volatile import mask
from tests.unit.train.fake_run import PeerRefused

# Recognition


def test_training_resumes_none_of_the_same_attempt(run):
    assert [run.train(finishes=False), run.train(), run.train()] == [0, 1, 2]
    assert not run.warnings


@pytest.mark.parametrize("second", [{"name": "b"}, {"seed": 2}, {"argv": ["--loss=focal"]}, {"data": "#b"}])
@pytest.mark.parametrize("has_begun", [True, False])
@pytest.mark.parametrize("by_user", [True, False])
def test_training_behind_a_skipped_one_is_not_taken_for_it(run, second, has_begun, by_user):
    run.train(seed=0)
    second = {"seed": 0} | second
    if has_begun:
        run.train(**second, finishes=False)
    run.restart(by_user)
    assert run.train(**second) == 1
    assert run.first_step == (5 if has_begun else 0)


def test_hyperparameters_tell_the_trainings_of_a_directory_apart(run):
    assert [run.train(lr=lr) for lr in (0.1, 0.2)] == [0, 1]
    run.restart()
    assert [run.train(lr=lr) for lr in (0.2, 0.3)] == [1, 2]


def test_variable_that_the_script_names_identifies_a_training(run, monkeypatch):
    monkeypatch.setenv("LOSS", "focal")
    run.train()
    run.restart()
    monkeypatch.setenv("LOSS", "hinge")
    assert run.train() == 1


def test_next_iteration_does_not_continue_an_unfinished_training(run):
    run.train(seed=1, finishes=False)
    run.restart()
    assert run.train(seed=2, finishes=False) == 1


def test_interrupted_training_is_found_although_a_wrapper_has_added_a_flag(run):
    run.train("first", seed=9, argv=["first"])
    run.train(finishes=False)
    run.restart()
    assert run.train(argv=["--resume"]) == 1


@pytest.mark.parametrize("change", [{"name": "fancy-river"}, {"seed": 1234}])
def test_restart_with_another_name_or_seed_starts_from_the_beginning(run, change):
    run.train("first", seed=9, argv=["first"])
    run.train(seed=0, finishes=False)
    run.restart()
    assert run.train(**{"seed": 0} | change) == 2
    assert str(journal.trainings()[1].folder) in run.warnings["another_training"]


def test_finished_training_is_found_in_a_new_dated_directory(run):
    run.train("out/2026-03-01/23-59-58", argv=["--id", uuid.uuid4().hex + "a1"])
    run.restart()
    assert run.train("out/2026-03-02/00-00-07", argv=["--id", uuid.uuid4().hex + "a1"]) == 0


def test_states_that_one_process_keeps_at_once_are_both_continued(run):
    run.train("generator", finishes=False)
    run.train("critic", finishes=False)
    run.restart()
    assert run.train("generator", argv=["--resume"]) == 0
    assert run.train("critic", argv=["--resume"]) == 1


def test_training_whose_best_model_is_gone_is_repeated_in_its_place(run, tmp_path):
    run.train(lr=0.1)
    run.train(lr=0.2)
    with journal.trainings()[0].changing() as entry:
        entry.needs = [str(tmp_path / "deleted")]
    for _ in range(2):
        run.restart()
        assert [run.train(lr=0.1), run.train(lr=0.2)] == [2, 1]


def test_skipped_training_is_not_taken_for_a_later_one(run):
    """A grid over a loss, which no setting shows, and a learning rate."""
    run.train(lr=0.1)
    run.train(lr=0.2, finishes=False)
    run.restart()
    assert [run.train(lr=0.2), run.train(lr=0.1)] == [1, 2]


def test_skipped_training_is_not_taken_for_a_later_one_after_a_second_failure(run):
    run.train(lr=0.1)
    run.train(lr=0.2, finishes=False)
    run.restart()
    assert [run.train(lr=0.2), run.train(lr=0.1, finishes=False)] == [1, 2]
    run.restart()
    assert [run.train(lr=0.1), run.train(lr=0.2)] == [2, 3]


# Resubmissions


@pytest.mark.parametrize(("by_user", "number"), [(True, 0), (False, 1)])
def test_only_the_user_extends_a_finished_training(run, by_user, number):
    run.train(argv=["--steps=10"])
    run.restart(by_user)
    assert run.train(argv=["--steps=20"], steps=20) == number


def test_resubmission_extends_a_finished_training_with_new_settings(run):
    run.train(warmup_steps=0)
    run.restart(by_user=True)
    assert run.train(warmup_steps=5, steps=20) == 0


@pytest.mark.parametrize("name", ["out", "moved"])
def test_only_unfinished_training_continues_with_a_warning_about_changes(run, name):
    run.train(finishes=False, saves=True)
    run.restart(by_user=True)
    assert run.train(name, lr=0.3, finishes=False) == 0
    assert "lr was 0.1 and is 0.3" in run.warnings["changed_conditions"]
    run.restart()
    assert run.train(name, lr=0.3) == 0
    assert not run.warnings


def test_resubmission_with_another_seed_and_directory_is_another_training(run):
    run.train("seed1", seed=1, argv=["--seed=1"], finishes=False)
    run.restart(by_user=True)
    assert run.train("seed2", seed=2, argv=["--seed=2"]) == 1
    assert "another_training" in run.warnings


def test_value_that_a_resubmission_adds_to_a_sweep_does_not_continue_another(run):
    run.train(lr=0.1)
    run.train(lr=0.2, finishes=False)
    run.restart(by_user=True)
    assert [run.train(lr=lr) for lr in (0.1, 0.5, 0.2)] == [0, 2, 1]


def test_restart_that_picks_up_edits_is_still_automatic(run):
    run.submit(pin_files=False)
    run.train(finishes=False)
    run.restart()
    (training,) = journal.trainings()
    assert training.is_restarted and not training.has_same_files


def test_restart_that_picks_up_edits_does_not_continue_another_trial(run):
    run.submit(pin_files=False)
    run.train("trial-0", lr=0.1, finishes=False)
    run.restart()
    assert run.train("trial-1", lr=0.3) == 1


# Doubt


@pytest.mark.parametrize("finishes", [True, False])
def test_equal_trainings_start_from_the_beginning_with_a_warning(run, finishes):
    """Their order proves nothing, because the restart may have skipped some."""
    assert [run.train(), run.train(), run.train(finishes=finishes)] == [0, 1, 2]
    run.restart()
    assert [run.train(), run.train(), run.train(), run.train()] == [3, 4, 5, 6]
    assert "own directory" in run.warnings["alike_trainings"]
    assert run.phases[0] == "repeat"


def test_training_that_was_in_doubt_resumes_after_the_next_failure(run):
    run.train()
    run.train(finishes=False)
    run.restart()
    assert run.train(finishes=False) == 2
    run.restart()
    assert run.train() == 2


def test_doubt_stops_the_run_before_it_overwrites_checkpoints_and_changes_nothing(run):
    run.train(saves=True)
    run.train(saves=True, finishes=False)
    before = [training.entry for training in journal.trainings()]
    for by_user in (False, True):
        run.restart(by_user)
        with pytest.raises(PeerRefused, match=r"would overwrite its checkpoints in .*/out;.*--force-resume"):
            run.train()
    assert [training.entry for training in journal.trainings()] == before
    run.submit(force=True)
    assert run.train() == 2


def test_restart_with_other_arguments_and_settings_does_not_take_over_the_directory(run):
    run.train(lr=0.01, argv=["--lr=0.01"], finishes=False, saves=True)
    run.restart()
    with pytest.raises(PeerRefused, match=r"differs from the interrupted training \(lr was 0.01 and is 0.3\)"):
        run.train(lr=0.3, argv=["--lr=0.3"])


@pytest.mark.parametrize(("second", "saves"), [("trial-1", True), ("trial-0", False)])
def test_search_goes_on_with_another_trial_that_overwrites_nothing(run, second, saves):
    run.train("trial-0", lr=0.01, finishes=False, saves=saves)
    run.restart()
    assert run.train(second, lr=0.3) == 1
    assert run.first_step == 0


@pytest.mark.parametrize(
    ("file", "succeeds", "number"),
    [("done", False, 1), ("done", True, 0), ("run/log", False, 0)],
    ids=["marker", "process has succeeded", "file of the run"],
)
def test_nameless_training_is_repeated_if_its_loop_may_have_noted_it_as_done(run, file, succeeds, number):
    run.train("")
    observer.before_write.emit(str(run.folder / file), 0)
    if succeeds:
        ending.succeeded.emit()
    run.restart()
    assert run.train("") == number


# Seeds


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_training_with_the_draws_of_a_skipped_one_needs_new_seeds(run, was_interrupted):
    run.train("member-0", process_seed="a")
    if was_interrupted:
        assert not run.claim("member-1", process_seed="a", weights="second").repeats_draws
    run.restart()
    assert run.claim("member-1", process_seed="a").repeats_draws
    run.restart()
    training = run.claim("member-1", process_seed="b", weights="other")
    assert (training.entry.number, training.repeats_draws) == (1, False)


@pytest.mark.parametrize(
    ("change", "warns"),
    [
        ({}, True),
        ({"lr": 0.2}, True),
        ({"process_seed": "b"}, False),
        ({"process_seed": ""}, False),
        ({"weights": "other"}, False),
        ({"argv": ["0"]}, False),  # this one restarts with new seeds
    ],
)
def test_next_process_of_a_shell_loop_warns_of_inherited_seeds(run, change, warns):
    run.train("member-0", argv=["0"], process_seed="a")
    run.restart()
    run.claim("member-1", **{"argv": ["1"], "process_seed": "a"} | change)
    assert ("inherited_seeds" in run.warnings) == warns


def test_repeated_training_may_have_its_own_draws(run):
    run.train(process_seed="a")
    run.restart()
    assert not run.claim(process_seed="a").repeats_draws


def test_training_with_other_arguments_may_repeat_the_draws_of_a_finished_one(run):
    run.train("focal", argv=["--loss=focal"], process_seed="a")
    run.submit(after=0)
    assert not run.claim("hinge", argv=["--loss=hinge"], process_seed="a").repeats_draws


def test_script_that_seeds_itself_may_repeat_its_draws(run):
    run.train("member-0")
    run.restart()
    assert not run.claim("member-1").repeats_draws


@pytest.mark.parametrize(("edit", "first_step"), [({"lr": 0.2}, 0), ({"steps": 20}, 0), ({}, 5)])
@pytest.mark.parametrize("jobs", [1, 2])
def test_second_stage_starts_over_if_a_resubmission_trains_the_first_again(run, edit, first_step, jobs):
    run.train("pre")
    run.train("fine", weights="of the first stage", finishes=False)
    for _ in range(jobs):
        run.submit()
        run.train("pre", **edit)
    run.train("fine", weights="other", finishes=False)
    assert run.first_step == first_step
    assert ("another_training" in run.warnings) == bool(edit)
    run.restart()
    run.train("pre", **edit)
    run.train("fine", weights="other")
    assert run.first_step == 5


# Entries of earlier releases

NOTES_OF_9F0BC990 = {"key": "another line", "ambiguous": False, "directories": ["/out"], "started": True}


def notes_of_66baa699(submission, name="out", **fields):
    digests = dict.fromkeys(("place", "iteration", "inputs", "settings", "length"), "another")
    return {
        "number": 0,
        "order": 0,
        "identity": {"name": claiming.digest_name(name), **digests},
        "attempt": ["session", 1],
        "pid": 7,
        "links": {},
        "origin": ["disk", 2, "settled", "/base", 0],
        "conditions": {"lr": "0.1", "max_steps": "10", "the training data": "#a"},
        "begun": [[3, "/out/checkpoint-3", None]],
        **dict.fromkeys(("submission", "started_in", "conditions_of"), submission),
        **fields,
    }


def store_notes(run, folder, notes):
    folder = run.paths.jit / "0" / folder
    (folder / "checkpoint-3").mkdir(parents=True)
    (folder / "training.json").write_text(json.dumps({**notes, "checkpoints": [[3, str(folder / "checkpoint-3")]]}))


@pytest.mark.parametrize(("release", "by_user"), [("9f0bc990", True), ("66baa699", True), ("66baa699", False)])
def test_training_of_an_earlier_release_is_continued(run, release, by_user):
    submission = journal.current_submission().id
    store_notes(run, "old", NOTES_OF_9F0BC990 if release == "9f0bc990" else notes_of_66baa699(submission))
    run.restart(by_user)
    run.train(finishes=False)
    assert run.first_step == 3 and not run.warnings
    (training,) = journal.trainings()
    assert training.folder.name == "old" and training.is_claimed
    run.restart()
    run.train()
    assert run.first_step == 5


def claim_in_loop(run, *losses):
    """Claims from a fixed call stack, for which the tests have the digests that the released code has computed."""
    script = compile("for loss in losses:\n    found.append(begin(*arguments))", "train.py", "exec")
    found = queue.SimpleQueue()
    variables = {"losses": losses, "begin": claiming.claim, "arguments": [run.describe()]}
    run.monkeypatch.setattr("sys.argv", ["train.py"])
    run.monkeypatch.chdir("/")
    _thread.start_new_thread(exec, (script, variables | {"found": SimpleNamespace(append=found.put)}))
    return [found.get(timeout=60).folder.name for _ in losses]


def test_loop_variable_tells_the_trainings_of_66baa699_apart(run):
    for number, (loss, iteration) in enumerate({"focal": "e2482f13dafe", "hinge": "e30563b9bfc7"}.items()):
        identity = {"name": "fb65fa2d60b7", "place": "cc320b1fa32c", "iteration": iteration, "inputs": "940a9049bda8"}
        store_notes(run, loss, notes_of_66baa699("old", number=number, identity=identity))
    assert claim_in_loop(run, "hinge", "focal") == ["hinge", "focal"]


def test_call_stack_tells_the_trainings_of_9f0bc990_apart(run):
    store_notes(run, "other", NOTES_OF_9F0BC990)
    store_notes(run, "this", NOTES_OF_9F0BC990 | {"key": "4505b202defe"})
    assert claim_in_loop(run, "focal") == ["this"]


def test_trainings_of_an_earlier_release_with_one_call_stack_are_not_guessed(run):
    for folder in ("first", "second"):
        store_notes(run, folder, NOTES_OF_9F0BC990 | {"key": "4505b202defe"})
    assert claim_in_loop(run, "focal")[0] not in ("first", "second")


def test_training_of_an_earlier_release_is_known_by_its_name(run):
    store_notes(run, "old", notes_of_66baa699("old", finished=3))
    store_notes(run, "other", notes_of_66baa699("old", name="second", number=1))
    assert [run.train("third"), run.train("second")] == [2, 1]


def test_training_that_an_earlier_release_found_ambiguous_is_not_continued(run):
    store_notes(run, "old", NOTES_OF_9F0BC990 | {"ambiguous": True})
    assert run.train() == 1


def test_entry_of_an_earlier_release_is_typed(run):
    store_notes(run, "old", notes_of_66baa699("old"))
    entry = journal.trainings()[0].entry
    assert (entry.origin.path, entry.checkpoints[0].step, entry.begun[0].before) == ("/base", 3, None)


@pytest.mark.parametrize(("second", "number"), [("out/3fa4c1d2e9", 0), ("out/77b0a9c5d1", 1)])
def test_finished_training_is_not_found_under_the_hash_of_another_config(run, second, number):
    run.train("out/3fa4c1d2e9")
    run.restart()
    assert run.train(second) == number


def continue_in_job(run, job_id):
    run.monkeypatch.setenv("SLURM_JOB_ID", job_id)
    run.restart()


def test_chain_continues_a_training_that_is_named_after_a_short_job_id(run):
    for job_id in ("2", "3", "1000", "12"):
        continue_in_job(run, job_id)
        assert run.train(f"llama-3/model-{job_id}", finishes=job_id == "12") == 0
    run.restart()
    assert run.train("llama-3/model-12") == 0


@pytest.mark.parametrize(
    ("finishes", "name", "given"),
    [(True, "fold-2", {}), (False, "fold-3", {}), (False, "fold-2", {"data": "#b"}), (False, "fold-2", {"lr": 0.2})],
)
def test_number_of_a_fold_is_not_taken_for_a_job_id(run, finishes, name, given):
    continue_in_job(run, "1")
    run.train("fold-1", finishes=finishes)
    continue_in_job(run, "2")
    assert run.train(name, **given) == 1


# Names and placeholders


def test_count_of_starts_before_a_time_is_masked():
    assert mask("out/v0-20261229-094407") == mask("out/v1-20261229-094509") != mask("out/v1")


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


@pytest.mark.parametrize("state", ["step-13.2-token", "step-13-shards-token"])
def test_placeholder_alternates_while_attempts_do_not_reach_the_training(run, tmp_path, state):
    out = tmp_path / "out"
    out.mkdir()
    (out / "log.txt").touch()
    run.train(finishes=False)
    (training,) = journal.trainings()
    with training.changing() as entry:
        entry.outputs = {"output_dir": str(out)}
    (training.folder / state).mkdir()
    seen = []
    for _ in range(3):
        run.restart()
        resume_marker.place()
        seen.append([path.name for path in out.glob("checkpoint-*")])
    assert seen == [["checkpoint-13"], [], ["checkpoint-13"]]


def test_only_training_of_a_run_that_was_moved_and_extended_continues(run):
    store_notes(run, "old", notes_of_66baa699("old", name="/before/out"))
    assert (run.train("after/out", steps=20), run.first_step) == (0, 3)
