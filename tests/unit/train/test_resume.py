"""The sequence of choosing, restoring, verifying and reporting, with fake stores."""

import itertools
import subprocess
import sys

import pytest

from slurm_ft import env
from slurm_ft.train.recovery.candidate import DISK, JIT, LIVE, PENDING, SNAPSHOT, Candidate
from slurm_ft.train.recovery.resume import Recovery
from slurm_ft.train.state.errors import InvalidState, Misfit
from tests.unit.train.fake_run import FakeStore, PeerRefused

MISFIT = Candidate(JIT, 5, misfit="it was written by 2 ranks, and this job has 4")


def disk(step):
    return Candidate(DISK, step, path=f"checkpoint-{step}")


@pytest.fixture
def run(run):
    """The restart of an interrupted training."""
    run.train(finishes=False)
    run.restart()
    return run


def offer(training, *stores):
    recovery = Recovery(training)
    for store in stores:
        recovery.offer(store.store)
    return recovery


def test_recovery_needs_no_torch():
    modules = (
        "single_replica.claiming single_replica.migrations recovery.resume world.processes world.results world.seeds"
    )
    program = f"import sys, {', '.join(f'slurm_ft.train.{name}' for name in modules.split())}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert not {"torch", "numpy"} & set(imported.split())


# Choosing


@pytest.mark.parametrize(
    ("best", "other"),
    [
        (disk(6), Candidate(JIT, 5)),
        (Candidate(JIT, 6), Candidate(LIVE, 5)),
        *((Candidate(source, 5), disk(5)) for source in (JIT, SNAPSHOT, LIVE)),
        (Candidate(LIVE, 5), Candidate(SNAPSHOT, 5)),
        (Candidate(SNAPSHOT, 5), Candidate(LIVE, 5, PENDING)),
        (disk(5), MISFIT),
    ],
)
def test_newest_state_wins_and_then_the_more_complete(best, other):
    for stores in itertools.permutations([FakeStore(best), FakeStore(other)]):
        assert offer(None, *stores).choose() == best
        assert all(store.candidates for store in stores)


def test_state_older_than_the_scripts_own_checkpoint_is_ignored():
    assert offer(None, FakeStore(Candidate(JIT, 5))).choose(not_before=6) is None


@pytest.mark.parametrize("is_known_in_advance", [True, False])
def test_state_that_does_not_fit_is_refused_and_stays(run, is_known_in_advance):
    state = MISFIT if is_known_in_advance else Candidate(JIT, 5)
    store = FakeStore(state, errors={state: Misfit(MISFIT.misfit)})
    for by_user in (False, True):
        run.restart(by_user)
        with pytest.raises(
            PeerRefused, match=r"step 5 is the newest state, but it was written by 2 ranks.*--force-resume"
        ):
            run.resume(run.claim(), FakeStore(disk(3)), store)
    assert store.candidates == [state]


def test_forced_resume_goes_on_without_a_state_that_does_not_fit(run):
    run.submit(force=True)
    assert run.resume(run.claim(), FakeStore(disk(3)), FakeStore(MISFIT)) == disk(3)


def test_ranks_give_no_state_up_however_often_they_resume_it(run):
    store = FakeStore(Candidate(JIT, 5))
    for by_user in (False, False, False, True, False):
        run.restart(by_user)
        assert run.resume(run.claim(), store) == Candidate(JIT, 5)


@pytest.mark.parametrize(
    ("state", "is_used"),
    [
        (Candidate(JIT, 5), False),
        (Candidate(LIVE, 5), False),
        (Candidate(SNAPSHOT, 4), False),
        (Candidate(SNAPSHOT, 3), True),
        (Candidate(JIT, 6), True),
        (disk(5), True),
    ],
)
def test_controller_gives_up_only_our_own_states_of_a_step(run, monkeypatch, state, is_used):
    monkeypatch.setenv(env.GIVEN_UP_STEP, "5")
    store = FakeStore(state)
    assert run.resume(run.claim(), FakeStore(disk(2)), store) == (state if is_used else disk(2))
    assert bool(store.candidates) == is_used


def test_failure_after_a_training_does_not_cost_its_final_state(run, monkeypatch):
    run.train()
    run.restart()
    monkeypatch.setenv(env.GIVEN_UP_STEP, "10")
    assert run.resume(run.claim(), FakeStore(Candidate(JIT, 10))) == Candidate(JIT, 10)


# Falling back


def damaged(*candidates):
    return {candidate: InvalidState(f"step {candidate.step} is damaged") for candidate in candidates}


