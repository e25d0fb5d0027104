"""A resubmission of a run that has ended with exit code 0 does not pass its result off as a new one."""

import os

import pytest

from slurm_ft import env
from slurm_ft.train.world.pins import check_command
from slurm_ft.util.files import write_json
from tests.unit.train.fake_run import PeerRefused, pin

REMEDY = "use a new --run-dir to train it again, or add --force-resume"


def train(run, **given):
    """Returns the step at which it starts."""
    pin(run, run.script)
    run.train(saves=True, **given)
    return run.first_step


def fix_loss(run):
    run.script.write_text("loss = fixed")


@pytest.fixture
def run(run):
    """Its first job has finished the training."""
    train(run)
    return run


def test_unchanged_run_trains_nothing_and_says_so(run):
    for _ in range(2):
        run.script.write_text(run.script.read_text())  # as a new checkout does
        run.submit(after=0)
        assert train(run) == 10
        assert "nothing is trained" in run.warnings["nothing_to_train"]


def test_edited_file_is_refused_until_the_edit_is_undone(run):
    original = run.script.read_text()
    fix_loss(run)
    for code in (0, 93):
        run.submit(after=code)
        with pytest.raises(PeerRefused, match=rf"train\.py has changed; {REMEDY}"):
            train(run)
    run.script.write_text(original)
    run.submit(after=93)
    assert train(run) == 10


@pytest.mark.parametrize(
    ("job", "given", "cause"),
    [
        ({"command": ("python", "-O", "train.py")}, {}, "its command"),
        ({"environment": {"PRECISION": "bf16"}}, {}, "its environment"),
        ({}, {"argv": ["--loss=focal"]}, "its command"),
        ({}, {"data": "#b"}, "the training data has changed"),
        ({}, {"lr": 0.2}, "lr was 0.1 and is 0.2"),
        ({}, {"steps": 8}, "max_steps was 10 and is 8"),
    ],
)
def test_other_command_data_or_settings_are_refused(run, job, given, cause):
    run.submit(after=0, **job)
    with pytest.raises(PeerRefused, match=f"{cause}.*{REMEDY}"):
        train(run, **given)


def test_edited_shell_script_is_refused(run):
    wrapper = run.folder / "train.sh"
    wrapper.write_text("python train.py")
    check_command(["bash", "train.sh"], {**os.environ, env.PINNED: str(run.paths.pinned), env.WORKDIR: str(run.folder)})
    wrapper.write_text("python prepare.py && python train.py")
    run.submit(after=0)
    with pytest.raises(PeerRefused, match=r"train\.sh has changed"):
        train(run)


def test_file_that_the_run_has_written_is_no_edit(run):
    results = run.folder / "results.json"
    results.write_text("[]")
    pin(run, results).note_written(str(results))
    results.write_text("[0.9]")
    run.submit(after=0)
    assert train(run) == 10


def test_result_of_unpinned_files_cannot_be_vouched_for(run):
    run.submit(pin_files=False)
    train(run)
    run.submit(after=0, pin_files=False)
    with pytest.raises(PeerRefused, match="its files were not pinned"):
        train(run)


@pytest.mark.parametrize(
    ("job", "given"),
    [({"force": True}, {}), ({}, {"steps": 20}), ({}, {"asks_to_resume": True}), ({"after": 1}, {})],
    ids=["forced", "more steps", "script asks to resume", "run has failed after its training"],
)
def test_edited_run_resumes(run, job, given):
    fix_loss(run)
    run.submit(**{"after": 0} | job)
    assert train(run, **given) == 10


def test_more_epochs_do_not_extend_a_training_that_its_steps_limit(run):
    train(run, name="limited", num_train_epochs=3)
    fix_loss(run)
    run.submit(after=0)
    with pytest.raises(PeerRefused, match=REMEDY):
        train(run, name="limited", num_train_epochs=5)


def test_training_that_the_script_has_broken_off_is_an_old_result_too(run):
    train(run, name="pruned", finishes=False)
    train(run, name="pruned", lr=0.2)
    fix_loss(run)
    run.submit(after=0)
    with pytest.raises(PeerRefused, match=REMEDY):
        train(run, name="pruned")


def test_run_that_has_failed_after_its_training_says_that_an_edit_has_no_effect(run):
    run.restart()
    train(run)
    assert not run.warnings
    fix_loss(run)
    run.submit(after=93)
    assert train(run) == 10
    assert "nothing is trained, and no edit affects it" in run.warnings["nothing_to_train"]


def test_edited_run_without_a_state_trains_again(run):
    (run.folder / "out" / "checkpoint-10").rmdir()
    fix_loss(run)
    run.submit(after=0)
    assert train(run) == 0


@pytest.mark.parametrize("next_job", [None, {"job_id": "2", "requeues": 1}, {"job_id": "3"}])
@pytest.mark.parametrize("finishes", [True, False])
def test_restarts_requeues_and_chain_links_of_an_extension_are_no_resubmissions(run, next_job, finishes):
    fix_loss(run)
    run.submit(after=0)
    write_json(run.paths.chain, {"links": ["2", "3"]})
    train(run, steps=40, finishes=finishes)
    if next_job:
        run.submit(after=75, **next_job)
    else:
        run.restart()
    assert train(run, steps=40) == (40 if finishes else 20)
    assert not run.warnings


def test_requeue_before_the_training_does_not_lift_the_refusal(run):
    fix_loss(run)
    run.submit(after=0)
    run.submit(after=75, job_id="2", requeues=1)
    with pytest.raises(PeerRefused, match=REMEDY):
        train(run)


def test_success_that_skips_the_training_does_not_vouch_for_an_edit(run):
    fix_loss(run)
    run.submit(after=0)
    pin(run, run.script)
    run.submit(after=0)
    with pytest.raises(PeerRefused, match=REMEDY):
        train(run)


def test_more_steps_continue_the_training_unless_a_hyperparameter_has_changed_too(run):
    run.submit(after=0)
    with pytest.raises(PeerRefused, match=r"for more steps although lr was 0\.1 and is 0\.2"):
        train(run, steps=20, lr=0.2)
    run.submit(after=93)
    assert train(run, steps=20) == 10
