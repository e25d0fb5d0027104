"""A resume from a program's own checkpoint is judged by the state of real optimizers."""

import contextlib
import copy
from concurrent.futures import ThreadPoolExecutor

import pytest

from slurm_ft.core.preset import Preset
from slurm_ft.train import notices
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.single_replica.presets.resume_check import ResumeOptions
from tests.unit.train.single_replica.preset_program import PeerRefused, Program, outside_a_rank, read, statement  # noqa: F401

torch = pytest.importorskip("torch")
PRESET = Preset(checkpoints=("last.pt",))


@pytest.fixture(autouse=True)
def packets(monkeypatch):
    sent = []
    monkeypatch.setattr(progress, "send", lambda kind, **fields: sent.append(fields.get("phase") or fields["text"]))
    monkeypatch.setattr(progress, "_phase", None)
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setattr(observer, "counter", observer.StepCounter())
    monkeypatch.setattr("slurm_ft.train.world.phase.has_started", False)
    with torch.random.fork_rng():
        yield sent


class Training(Program):
    """Has one model and one optimizer for each entry of `kinds`. The bias of each model is frozen."""

    def __init__(self, folder, kinds=("AdamW",), seed=0, width=8, preset=PRESET, **options):
        super().__init__(folder, preset, options=ResumeOptions(**options))
        observer.counter = observer.StepCounter()
        torch.manual_seed(seed)
        self.models = [torch.nn.Linear(8, width) for _ in kinds]
        self.optimizers = [
            getattr(torch.optim, k)(m.parameters(), lr=0.1) for k, m in zip(kinds, self.models, strict=True)
        ]
        for model in self.models:
            model.bias.requires_grad_(False)

    def step(self, number=0):
        model, optimizer = self.models[number], self.optimizers[number]
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        step = observer.counter.count(optimizer)
        self.watcher.check.before_update(optimizer, step)
        with contextlib.ExitStack() as stack:  # another test may have installed the real hooks
            stack.callback(setattr, observer, "counter", observer.counter)
            observer.counter = observer.StepCounter()
            optimizer.step()
        self.watcher.check.after_update()
        self.watcher.on_step(step)

    def train(self, steps=4):
        for _ in range(steps):
            for number in range(len(self.models)):
                self.step(number)
        return self

    def checkpoint(self, name="last.pt", later_steps=1):
        """Returns the state, and ends the attempt."""
        state = copy.deepcopy([[each.state_dict() for each in part] for part in (self.models, self.optimizers)])
        self.save(name, "trained").train(later_steps).watcher.close()
        return state

    def load(self, state, weights=True, optimizer=True):
        for part, saved, is_loaded in zip((self.models, self.optimizers), state, (weights, optimizer), strict=True):
            for each, own in zip(part, saved, strict=True) if is_loaded else ():
                each.load_state_dict(copy.deepcopy(own))
        return self


def in_thread(function):
    def call(*arguments):
        with ThreadPoolExecutor() as pool:
            return pool.submit(function, *arguments).result()

    return call


def is_verified(packets):
    return packets[-2] == "healed" and "is verified" in packets[-1] and not notices._warnings


@pytest.mark.parametrize("kinds", [("AdamW",), ("SGD",), ("Adagrad",), ("AdamW", "AdamW")])
def test_whole_resume_is_verified_again_and_again(tmp_path, packets, kinds):
    state = Training(tmp_path, kinds).train().checkpoint()
    for _ in range(2):
        packets.clear()
        state = Training(tmp_path, kinds, require_protection=True).load(state).train().checkpoint()
        assert is_verified(packets)
    with pytest.raises(PeerRefused, match="has started over"):
        Training(tmp_path, kinds).train()


@pytest.mark.parametrize("keeps_weights", [False, True])
def test_next_fold_or_phase_may_begin_without_the_saved_state(tmp_path, keeps_weights):
    first = Training(tmp_path).train()
    state = copy.deepcopy([[first.models[0].state_dict()], [{}]])
    first.save("last.pt", "trained")
    first.optimizers = [torch.optim.AdamW(first.models[0].parameters())]
    first.train(1).watcher.close()
    Training(tmp_path, require_protection=True).load(state, weights=keeps_weights, optimizer=False).train()
    assert "goes on with a new optimizer" in str(notices._warnings)


def test_force_resume_lets_a_program_go_on_without_its_state(tmp_path):
    Training(tmp_path).train().checkpoint()
    Training(tmp_path, force_resume=True).train()
    assert "as --force-resume allows" in str(notices._warnings)


@pytest.mark.parametrize("loads_newest", [True, False])
def test_only_a_resume_that_was_compared_has_a_step(tmp_path, monkeypatch, loads_newest):
    first = Training(tmp_path).train()
    older = copy.deepcopy([[first.models[0].state_dict()], [first.optimizers[0].state_dict()]])
    newest = first.train().checkpoint()
    reports = []
    monkeypatch.setattr(progress, "report_phase", lambda phase, source, step: reports.append((phase, step)))
    Training(tmp_path).load(newest if loads_newest else older).train()
    assert reports == [("healed", 8) if loads_newest else ("resumed", None)]


