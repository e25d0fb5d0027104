"""Replicas of torchtitan that are killed, over a real Lighthouse: weights, steps and the end of the run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
import replicas
import train_workers as workers

from tests.support.waiting import STARTUP

STEPS = 24
SYNC = 6
SMALL = ("--config", "narrow_llama:debugmodel")
RECORDED = ("--config", "recorded_titan:llama")
PREFETCH_PAUSE = 0.4
"""Seconds per step that make an interval long enough for a joining replica to prefetch its state."""


def is_report(event):
    """Returns whether the event reports a finished training step. Other reports lack the phase or the step."""
    return event["type"] == "progress" and event.get("phase") == "train" and "step" in event


def step_of(replica, step, attempt=None):
    def wanted(event):
        here = is_report(event) and event["replica"] == replica and event["step"] >= step
        return here and attempt in (None, event["attempt"])

    return wanted


def healed(event):
    return event.get("phase") == "healed"


def report_after(run, heal):
    """The report of the step in which a replica healed."""
    later = run.agent.events[run.agent.events.index(heal) :]
    return next(e for e in later if is_report(e) and (e["replica"], e["rank"]) == (heal["replica"], heal["rank"]))


def digests(run):
    """Per (rank, step): the set of all replicas' digests."""
    by_step = defaultdict(set)
    for event in run.agent.events:
        if event["type"] == "digest":
            by_step[event["rank"], event["step"]].add(event["value"])
    return by_step


def assert_equal_replicas(run, after=0):
    by_step = digests(run)
    assert by_step
    assert all(len(values) == 1 for (_, step), values in by_step.items() if step > after), by_step


def assert_weights_of_plain_pytorch(run, steps, sync_steps):
    """Returns the judge, which knows what has happened in each sync step."""
    import diloco_judge  # needs torch

    return diloco_judge.judge(run.folder, steps, sync_steps)


