"""Each row of the table in world/identity.py, and the processes that it recognizes."""

from dataclasses import replace

import pytest

from slurm_ft.train.world.identity import Identity, Known, Match, recognize
from slurm_ft.train.world.processes import FINISHED, ProcessLog

SETTINGS = {"lr": "0.1", "max_steps": "10"}
GIVEN = Identity("out", SETTINGS, {"data": "#a"}, inputs=["script", "fold 1"], dates="monday", weights="w")
OTHER_LR = {"settings": SETTINGS | {"lr": "0.2"}}
MORE_STEPS = {"settings": SETTINGS | {"max_steps": "20"}}
OTHER_DATA = {"data": {"data": "#b"}}
OTHER_INPUTS = {"inputs": ["script", "fold 2"]}
NEW = Match()
SAME = Match("a")


def given(**changes):
    return replace(GIVEN, **changes)


@pytest.mark.parametrize("change", [{"name": "other"}, OTHER_LR, MORE_STEPS, OTHER_DATA])
@pytest.mark.parametrize("is_over", [True, False])
def test_row_1_other_name_settings_or_data_are_new(change, is_over):
    assert recognize(given(**change), [Known("a", GIVEN, is_over)]) == NEW


@pytest.mark.parametrize("change", [{}, {"weights": "other"}])
@pytest.mark.parametrize("is_over", [True, False])
def test_row_2_equal_trainings_are_in_doubt(change, is_over):
    """After a skipped training, the next has its initial weights."""
    known = [Known("a", GIVEN, is_over=True), Known("b", given(**change), is_over)]
    assert recognize(GIVEN, known) == Match(in_doubt=["a", "b"])


@pytest.mark.parametrize("change", [OTHER_LR, MORE_STEPS, OTHER_DATA, OTHER_INPUTS, {"dates": "friday"}, {"stage": 1}])
@pytest.mark.parametrize("is_resubmitted", [True, False])
def test_row_2_any_other_feature_tells_them_apart(change, is_resubmitted):
    known = [Known("a", GIVEN, is_over=True), Known("b", given(**change))]
    known = [each._replace(is_resubmitted=is_resubmitted) for each in known]
    assert [recognize(each.identity, known).key for each in known] == ["a", "b"]


def test_row_2_flag_to_resume_hides_no_argument():
    known = [Known("a", GIVEN), Known("b", given(**OTHER_INPUTS))]
    assert recognize(given(inputs=[*GIVEN.inputs, "--resume"]), known) == SAME


def test_row_2_loaded_weights_tell_whose_checkpoint_the_script_has_loaded():
    known = [Known("a", GIVEN, saved_weights=["of a"]), Known("b", GIVEN, is_over=True, saved_weights=["of b"])]
    assert recognize(given(weights="of a", has_loaded=True), known) == SAME


@pytest.mark.parametrize("is_over", [True, False])
def test_row_3_training_of_this_attempt_is_not_resumed(is_over):
    assert recognize(GIVEN, [Known("a", GIVEN, is_over, is_claimed=True, is_resubmitted=True, is_meant=True)]) == NEW


@pytest.mark.parametrize("change", [{}, OTHER_INPUTS, {"dates": "friday"}, {"weights": "other"}])
def test_row_4_interrupted_training_is_resumed(change):
    assert recognize(given(**change), [Known("b", given(name="other")), Known("a", GIVEN)]) == SAME


@pytest.mark.parametrize(
    ("change", "may_be_skipped", "match"),
    [
        ({}, False, SAME),
        ({"dates": "friday"}, False, SAME),
        (OTHER_INPUTS, False, NEW),
        ({"weights": "other"}, False, NEW),
        ({}, True, Match(in_doubt=["a"])),
        ({"weights": "trained", "has_loaded": True}, True, SAME),
    ],
)
def test_row_5_finished_training_needs_the_same_inputs_and_weights(change, may_be_skipped, match):
    assert recognize(given(**change), [Known("a", GIVEN, is_over=True, may_be_skipped=may_be_skipped)]) == match


def test_row_6_resubmission_may_change_anything_of_the_interrupted_training():
    known = [Known("b", given(name="first"), is_over=True, is_claimed=True), Known("a", GIVEN, is_resubmitted=True)]
    assert recognize(given(**OTHER_LR, **OTHER_DATA, **OTHER_INPUTS), known) == SAME


@pytest.mark.parametrize(
    ("change", "is_meant", "match"), [(OTHER_LR, True, SAME), (OTHER_LR, False, NEW), (MORE_STEPS, False, SAME)]
)
def test_row_6_finished_training_must_be_meant(change, is_meant, match):
    finished = Known("a", GIVEN, is_over=True, is_resubmitted=True, is_meant=is_meant)
    assert recognize(given(**change), [finished]) == match


@pytest.mark.parametrize("is_over", [True, False])
def test_row_6_does_not_choose_among_several(is_over):
    known = [Known(key, GIVEN, is_over, is_resubmitted=True, is_meant=True) for key in "ab"]
    assert not recognize(given(**OTHER_LR), known).key


@pytest.mark.parametrize(
    ("change", "state", "others", "match"),
    [
        (OTHER_LR, {}, [], SAME),
        (OTHER_INPUTS, {}, [], SAME),
        (OTHER_LR | OTHER_INPUTS, {}, [], NEW),
        ({}, {"is_over": True, "is_meant": True}, [], NEW),
        ({}, {"is_resubmitted": False}, [], NEW),
        ({}, {}, [Known("b", given(name="first"), is_over=True, is_claimed=True)], NEW),
    ],
)
def test_row_7_only_interrupted_training_may_move_to_another_directory(change, state, others, match):
    known = Known("a", GIVEN, is_resubmitted=True)._replace(**state)
    assert recognize(given(name="moved", **change), [*others, known]) == match


# Processes


def start(*command, finishes=True):
    """Returns the process's identity, from which its seeds derive."""
    log = ProcessLog(command)
    log.update(identity=log.this.identity)
    if finishes:
        log.mark(FINISHED)
    return log.this.identity


def test_equal_processes_are_never_taken_for_earlier_ones(run):
    identities = []
    for _ in range(3):
        identities += [start("train.py"), start("train.py", finishes=False)]
        run.restart()
    assert len(set(identities)) == 6


def test_variable_that_the_script_names_tells_processes_apart(run, monkeypatch):
    def with_loss(loss):
        monkeypatch.setenv("LOSS", loss)
        return start(str(run.script))

    first = [with_loss("focal"), with_loss("hinge")]
    run.restart()
    assert with_loss("hinge") == first[1]
    assert with_loss("plain") not in first


def test_program_that_a_resubmission_adds_leaves_the_training_its_seeds(run):
    first = start("train.py", finishes=False)
    run.restart(by_user=True)
    assert start("check.py") != first
    assert start("train.py") == first