@pytest.mark.parametrize("state", [Candidate(JIT, 5), disk(5)])
def test_damaged_state_may_have_overwritten_the_model_so_the_next_attempt_falls_back(run, state):
    store = FakeStore(disk(3), state, errors=damaged(state))
    with pytest.raises(RuntimeError, match="step 5 is damaged"):
        run.resume(run.claim(), store)
    assert "healed" not in run.phases
    run.restart()
    assert run.resume(run.claim(), store) == disk(3)


def test_store_that_can_reload_falls_back_at_once(run):
    store = FakeStore(disk(3), disk(5), errors=damaged(disk(5)), can_reload=True)
    assert run.resume(run.claim(), store) == disk(3)
    assert "resuming from step 3 instead" in run.warnings["checkpoint_skipped"]


@pytest.mark.parametrize("steps", [[5], [1, 3, 5]], ids=["no older one", "the older one fails too"])
def test_checkpoints_that_do_not_verify_stop_the_run(run, steps):
    store = FakeStore(*map(disk, steps), errors=damaged(disk(3), disk(5)), can_reload=True)
    with pytest.raises(PeerRefused, match="is damaged"):
        run.resume(run.claim(), store)


def test_second_rejected_checkpoint_stops_the_run_and_a_resubmission_may_try_both_again(run):
    training = run.claim()
    with training.changing() as entry:
        entry.rejected = ["checkpoint-5"]
    with pytest.raises(PeerRefused, match=r"step 3 is damaged.*both are probably sound"):
        run.resume(training, FakeStore(disk(1), disk(3), errors=damaged(disk(3))))
    run.restart(by_user=True)
    assert run.claim().entry.rejected == []


# Verifying and reporting


def verify(run, **conditions):
    recovery = offer(run.claim(), FakeStore(disk(5)))
    recovery.choose()
    recovery.restore()
    recovery.compare(conditions)
    recovery.verify()


def test_changed_conditions_stop_every_restart_until_the_user_resubmits(run):
    for _ in range(2):
        with pytest.raises(PeerRefused, match=r"lr was 0\.1 and is 0\.2"):
            verify(run, lr="0.2")
        run.restart()
    run.restart(by_user=True)
    verify(run, lr="0.2")
    assert "lr was 0.1 and is 0.2; but the restored optimizer keeps" in run.warnings["changed_conditions"]


@pytest.mark.parametrize(("lacking", "phase"), [([], "healed"), (["the averaged weights"], "resumed")])
def test_only_a_whole_state_is_healed(run, capsys, lacking, phase):
    recovery = offer(run.claim(), FakeStore(disk(5)))
    recovery.choose()
    recovery.restore()
    recovery.report(lacking)
    assert run.phases == ["restore", phase]
    assert ("checkpoint-5 lacks the averaged weights" in capsys.readouterr().err) == bool(lacking)


def test_repeated_work_is_reported_as_such(run):
    def reported(*stores, **given):
        run.restart()
        run.resume(run.claim(**given), *stores)
        return [phase for phase in run.phases if phase != "restore"]

    assert reported(FakeStore(disk(5))) == ["new", "healed"]
    assert reported() == ["repeat"]
    run.restart()
    run.train()
    assert reported(FakeStore(disk(8))) == ["repeat", "healed"]
    assert reported(name="next") == ["new"]


@pytest.mark.parametrize("by_user", [False, True])
@pytest.mark.parametrize(("first", "second"), [({}, {}), ({"the training data": "#a"}, {"the training data": "#b"})])
def test_other_random_numbers_do_not_continue_a_state_on_another_split(run, by_user, first, second):
    def start(seed, data):
        recovery = offer(run.claim("split", process_seed=seed), FakeStore(disk(5)))
        recovery.choose()
        recovery.restore()
        recovery.compare(data)
        recovery.verify()

    start("a", first)
    run.restart()
    start("a", first)
    run.restart(by_user)
    with pytest.raises(PeerRefused, match="another random split"):
        start("b", second)
    run.submit(force=True)
    start("b", second)


def test_script_does_not_resume_a_finished_training_on_another_split(run):
    run.train("split", process_seed="a", saves=True)
    own = FakeStore(Candidate(DISK, 10, path=str(run.folder / "split" / "checkpoint-10")))
    for by_user in (False, True):
        run.restart(by_user)
        with pytest.raises(PeerRefused, match="another random split"):
            run.resume(run.claim("split", process_seed="b", data="#b", weights="other"), own, asks_to_resume=True)