def curve(run, replica):
    """The steps that TensorBoard shows of a replica."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    folder = os.path.join(run.folder, "titan", "tb", f"replica_{replica}")
    return [item.step for item in EventAccumulator(folder).Reload().Scalars("loss_metrics/global_avg_loss")]


@pytest.mark.long
def test_diloco_killed_between_sync_steps(start_run):
    # The others wait for the victim's return.
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    traced = (*RECORDED, f"--steps={STEPS}", f"--sync-steps={SYNC}")
    traced += ("--", "--metrics.enable_tensorboard", "--metrics.log_freq", "1")
    [surviving] = run.start(workers.titan, *traced, replica=0)
    [victim] = run.start(workers.titan_that_waits, SYNC + 3, *traced, replica=1)
    run.agent.wait(step_of(1, SYNC + 2))
    victim.kill()
    victim.join()
    [again] = run.start(workers.titan, *traced, replica=1)
    assert run.join([surviving, again]) == [0, 0], run.log(0) + run.log(1)

    [heal] = [event for event in run.agent.events if healed(event)]
    report = report_after(run, heal)
    assert (heal["replica"], report["step"] % SYNC, report["loss"]) == (1, 0, None)
    steps = [event["step"] for event in run.agent.events if step_of(1, 0, attempt=3)(event)]
    # It asks to join after one step, not after an interval that would be thrown away.
    assert [step for step in steps if step < report["step"]] in ([], [1])
    assert steps[-1] == STEPS
    assert_equal_replicas(run)
    assert_weights_of_plain_pytorch(run, STEPS, SYNC)
    assert "Traceback" not in run.log(0)
    assert curve(run, 0) == list(range(1, STEPS + 1))
    assert curve(run, 1) == sorted(set(curve(run, 1))) and STEPS in curve(run, 1), "one run, whatever the attempt"


@pytest.mark.parametrize("fragments", [1, pytest.param(2, marks=pytest.mark.long)])
def test_diloco_has_the_weights_of_plain_pytorch_after_a_retry_a_rollback_and_a_heal(start_run, fragments):
    """Replica 2 dies in the all-reduce of sync step 1, and returns in sync step 2, which fails until then."""
    run = start_run(3, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    options = (*RECORDED, f"--steps={STEPS}", f"--sync-steps={SYNC * fragments}", f"--fragments={fragments}")
    options += ("--fault_tolerance.gather_s", "120")
    for replica in range(2):
        run.start(workers.titan_that_needs_all, 2, PREFETCH_PAUSE, *options, replica=replica)
    run.start(workers.titan_that_dies, 1, *options, replica=2)
    [death] = run.agent.wait(lambda event: event["type"] == "dying")
    run.agent.wait(lambda event: event["type"] == "rejected" and event["replica"] == 0, count=3)  # all its tries
    run.start(workers.titan, *options, replica=2)
    assert run.join() == [0, 0, -9, 0], run.log(0) + run.log(2)

    judge = assert_weights_of_plain_pytorch(run, STEPS, SYNC * fragments)
    assert [sync.contributors for sync in judge.syncs] == [{0, 1, 2}, {0, 1}, {0, 1}, {0, 1, 2}]
    assert judge.syncs[1].retried == {0, 1}
    assert judge.syncs[2].healed == {2}
    assert judge.dropped == {2}, "the kill itself costs the survivors no work"
    failed = [event for event in run.agent.events if event["type"] == "commit" and not event["committed"]]
    assert failed and all(event["m"] > death["m"] for event in failed)
    for replica in range(2):
        steps = [event["step"] for event in run.agent.events if step_of(replica, 1)(event)]
        assert steps[: 3 * SYNC] == list(range(1, 3 * SYNC + 1))
    if fragments == 1:  # otherwise a part of each replica's weights is always its own
        assert_equal_replicas(run)


def test_no_step_is_counted_below_the_minimum_or_after_the_end(start_run):
    options = (*RECORDED, "--steps", "4", "--sync-steps", "2", "--min-replicas", "2")
    options += ("--", "--fault_tolerance.gather_s", "0")
    run = start_run(2)
    [first] = run.start(workers.titan, *options, replica=0)
    run.agent.wait(lambda event: event["type"] == "commit" and not event["committed"], count=4)
    assert not any(step_of(0, 3)(event) for event in run.agent.events)
    [second] = run.start(workers.titan, *options, replica=1)
    assert run.join([first, second]) == [0, 0], run.log(0)
    assert {step for _, step in digests(run)} == {2, 4}
    assert_equal_replicas(run)
    assert 0 in assert_weights_of_plain_pytorch(run, 4, 2).dropped

    assert run.join(run.start(workers.titan, *options, replica=1)) == [0], run.log(1)
    assert "nothing is left to do" in run.log(1)
    assert not any(step_of(1, 1, attempt=3)(event) for event in run.agent.events)


def test_local_sgd_waits_below_the_minimum_heals_and_trains_nothing_twice(start_run):
    """LocalSGD does not roll back, so repeating an interval would apply its steps twice."""
    options = (*SMALL, "--mode", "local-sgd", "--steps", "16", "--sync-steps", "4", "--min-replicas", "2")
    options += ("--", "--fault_tolerance.gather_s", "0")
    run = start_run(2, heartbeat_timeout_ms=replicas.EXPIRY_MS)

    def steps_of_the_survivor():
        return [event["step"] for event in run.agent.events if step_of(0, 1)(event)]

    [survivor] = run.start(workers.titan, *options, replica=0)
    run.agent.wait(lambda event: event["type"] == "commit" and not event["committed"], count=7)
    assert steps_of_the_survivor() == [1, 2, 3, 4]

    [victim] = run.start(workers.titan_that_waits, 7, *options, replica=1)
    run.agent.wait(step_of(1, 5))
    victim.kill()
    victim.join()
    [again] = run.start(workers.titan, *options, replica=1)
    assert run.join([survivor, again]) == [0, 0], run.log(0) + run.log(1)
    [heal] = [event for event in run.agent.events if healed(event)]
    assert report_after(run, heal)["step"] == 8
    assert steps_of_the_survivor() == list(range(1, 17))
    assert_equal_replicas(run)


@pytest.mark.long
def test_ranks_of_one_replica_heal_from_one_donor(start_run):
    # Three replicas of two ranks: the inner optimizers of the two possible donors differ.
    options = (*RECORDED, "--steps", "9", "--sync-steps", "3", "--seq-len", "16", "--batch-size", "1")
    # The others wait for the victim's return.
    run = start_run(3, min_replicas=3, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    surviving = [
        process for replica in range(2) for process in run.start(workers.titan, *options, replica=replica, ranks=2)
    ]
    victims = run.start(workers.titan_that_waits, 5, *options, replica=2, ranks=2)
    run.agent.wait(step_of(2, 4), count=2)
    for victim in victims:
        victim.kill()
        victim.join()
    again = run.start(workers.titan, *options, replica=2, ranks=2)
    assert run.join([*surviving, *again]) == [0] * 6, run.log(0) + run.log(2)
    assert {event["rank"] for event in run.agent.events if healed(event)} == {0, 1}
    assert_equal_replicas(run)
    assert_weights_of_plain_pytorch(run, 9, 3)
    donors = {replica for replica in range(3) if "peers need recovery from us" in run.log(replica)}
    assert donors in ({0}, {1})


def test_one_replica_writes_checkpoints_and_all_resume(start_run):
    def options(steps):
        return (*SMALL, "--steps", str(steps), "--sync-steps", "2", "--checkpoint.enable",
                "--checkpoint.interval", "2", "--checkpoint.no-last-save-model-only")  # fmt: skip

    # With a minimum of one, a replica may finish before the other has started.
    run = start_run(2, min_replicas=2, heartbeat_timeout_ms=replicas.QUICK_EXPIRY_MS)
    for replica in range(2):
        run.start(workers.titan, *options(2), replica=replica)
    assert run.join() == [0, 0], run.log(0) + run.log(1)
    assert [path.name for path in (Path(run.folder) / "titan" / "checkpoint").iterdir()] == ["step-2"]
    (writer,) = {e["attempt"] for e in run.agent.events if e["type"] == "checkpoint" and e.get("wrote")}
    phases = [event["phase"] for event in run.agent.events if event.get("phase") and event["attempt"] == writer]
    assert phases[-2:] == ["checkpoint", "train"]
    later = [run.start(workers.titan, *options(4), replica=replica)[0] for replica in range(2)]
    assert run.join(later) == [0, 0], run.log(0) + run.log(1)
    steps = {event["step"] for event in run.agent.events if event["attempt"] > 2 and is_report(event)}
    assert steps == {3, 4}  # they went on from step 2
    assert_equal_replicas(run)


def test_alone_under_the_bootstrap(tmp_path):
    bootstrap = Path(workers.__file__).parents[3] / "slurm_ft" / "train" / "bootstrap.py"
    environment = {**os.environ, "MASTER_PORT": str(replicas.free_port())}
    argv = ["-m", "slurm_ft.train.titan", "--steps", "3", "--sync-steps", "3", "--seq-len", "16",
             "--dataset-path", str(tmp_path), "--", "--training.max_norm", "0.5", "--debug.print_config"]  # fmt: skip
    text = "A healthy host keeps its word. " * 60
    (tmp_path / "own.txt").write_text(text)
    done = subprocess.run(
        [sys.executable, str(bootstrap), *argv],
        cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=STARTUP,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    assert "step:  3" in done.stdout
    assert "Traceback" not in done.stdout
