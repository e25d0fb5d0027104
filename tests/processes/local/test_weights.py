"""Divergence detection with real torchft programs: real divergence is reported, legitimate differences are not."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.train import last_save
from slurm_ft.util.files import write_json
from tests.processes.local import replicated
from tests.processes.local.running import Run
from tests.support.requirements import needs_torchft
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.compares, needs_torchft]
SICK = str(Path(__file__).parent / "programs" / "sick.py")


def train(run: Run, *arguments: str, options: tuple[str, ...] = ("--replicas=2",)) -> None:
    run.start(*options, command=(sys.executable, SICK, *arguments))
    run.until(Kind.PROGRESSED)


def assert_equal_weights_after(run: Run, step: int) -> None:
    """A divergence also ends the wait, so that it fails the test as a mismatch and not as a timeout."""

    def is_compared() -> bool:
        equal_at = run.state()["weights_equal_at"] or 0
        return equal_at > step or bool(run.events(Kind.WEIGHTS))

    run.wait_until(is_compared, f"a comparison after step {step}")
    assert run.events(Kind.WEIGHTS) == []


def verdict(run: Run, count: int = 1) -> Event:
    """Waits for a divergence or its end. Silence means wrong weights, so it gets no rerun."""
    try:
        return run.until(Kind.WEIGHTS, count=count)
    except WaitTimeout as timeout:
        pytest.fail(str(timeout))


def corrupt_weights(run: Run) -> None:
    """Triggers the corruption after the weights have compared equal once."""
    assert_equal_weights_after(run, step=0)
    (run.folder / "sicken").touch()


@pytest.mark.long
def test_outlier_among_three_replicas_is_reported_with_its_node(run: Run) -> None:
    """The script uses only torchft's classes."""
    train(run, "--stock", "--sick=2-0", options=("--replicas=3", "--on-divergence=note"))
    corrupt_weights(run)
    event = verdict(run)
    run.finish()
    assert run.ended()[0] == 0
    assert (event.data["odd"], event.data["clear"]) == ([[2, 0]], True)
    assert 0 < event.data["equal_at"] < event.data["step"]
    for command in ("status", "explain", "report"):
        assert (
            "replica 2 on local2 has weights that diverged from the majority"
            in run.call(command, str(run.paths.root)).stdout
        )


def final_weights(run: Run, attempts: list[int]) -> set[str]:
    """Returns the distinct final weights of the replicas, given the last attempt of each."""
    logs = [run.log(replica, attempt) for replica, attempt in enumerate(attempts)]
    return {line for log in logs for line in log.splitlines() if line.startswith("END")}


def healed_at(run: Run, replica: int, attempt: int) -> int:
    """Returns the step of the state that the replica healed from in this attempt, or 0 if it has not healed."""
    phases = [event.data for event in run.events(Kind.PHASE, replica) if event.data["attempt"] == attempt]
    return next((phase["source_step"] for phase in phases if phase["phase"] == "healed"), 0)


def test_healed_replica_is_not_reported(run: Run) -> None:
    train(run)
    # Before the first comparison, the peer may have no state to heal from.
    assert_equal_weights_after(run, step=0)
    run.inject(1, "kill")
    source_step = run.wait_until(lambda: healed_at(run, 1, 2), "replica 1 has a peer's state")
    donors = {event.data.get("donor") for event in run.events(Kind.PHASE, 1) if event.data["phase"] == "healed"}
    assert donors == {run.events(Kind.MEMBER, 0)[-1].data["id"]}
    assert_equal_weights_after(run, source_step)
    run.finish()
    assert run.ended()[0] == 0
    assert run.events(Kind.WEIGHTS) == []
    assert len(final_weights(run, [1, 2])) == 1


@pytest.mark.parametrize("parallelism", [pytest.param("ddp", marks=pytest.mark.long), "fsdp"])
def test_legitimate_differences_are_not_reported(run: Run, parallelism: str) -> None:
    """Dropout, BatchNorm's buffers and shards. DiLoCo and LocalSGD are in tests/processes/train/test_weights.py."""
    # Both replicas take part in step 0, where torchft's init_sync would give each rank another source.
    train(run, "--steps=30", f"--way={parallelism}", options=("--replicas=2", "--min-replicas=2", "--ranks-per-node=2"))
    assert run.ended()[0] == 0
    assert run.events(Kind.WEIGHTS) == []
    assert run.state()["weights_equal_at"] > 0


