"""What a loop over `optimizer.steps` leaves on disk has the weights of plain PyTorch, or the run fails."""

import pytest

pytest.importorskip("torchft")

import torch
import torch.distributed.checkpoint as dcp

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_PERMANENT
from slurm_ft.train import last_save
from tests.processes.local.programs import steps_loop
from tests.processes.local.running import PYTHON, environment, run_command

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def command(*options):
    return PYTHON, steps_loop.__file__, *options


def assert_step(checkpoint, step):
    state = {"model": steps_loop.make_model().state_dict()}
    dcp.load(state, checkpoint_id=checkpoint, no_dist=True)
    torch.testing.assert_close(dict(state["model"]), steps_loop.history(step)[step], rtol=0, atol=1e-12)


def final(run):
    return run.paths.root / "checkpoints" / "final"


def test_a_return_keeps_the_sharded_model_although_the_process_group_is_destroyed(run):
    run.start("--replicas=2", "--ranks-per-node=2", command=command("--fsdp", "--leave-at=4"))
    code, log = run.ended()
    assert code == 0, log
    assert_step(final(run), 4)
    run.start("--replicas=2", "--ranks-per-node=2", command=command("--fsdp", "--leave-at=4"))
    assert run.ended()[0] == 0
    assert_step(final(run), 4)


@pytest.mark.parametrize("leaver", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_replica_that_leaves_the_loop_alone_ends_the_run_with_a_checkpoint(run, leaver):
    run.start("--replicas=2", "--min-replicas=2", command=command("--leave-at=4", f"--leaver={leaver}"))
    code, log = run.ended()
    assert code == EXIT_PERMANENT and f"replica {leaver} has left its loop at step 4" in log
    assert not final(run).exists()
    save = last_save(run.paths.root)
    assert save.step >= 4
    assert_step(save.path, save.step)


def test_a_schedule_by_a_counter_of_the_scripts_own_is_refused_at_the_resume(run):
    run.start(command=command("--warms-up", "--pause=0.05"))
    run.wait_until((run.folder / "step-5").exists)
    run.call("stop", str(run.paths.root))
    assert run.ended()[0] == 143
    save = last_save(run.paths.root)
    code, log = run.start(command=command("--warms-up", f"--steps={save.step + 9}")).ended()
    assert code == EXIT_PERMANENT and f"schedule has started over after the resume at step {save.step}" in log
    assert last_save(run.paths.root) == save


def test_a_scheduler_may_begin_its_second_cycle_at_the_resume(run):
    code, log = run.start(command=command("--cycle=5", "--resume-at=5", "--steps=12")).ended()
    assert code == 0 and (run.folder / "killed").exists(), log


def test_a_single_replica_keeps_its_best_model_from_before_the_resume(run):
    best = run.folder / "model_best.pt"
    best.write_text("earlier")
    code, log = run.start(command=command("--resume-at=2", "--best-at=3", "--steps=4")).ended()
    assert code == EXIT_PERMANENT and "optimizer.extra has no best loss" in log
    assert best.read_text() == "earlier"
    code, log = run.start(command=command("--declares", "--best-at=3", "--steps=4")).ended()
    assert code == 0, log
    assert_step(final(run), 4)


def test_a_loop_that_is_left_at_a_stop_has_not_finished(run):
    run.start(command=command("--pause=0.05"))
    run.until(Kind.PROGRESSED)
    run.call("stop", str(run.paths.root))
    assert run.ended()[0] == 143
    assert run.events(Kind.LOOP)[-1].data["has_left"]
    assert not final(run).exists()


@pytest.mark.parametrize("min_replicas", [1, 2], ids=["peer trains", "peer waits"])
def test_a_peer_writes_for_a_killed_writer_whose_restart_then_sees_trained_weights(run, min_replicas):
    run.start(
        "--replicas=2", f"--min-replicas={min_replicas}", command=command("--exports", "--declares", "--pause=0.1")
    )
    code, log = run.ended()
    assert code == 0, log
    assert_step(run.folder / "best", steps_loop.BEST_STEP)
    exports = [torch.load(file) for file in run.folder.glob("export-True-*.pt")]
    steps = [step for step, _, _ in exports]
    assert min(steps) >= steps_loop.BEST_STEP
    history = steps_loop.history(max(steps))
    for step, weights, twin in exports:
        torch.testing.assert_close([weights, twin], [history[step]] * 2, rtol=0, atol=1e-12)
    assert_step(final(run), int((run.folder / "last-step").read_text()))


def test_a_best_loss_outside_extra_ends_the_run_which_goes_on_once_it_is_declared(run):
    code, log = run.start("--replicas=2", command=command("--best-at=2", "--pause=0.05")).ended()
    assert code == EXIT_PERMANENT and "saves `model_best.pt`, but optimizer.extra has no best loss" in log
    total = last_save(run.paths.root).step + 3
    code, log = run.start(
        "--replicas=2", command=command("--declares", f"--best-at={total}", f"--steps={total}")
    ).ended()
    assert code == 0, log
    assert_step(final(run), total)


def test_a_mistake_that_shows_after_a_commit_ends_the_run_without_a_restart(run):
    code, log = run.start(command=command("--prefetches")).ended()
    assert code == EXIT_PERMANENT and "without a prefetcher" in log
    assert len(run.events(Kind.PROGRESSED)) == 1


def test_a_finished_run_refuses_a_change_unless_there_is_more_to_train(run):
    def submit(*options):
        return run.start(command=command(*options)).ended()

    assert submit("--steps=2")[0] == 0
    code, log = submit("--steps=2", "--lr=0.5")
    assert code == EXIT_PERMANENT and "its command or its environment has changed; use a new --run-dir" in log
    assert submit("--steps=2")[0] == 0
    assert submit("--steps=3")[0] == 0
    assert_step(final(run), 3)


def test_without_slurm_ft_no_model_is_lost_or_passed_off_as_new(tmp_path):
    def start(*options):
        return run_command(command(*options), cwd=tmp_path, env=environment())

    checkpoints = tmp_path / "checkpoints"
    assert start("--leave-at=5").returncode == 0
    assert start("--fail-at=1").returncode == 1
    assert start("--return-1-at=1").returncode == 1
    assert_step(checkpoints / "final", 5)
    assert "the earlier model is now in" in start("--steps=2").stderr
    assert_step(checkpoints / "final", 2)
    [earlier] = (checkpoints / "set-aside").iterdir()
    assert_step(earlier, 5)
    refused = start("--steps=3", f"--load={earlier}")
    assert refused.returncode == EXIT_PERMANENT and "pass a total of 8" in refused.stderr
