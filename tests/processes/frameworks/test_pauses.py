"""A callback's stop holds in a restart, but not when the script resumes in its next job. In one process."""

import functools
import shutil

import pytest

from tests.processes.frameworks import in_process
from tests.processes.frameworks.in_process import for_scripts, transformers
from tests.processes.frameworks.interruptions import kill, lose_all_ranks

from slurm_ft.run_folder.paths import RunPaths  # isort: skip
from slurm_ft.run_folder.submission import begin_submission, read_submission  # isort: skip
from slurm_ft.train import notices  # isort: skip

pytestmark = pytest.mark.filterwarnings("ignore")
script = in_process.script
BOTH = for_scripts("trainer", "lightning")
STEP_END = ("on_step_end", "on_train_batch_end")
EPOCH_END = ("on_epoch_end", "on_train_epoch_end")


def stop_in(script, hooks, step, resumes=True):
    """Makes the script save and stop at `step`, and pass its last checkpoint if it `resumes`."""
    script.stop_at = step

    def stop_trainer(callback, args, state, control, **kwargs):
        if state.global_step == script.stop_at:
            control.should_save = control.should_training_stop = control.should_epoch_stop = True

    def stop_lightning(callback, trainer, *args):
        trainer.should_stop |= trainer.global_step == script.stop_at

    def last(pattern):
        return max(map(str, script.folder.glob(pattern)), default=None) if resumes and script.stop_at else None

    def train(trainer, original, _):
        trainer.add_callback(type("Stops", (transformers.TrainerCallback,), dict.fromkeys(hooks, stop_trainer)))
        original(trainer, last("out/checkpoint-*"))

    def fit(trainer, original, *args):
        trainer.callbacks.insert(0, type("Stops", (script.pl.Callback,), dict.fromkeys(hooks, stop_lightning))())
        original(trainer, *args, ckpt_path=last("out/*.ckpt"))

    is_trainer = isinstance(script, in_process.TrainerScript)
    owner, method = (script.module.Trainer, train) if is_trainer else (script.pl.Trainer, fit)
    name = method.__name__
    script.monkeypatch.setattr(owner, name, functools.partialmethod(method, getattr(owner, name)))
    script.monkeypatch.setattr(in_process, "SAVE_EVERY", step)
    script.monkeypatch.setattr(in_process.Net, "noise", 0.5)
    start_job(script)


def start_job(script, is_requeued=False, has_succeeded=False, follows_failure=False):
    paths = RunPaths(script.folder)
    begin_submission(paths, "1", ["1"] if is_requeued else [], follows_failure=follows_failure)
    script.monkeypatch.setenv("SLURM_FT_SUBMISSION", read_submission(paths).id)
    for folder in script.folder.glob("jit/0/*/step-*") if has_succeeded else ():
        shutil.rmtree(folder)


@pytest.mark.parametrize(
    ("script", "hooks", "step"),
    [
        ("trainer", STEP_END, 6),
        ("trainer", EPOCH_END, 4),
        ("trainer", ["on_save"], 6),
        ("lightning", STEP_END, 6),
        ("lightning", EPOCH_END, 4),
    ],
    indirect=["script"],
)
@pytest.mark.parametrize("job", [{"has_succeeded": True}, {"is_requeued": True}])
def test_paused_training_continues_in_the_next_job_despite_failures(script, hooks, step, job):
    stop_in(script, hooks, step)
    script.attempt()
    assert script.steps[-1] == step
    assert RunPaths(script.folder).paused.exists()
    start_job(script, **job)
    script.actions[step + 1] = kill
    assert script.attempt() is None
    lose_all_ranks(script, after=step + 1)
    weights = script.attempt()
    assert script.steps == list(range(step + 1, 11))
    assert not RunPaths(script.folder).paused.exists()
    script.stop_at = None
    assert weights == script.undisturbed()


@BOTH
@pytest.mark.parametrize("hooks", [STEP_END, EPOCH_END])
def test_stop_holds_after_a_failure_also_in_a_continued_training(script, hooks):
    stop_in(script, hooks, 4)
    for script.stop_at in (4, 8):
        weights = script.attempt()
        assert script.steps[-1] == script.stop_at
        assert (script.attempt(), script.steps) == (weights, [])
        start_job(script, is_requeued=True, follows_failure=True)
        assert (script.attempt(), script.steps) == (weights, [])
        start_job(script)


@BOTH
def test_stop_holds_if_the_script_does_not_ask_to_resume(script):
    stop_in(script, STEP_END, 6, resumes=False)
    weights = script.attempt()
    start_job(script, has_succeeded=True)
    assert (script.attempt(), script.steps) == (weights, [])
    assert "nothing_to_train" in notices._warnings


@for_scripts("trainer")
def test_stop_holds_if_the_script_has_gone_on_to_the_interrupted_training(script):
    stop_in(script, STEP_END, 6)
    weights = script.attempt()
    script.protectors[0].training.supersede()
    start_job(script, is_requeued=True)
    assert (script.attempt(), script.steps) == (weights, [])


@for_scripts("lightning")
def test_max_time_spans_all_jobs_until_it_is_raised(script):
    stop_in(script, (), 1)
    script.attempt(max_time={"microseconds": 1})
    start_job(script, has_succeeded=True)
    script.attempt(max_time={"microseconds": 1})
    assert script.steps == []
    assert "nothing is trained" in notices._warnings["stops_again"]
    start_job(script, has_succeeded=True)
    script.attempt(max_time={"days": 1})
    assert script.steps == list(range(2, 11))


@for_scripts("lightning")
@pytest.mark.parametrize("fails", [False, True])
def test_checkpoint_that_the_script_passes_is_not_rotated_away(script, fails):
    stop_in(script, STEP_END, 4)
    script.attempt()
    (passed,) = script.folder.glob("out/*.ckpt")
    start_job(script, has_succeeded=True)
    if fails:
        script.actions[7] = kill
        assert script.attempt() is None
    script.attempt()
    assert script.steps[-1] == 10
    assert sorted(path.name for path in script.folder.glob("out/*.ckpt")) == [passed.name, "epoch=1-step=8.ckpt"]
