"""After a stop, other hyperparameters are the user's edit, unless the user is known to have changed nothing."""

import pytest

from tests.unit.train.fake_run import pin


def interrupt_first_trial(run):
    pin(run, run.script)
    run.train(lr=0.1, finishes=False)


def resumes(run, **given):
    """Returns whether a training with another learning rate is taken for the interrupted one."""
    return not run.claim(lr=0.001, **given).is_new


@pytest.mark.parametrize("name", ["out", "next trial"])
@pytest.mark.parametrize("idle_jobs", [0, 1])
def test_next_trial_starts_from_the_beginning_and_the_first_keeps_its_state(run, name, idle_jobs):
    interrupt_first_trial(run)
    for _ in range(idle_jobs):
        run.submit(after=143)
        pin(run, run.script)
    run.submit(after=143)
    assert (run.train(name, lr=0.001), run.first_step) == (1, 0)
    assert (run.train(lr=0.1), run.first_step) == (0, 5)


@pytest.mark.parametrize(
    "job",
    [
        {"command": ("python", "-O", "train.py")},
        {"environment": {"A": "1"}},
        {"pin_files": False},
        {"force": True},
    ],
)
def test_other_submission_is_an_edit(run, job):
    interrupt_first_trial(run)
    run.submit(after=143, **job)
    assert resumes(run)


@pytest.mark.parametrize("change", ["file", "variable", "ranks", "pickle"])
def test_other_input_is_an_edit(run, monkeypatch, change):
    interrupt_first_trial(run)
    if change == "file":
        run.script.write_text("lr = 0.001")
    elif change == "ranks":
        run.ranks += 1
    else:
        monkeypatch.setenv("LOSS" if change == "variable" else "SUBMITIT_EXECUTOR", "other")
    run.submit(after=143)
    assert resumes(run)


@pytest.mark.parametrize(
    ("text", "is_edit"),
    [('LR = os.environ["APP_LR"]', True), ("lr: ${oc.env:APP_LR,0.1}", True), ("LR = 0.1", False)],
)
def test_variable_is_an_edit_if_any_pinned_file_names_it(run, monkeypatch, text, is_edit):
    settings = run.script.with_name("settings.py")
    settings.write_text(text)
    pin(run, settings)
    interrupt_first_trial(run)
    monkeypatch.setenv("APP_LR", "0.001")
    run.submit(after=143)
    assert resumes(run) is is_edit


@pytest.mark.parametrize(("name", "value"), [("SLURMD_NODENAME", "node{}"), ("SCRATCH", "/scratch/2026-03-0{}")])
def test_variable_that_differs_in_each_job_is_no_edit(run, monkeypatch, name, value):
    monkeypatch.setenv(name, value.format(1))
    run.submit(after=143)
    settings = run.script.with_name("settings.py")
    settings.write_text(f'os.environ["{name}"]')
    pin(run, settings)
    interrupt_first_trial(run)
    monkeypatch.setenv(name, value.format(2))
    run.submit(after=143)
    assert not resumes(run)


def test_edit_is_assumed_if_no_file_was_pinned(run):
    run.train(lr=0.1, finishes=False)
    run.submit(after=143)
    assert resumes(run)
