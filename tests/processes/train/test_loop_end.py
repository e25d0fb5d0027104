"""A `keep` loop that a restart would not continue is refused, and so is one that may have skipped its `break`."""

import contextlib
import os
import pickle
import signal
import sys
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.utils.data import DataLoader

from slurm_ft.core.protection import Setup, StateDescription, assess
from slurm_ft.train import keep, notices
from slurm_ft.train.recovery import last_save
from slurm_ft.train.recovery.keeping import Restored
from slurm_ft.train.runtime import automatic, managers, progress, refusal, restoring
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.stopping import sigterm
from slurm_ft.train.single_replica.state.epochs import Epochs
from slurm_ft.train.state.data_position import DataPosition
from tests.support.waiting import wait_until

BATCHES = 6
ENDS_AT = 3


@pytest.fixture
def attempt(monkeypatch, tmp_path):
    """Runs a loop as a new process would, and returns the batches that it has trained."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "SLURM_FT_KEEPER", "SLURM_FT_ADAPTERS", "SLURM_FT_SUBMISSION"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delitem(sys.modules, "torchft", raising=False)  # another test may have imported it
    monkeypatch.setenv("SLURM_FT_JIT_DIR", str(tmp_path / "jit"))
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    monkeypatch.setattr(progress, "_channel", SimpleNamespace(send=lambda kind, **fields: None, flush=int))
    monkeypatch.setattr(progress, "latest", {})
    monkeypatch.setattr(progress, "COMMANDS", {})
    monkeypatch.setattr(automatic, "replica_size", 1)
    monkeypatch.setattr(automatic, "script_keeps_state", False)
    monkeypatch.setattr(notices, "_warnings", {})
    attempts = iter(range(1, 10))

    def run(ends_before=lambda batch: False, ends_after=lambda batch: False, wrap=iter, evaluate=int):
        monkeypatch.setenv("SLURM_FT_ATTEMPT", str(next(attempts)))
        monkeypatch.setattr(protection, "_reporter", protection.Reporter())
        monkeypatch.setattr(restoring, "_record", restoring.Record())
        monkeypatch.setattr(sigterm, "received", False)
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        kept = keep(model, optimizer, name="loop")
        trained = []
        try:
            kept.restore()
            for batch in wrap(kept.batches(range(1, BATCHES + 1))):
                if ends_before(batch):
                    break
                model(torch.ones(1)).backward()
                with kept.step():
                    optimizer.step()
                trained.append(batch)
                if ends_after(batch):
                    break
            evaluate()
        except RuntimeError:  # as the exit of the process does
            if trained:
                kept._jit.write(lambda: None, stop=False)
            kept._end_training(is_finished=False)
            raise
        finally:
            kept.close()
        return trained

    handler = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, handler)


def test_loop_that_has_skipped_its_break_makes_no_further_update(attempt):
    assert attempt(ends_after=lambda batch: batch >= ENDS_AT) == [1, 2, 3]
    with pytest.raises(RuntimeError, match="the loop goes on although its training had finished"):
        attempt(ends_after=lambda batch: batch >= ENDS_AT)
    assert attempt(ends_after=lambda batch: batch >= ENDS_AT) == [1, 2, 3]


def fail():
    raise RuntimeError("the evaluation fails")


def progress_bar(batches):
    for batch in batches:  # noqa: UP028 - as tqdm does
        yield batch


def bar_in_a_variable(batches):
    bar_in_a_variable.batches = batches
    return progress_bar(batches)


@pytest.mark.parametrize("wrap", [iter, progress_bar, bar_in_a_variable, lambda batches: map(int, batches)])
def test_loop_that_fails_between_its_break_and_close_makes_no_further_update(attempt, wrap):
    loop = {"ends_after": lambda batch: batch >= ENDS_AT, "wrap": wrap}
    with pytest.raises(RuntimeError, match="the evaluation fails"):
        attempt(**loop, evaluate=fail)
    assert "break_behind_step" in notices._warnings
    with pytest.raises(RuntimeError, match="the loop has skipped the `break`"):
        attempt(**loop)
    assert attempt(**loop) == [1, 2, 3]


@pytest.mark.parametrize("wrap", [iter, progress_bar])
def test_exception_behind_a_step_is_no_break(attempt, wrap):
    with pytest.raises(RuntimeError, match="the evaluation fails"):
        attempt(ends_after=lambda batch: batch == ENDS_AT and fail(), wrap=wrap)
    assert attempt() == [4, 5, 6]
    assert not notices._warnings


def test_loop_that_tests_before_a_step_loses_nothing_before_close(attempt):
    with pytest.raises(RuntimeError, match="the evaluation fails"):
        attempt(ends_before=lambda batch: batch > ENDS_AT, evaluate=fail)
    assert attempt(ends_before=lambda batch: batch > ENDS_AT) == []
    assert not notices._warnings


def test_loop_that_tests_before_a_step_stays_finished(attempt):
    assert attempt(ends_before=lambda batch: batch > ENDS_AT) == [1, 2, 3]
    assert attempt(ends_before=lambda batch: batch > ENDS_AT) == []


def test_second_loop_continues_the_epoch_and_a_short_epoch_gets_a_warning(monkeypatch):
    monkeypatch.setattr(notices, "_warnings", {})
    epochs = Epochs(DataPosition())
    batches = epochs.batches(range(4), None, 0)
    for _ in batches:
        break
    assert (next(batches), list(batches)) == (1, [2, 3])
    next(epochs.batches(range(4), None, 0))
    assert not notices._warnings
    epochs.batches(range(4), None, 0)
    assert "must come from kept.count" in notices._warnings["short_epoch"]


def test_loop_that_zip_has_ended_is_no_break():
    epochs = Epochs(DataPosition())
    breaks = []
    epochs.on_break.subscribe(lambda: breaks.append(batch))
    for _, batch in zip(range(2), epochs.batches(range(9), None, 0), strict=False):  # noqa: B007
        pass
    for batch in epochs.batches(range(9), 1, 0):
        if batch == 5:
            break
    assert breaks == [5]


def test_loop_that_has_caught_an_error_within_a_step_goes_on(attempt):
    assert attempt(ends_before=lambda batch: batch > ENDS_AT) == [1, 2, 3]
    assert attempt() == [4, 5, 6]


def test_loop_that_its_sigterm_handler_has_ended_goes_on(attempt):
    def is_terminated(batch):
        if batch == ENDS_AT:
            os.kill(os.getpid(), signal.SIGTERM)
            wait_until(lambda: sigterm.received)
        return sigterm.received

    signal.signal(signal.SIGTERM, lambda *_: None)
    assert attempt(ends_after=is_terminated) == [1, 2, 3]
    assert attempt() == [4, 5, 6]


def test_checkpoint_behind_an_untrained_batch_is_resumed_with_a_warning(attempt, monkeypatch, tmp_path):
    def begin(number):
        monkeypatch.setenv("SLURM_FT_ATTEMPT", str(number))
        return keep(model, optimizer, name="saves")

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    kept = begin(1)
    kept.restore()
    for batch in kept.batches(range(1, BATCHES + 1)):
        if batch > ENDS_AT:
            break
        with kept.step():
            optimizer.step()
    torch.save(model.state_dict(), tmp_path / "model.pt")
    kept.close(drop=False)
    kept = begin(2)
    try:
        assert kept.restore(newer_than=ENDS_AT).source == "none"
    finally:
        kept.close(drop=False)
    assert "step 3 lacks the RNG states" in notices._warnings["state_lacks"]


@pytest.mark.parametrize("step", [0, 5])
def test_checkpoint_of_a_loop_without_any_store_says_what_it_lacks(attempt, monkeypatch, step):
    monkeypatch.setattr(managers, "has_manager", lambda: False)  # another test may have created one
    model = torch.nn.Linear(1, 1)
    kept = keep(model, torch.optim.SGD(model.parameters()), mode="off")
    kept.restore(newer_than=step)
    kept.close()
    assert ("lacks the RNG states" in str(notices._warnings)) == bool(step)


@pytest.mark.parametrize("steps_per_batch", [1, 2])
def test_loop_with_several_steps_per_batch_is_warned(attempt, steps_per_batch):
    attempt(wrap=lambda batches: (batch for batch in batches for _ in range(steps_per_batch)))
    assert ("several_steps" in notices._warnings) == (steps_per_batch > 1)


def one_step(name, newer_than=-1, extra=None, after=int):
    """Trains a new model up to step 1, and calls `after` before it closes."""
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    kept = keep(model, optimizer, extra, name=name)
    try:
        kept.restore(newer_than)
        while kept.count < 1:
            model(torch.ones(1)).backward()
            with kept.step():
                optimizer.step()
        after()
    finally:
        kept.close()


@pytest.mark.usefixtures("attempt")
def test_training_that_last_save_gives_an_earlier_ones_checkpoint_is_stopped(monkeypatch):
    monkeypatch.setattr(refusal, "refuse", lambda cause, hint: sys.exit(cause))
    monkeypatch.setattr(last_save, "offered_step", 1)
    one_step("fold-0")
    with pytest.raises(SystemExit, match="which an earlier training has written"):
        one_step("fold-1", newer_than=1)


@pytest.mark.usefixtures("attempt")
@pytest.mark.parametrize(("newer_than", "counts"), [(-1, False), (0, True)])
def test_own_checkpoints_are_protection_only_if_the_script_loads_them(monkeypatch, newer_than, counts):
    monkeypatch.setattr(last_save, "offered_step", None)
    monkeypatch.setattr(protection, "_reporter", protection.Reporter())
    monkeypatch.setattr(restoring, "_record", restoring.Record())
    protection.update(resumes=True)  # as `on_save` does
    one_step("loop", newer_than, after=protection._reporter.on_step)
    assert protection._reporter._sent["states"][0]["resumes"] == counts


@pytest.mark.usefixtures("attempt")
@pytest.mark.parametrize("store", ["jit", "live", "snapshots"])
@pytest.mark.parametrize(("restores_at", "counts"), [(0, True), (1, True), (None, False)])
def test_kept_state_is_protection_only_if_the_script_restores_it(monkeypatch, store, restores_at, counts):
    monkeypatch.setattr(protection, "_reporter", protection.Reporter())
    monkeypatch.setattr(restoring, "_record", restoring.Record())
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with contextlib.closing(keep(model, optimizer, name="loop")) as kept:
        for step in range(2):
            if step == restores_at:
                assert kept.restore().step == 0
            model(torch.ones(1)).backward()
            with kept.step():
                optimizer.step()
        protection.update(kept.owner, **{store: True})
        protection._reporter.on_step()
    statement = assess([StateDescription.from_json(protection._reporter._sent["states"][0])], Setup(ranks=2))
    assert statement.protected == counts
    assert any("call restore()" in advice for advice in statement.advice) != counts


@pytest.mark.usefixtures("attempt")
@pytest.mark.parametrize("is_in_extra", [True, False])
def test_best_model_survives_a_restart(monkeypatch, tmp_path, is_in_extra):
    for number, result in (("1", 2.0), ("2", 3.0)):
        monkeypatch.setenv("SLURM_FT_ATTEMPT", number)
        stats = {"best": 2.0 if number == "1" else float("inf")}  # the first attempt has found it before its last step

        def validate(stats=stats, result=result):
            if result <= stats["best"]:
                torch.save(result, tmp_path / "best.pt")

        one_step("loop", extra={"stats": stats} if is_in_extra else {}, after=validate)
    assert [torch.load(path) for path in tmp_path.rglob("best.pt*")] == ([2.0] if is_in_extra else [3.0, 2.0])
    assert ("best_model" in notices._warnings) != is_in_extra


class Loop:
    """One attempt of a loop whose gradient is its batch. Plain SGD gives the weight minus the sum of the batches."""

    def __init__(self, extra=None):
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.loader = DataLoader(range(1, 4))
        self.kept = keep(self.model, self.optimizer, extra and extra(self), name="loop")

    def step(self, batch, is_marked=True):
        self.model(torch.full([1], float(batch))).backward()
        with self.kept.step() if is_marked else contextlib.nullcontext():
            self.optimizer.step()
        self.optimizer.zero_grad()


@pytest.fixture
def new_loop(attempt, monkeypatch):
    monkeypatch.setattr(refusal, "refuse", lambda cause, hint: sys.exit(f"{cause}; {hint}"))
    monkeypatch.setattr(last_save, "offered_step", None)
    loops = []

    def begin(extra=None):
        if loops:
            loops[-1].kept.close(drop=False)
        monkeypatch.setenv("SLURM_FT_ATTEMPT", str(len(loops) + 1))
        loops.append(Loop(extra))
        return loops[-1]

    yield begin
    loops[-1].kept.close(drop=False)


def test_second_unmarked_step_is_refused_in_each_attempt(new_loop):
    for _ in range(2):
        loop = new_loop()
        loop.kept.restore()
        loop.step(1, is_marked=False)
        with pytest.raises(SystemExit, match=r"inside `with kept\.step\(\):`"):
            loop.step(1, is_marked=False)
        assert loop.model.weight.item() == -1


def test_steps_that_only_prepare_the_training_need_no_mark(new_loop):
    loop = new_loop()
    other = torch.optim.SGD([torch.zeros(1)])
    for _ in range(3):
        loop.step(0, is_marked=False)
    loop.kept.restore()
    for _ in range(3):
        get_optimizer_state_dict(loop.model, loop.optimizer)
        other.step()
    loop.kept.begin()
    for _ in range(3):
        loop.step(0, is_marked=False)
    for batch in loop.kept.batches(loop.loader):
        loop.step(batch)
    assert loop.model.weight.item() == -6


def with_schedule_and_best_loss(loop):
    return {"schedule": torch.optim.lr_scheduler.StepLR(loop.optimizer, 1), "stats": {"best": 0.0}}


@pytest.mark.parametrize("extra", [None, with_schedule_and_best_loss])
@pytest.mark.parametrize("logs_count", [False, True])
def test_loop_that_ignores_its_position_is_refused_before_its_first_update(new_loop, extra, logs_count):
    loop = new_loop(extra)
    print(loop.kept.restore())
    with pytest.raises(SystemExit, match=r"kept\.batches\(loader, epoch\)"):
        for batch in loop.loader:
            if logs_count:
                print(loop.kept.count)
            loop.step(batch)
    assert loop.model.weight.item() == 0


@pytest.mark.parametrize(
    "read",
    [
        lambda kept, restored: kept.count,
        lambda kept, restored: kept.epoch,
        lambda kept, restored: restored.step,
        lambda kept, restored: restored.source,
        lambda kept, restored: restored[1],
        lambda kept, restored: [*restored],
    ],
)
def test_loop_may_find_its_place_by_itself(new_loop, read):
    loop = new_loop()
    restored = loop.kept.restore()
    read(loop.kept, restored)
    for batch in loop.loader:
        loop.step(batch)
    assert loop.model.weight.item() == -6
    assert type(pickle.loads(pickle.dumps(restored))) is Restored


@pytest.mark.parametrize("part", [{"step": 0}, SimpleNamespace(state_dict=dict, load_state_dict=len)])
def test_extra_may_hold_the_position(new_loop, part):
    loop = new_loop(lambda loop: {"data": part})
    loop.kept.restore()
    loop.step(1)
    assert loop.model.weight.item() == -1


@pytest.mark.parametrize("is_marked", [False, True])
@pytest.mark.parametrize("newer_than", [5, -1], ids=["declared", "only an optimizer state"])
def test_resume_is_never_refused(new_loop, is_marked, newer_than):
    new_loop().kept.restore()
    loop = new_loop()
    if newer_than < 0:
        loop.optimizer.state[loop.model.weight]["momentum_buffer"] = torch.zeros(1, 1)
    loop.kept.restore(newer_than)
    for batch in loop.loader:
        loop.step(batch, is_marked)
    assert loop.model.weight.item() == -6