def test_stop_names_the_file_that_was_loaded_instead(tmp_path):
    Training(tmp_path).train().checkpoint()
    resumed = Training(tmp_path)
    resumed.watcher.check.after_load(tmp_path / "pretrained.pt")
    with pytest.raises(PeerRefused, match=r"has loaded is .*/pretrained\.pt"):
        resumed.train()


def test_weights_that_were_saved_in_half_precision_are_verified(tmp_path, packets):
    state = Training(tmp_path).train().checkpoint()
    state[0][0]["weight"] = state[0][0]["weight"].half()
    Training(tmp_path).load(state).train()
    assert is_verified(packets)


@pytest.mark.parametrize("kind", ["AdamW", "SGD"])
@pytest.mark.parametrize("saves_at_once", [False, True])
def test_step_that_only_creates_the_state_is_no_start_over(tmp_path, packets, kind, saves_at_once):
    state = Training(tmp_path, [kind]).train().checkpoint()
    resumed = Training(tmp_path, [kind]).train(1).load(state)
    resumed.save("last.pt") if saves_at_once else resumed.train()
    assert is_verified(packets)


@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize("steps_before_save", [0, 1, 3])
def test_program_that_starts_over_is_stopped_with_its_checkpoint_intact(tmp_path, packets, seed, steps_before_save):
    Training(tmp_path).train().checkpoint()
    with pytest.raises(PeerRefused, match="has started over"):
        Training(tmp_path, seed=seed).train(steps_before_save).save("last.pt", "fresh").train()
    assert read(tmp_path / "last.pt") == "trained"
    assert "healed" not in packets


def test_program_that_normalizes_its_weights_cannot_hide_a_start_over(tmp_path):
    Training(tmp_path).train().checkpoint()
    fresh = Training(tmp_path, seed=1)
    with pytest.raises(PeerRefused, match="has started over"):
        for _ in range(3):
            fresh.train(1).models[0].weight.data.mul_(0.5)


@pytest.mark.parametrize(
    ("omitted", "part"), [("optimizer", "the state of AdamW"), ("weights", "the weights that AdamW trains")]
)
def test_partial_resume_names_the_part_and_withdraws_the_protection(tmp_path, packets, omitted, part):
    state = Training(tmp_path).train().checkpoint()
    with pytest.raises(PeerRefused, match=f"--require-protection: the program has not restored {part} from"):
        Training(tmp_path, require_protection=True).load(state, **{omitted: False}).train()
    Training(tmp_path).load(state, **{omitted: False}).train().checkpoint()
    assert f"lacks {part}," in notices._warnings["state_lacks"]
    assert packets == ["resumed"]
    assert not statement().protected


def test_model_that_is_not_restored_is_no_start_over_if_another_steps_later(tmp_path):
    """As in a GAN whose critic takes five steps for each of the generator, which alone is saved."""
    kinds = ("RMSprop", "AdamW")
    state = Training(tmp_path, kinds).train().checkpoint()
    resumed = Training(tmp_path, kinds)
    resumed.models[1].load_state_dict(state[0][1])
    resumed.optimizers[1].load_state_dict(state[1][1])
    for number in (0, 0, 0, 0, 0, 1):
        resumed.step(number)
    assert "lacks the weights that RMSprop trains, the state of RMSprop," in notices._warnings["state_lacks"]


@pytest.mark.parametrize("cause", ["average", "average without state", "shapes", "thread", "release", "freed"])
def test_what_cannot_be_compared_is_unverified_and_never_stopped(tmp_path, packets, cause):
    kinds = ["SGD" if cause == "average without state" else "AdamW"]
    first = Training(tmp_path, kinds).train()
    if cause == "thread":
        first.save = in_thread(first.save)
    if cause == "freed":
        unused = torch.nn.Parameter(torch.ones(1 << 20), requires_grad=False)
        unused.untyped_storage().resize_(0)
        first.optimizers[0].add_param_group({"params": [unused]})
    state = first.checkpoint()
    if cause.startswith("average"):
        state[0][0]["weight"] *= 0.9
    for file in tmp_path.glob("run/preset/0/states/*") if cause == "release" else ():
        file.unlink()
    resumed = Training(tmp_path, kinds, width=4 if cause == "shapes" else 8, require_protection=True)
    if cause not in ("shapes", "freed"):
        resumed.load(state)
    resumed.train().checkpoint()
    assert "is unverified" in notices._warnings["unverified"]
    assert packets == ["resumed"]
    assert statement().protected


@pytest.mark.parametrize(("loaded", "next_resume"), [(8, 8), (4, 4), (None, 4)])
def test_program_shows_whether_a_directory_without_a_later_step_is_complete(tmp_path, packets, loaded, next_resume):
    preset = Preset(checkpoints=("step_{step}",))
    first = Training(tmp_path, preset=preset).train()
    states = {4: first.checkpoint("step_4/a.pt", later_steps=4), 8: first.checkpoint("step_8/a.pt", later_steps=0)}
    second = Training(tmp_path, preset=preset)
    if loaded:
        second.watcher.check.after_load(tmp_path / f"step_{loaded}/a.pt")
        second.load(states[loaded]).train()
    else:
        with pytest.raises(RuntimeError, match="the next attempt sets it aside"):
            second.train()
    assert ("healed" in packets) == (loaded == 8)
    resumed = second.restart().resumed
    assert (resumed.step, resumed.is_complete) == (next_resume, True)