def test_diverged_shard_is_detected(run: Run) -> None:
    """Each FSDP rank is compared with the ranks of other replicas that hold the same shard."""
    train(run, "--way=fsdp", "--sick=1-1", options=("--replicas=2", "--ranks-per-node=2", "--on-divergence=note"))
    corrupt_weights(run)
    event = verdict(run)
    assert (event.data["odd"], event.data["clear"], event.data["within"]) == ([[0, 1], [1, 1]], False, False)
    run.call("stop", str(run.paths.root))
    assert run.ended()[0] == 143


def test_outlier_is_restarted(run: Run) -> None:
    train(run, "--sick=2-0", options=("--replicas=3",))
    corrupt_weights(run)
    verdict(run, count=2)
    run.finish()
    assert run.ended()[0] == 0
    diverged, equal = run.events(Kind.WEIGHTS)
    assert (diverged.data["odd"], diverged.data["then"], equal.data["odd"]) == ([[2, 0]], "heal", [])
    assert [run.attempts(replica) for replica in range(3)] == [[(1, "")], [(1, "")], [(1, ""), (2, "in place")]]
    assert len(final_weights(run, [1, 1, 2])) == 1


CORRUPTS_AFTER_STEP_12 = """
import gc, torch
import slurm_ft.train.runtime.monitors.weights

slurm_ft.train.runtime.monitors.weights.MAX_OVERHEAD = 1.0

def after_step(step):
    if step == 12 and REPLICA == 0 and ATTEMPT == 1:
        (model,) = (each for each in gc.get_objects() if type(each) is torch.nn.Linear)
        model.bias.data += 1.0
"""


def test_without_a_majority_both_states_are_saved_and_the_sound_one_is_resumed(run: Run) -> None:
    options = ("--replicas=2", "--min-replicas=2", "--save-every=4", "--keep-saves=1")
    replicated.start(run, *options, hooks=CORRUPTS_AFTER_STEP_12)
    code, why = run.ended()
    assert code == 93
    assert "have different weights" in why
    for replica in range(2):
        (state,) = (run.paths.root / "diverged" / f"replica-{replica}").iterdir()
        assert (state / ".metadata").exists()
    sound = last_save(run.paths.root)
    assert sound is not None
    replicated.assert_trained(sound.path, sound.step)

    replicated.start(run, *options, steps=16)
    assert run.ended()[0] == 0
    replicated.assert_trained(run.folder / "final", 16)


DIVERGING_TITAN = """
import os

import narrow_llama
from torch.optim.optimizer import register_optimizer_step_post_hook


def corrupt(optimizer, *_):
    if os.environ["REPLICA_GROUP_ID"] == "1":
        optimizer.param_groups[0]["params"][0].data.add_(1.0)


def config():
    register_optimizer_step_post_hook(corrupt)
    return narrow_llama.debugmodel()
"""


@pytest.mark.long
@pytest.mark.parametrize("mode", ["per-step", "diloco"])
def test_titan_saves_both_states(run: Run, mode: str) -> None:
    pytest.importorskip("torchtitan")
    (run.folder / "diverging.py").write_text(DIVERGING_TITAN)
    folders = [run.folder, Path(__file__).parents[1] / "train", run.environment.get("PYTHONPATH", "")]
    run.environment["PYTHONPATH"] = ":".join(map(str, folders))
    interval = ("--sync-steps=4",) if mode == "diloco" else ()
    command = ("titan", f"--mode={mode}", *interval, "--steps=100000", "--config=diverging:config")
    run.start("--replicas=2", "--min-replicas=2", command=command)
    assert run.ended()[0] == 93
    assert len(list(run.paths.root.glob("diverged/replica-*/step-*/rank-0.pt"))) == 2
    assert last_save(run.paths.root) is None


def test_on_divergence_stop_ends_the_run(run: Run) -> None:
    train(run, "--sick=0-0", options=("--replicas=2", "--on-divergence=stop"))
    corrupt_weights(run)
    verdict(run)
    assert run.ended()[0] == 93
    assert "have different weights" in run.call("report", str(run.paths.root)).stdout


def test_next_controller_remembers_the_last_comparison(run: Run) -> None:
    run.start("--replicas=2")  # this program has no weights, so no new comparison can hide a loss
    run.trains(0)
    state = run.wait_until(run.state)
    controller = run.controller()
    os.kill(controller, signal.SIGSTOP)
    write_json(run.paths.state, state | {"weights_equal_at": 7})
    os.kill(controller, signal.SIGKILL)
    run.until(Kind.CONTROLLER_STARTED, count=2)
    assert run.finished() == 0
    assert (run.state()["ended"], run.state()["weights_equal_at"]) == (0, 7)
