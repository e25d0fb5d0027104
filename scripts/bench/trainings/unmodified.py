"""Measures how long an unmodified Trainer script (hf_trainer.py) takes to return to the step at which it was killed."""

from __future__ import annotations

import importlib.util
import itertools
import random
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from trainings import figure, log, measure, ways
from trainings.ways import Run, Setting, Way, World

WITHOUT_ADAPTERS = "slurm-ft --no-adapters"
STEPS_BETWEEN_KILLS = 2


@dataclass(frozen=True)
class Recovery:
    """Seconds from a kill until the new rank begins its first step, begins the interrupted step, and has finished it.
    `repeated` counts the finished steps that it computes again."""

    restarted: float
    back: float
    finished: float
    repeated: int


@dataclass(frozen=True)
class Result:
    recoveries: list[Recovery]
    step_times: list[float]


def recovery(lines: Sequence[log.Line], killed: float) -> Recovery | None:
    """Returns the recovery from one rank's log, or None until it has finished the interrupted step."""
    last = [line for line in lines if line.t <= killed][-1]
    new = [line for line in lines if line.t > killed and line.pid != last.pid]
    if not new or new[-1].step <= last.step:
        return None
    back, finished = (next(line.t for line in new if line.step >= last.step + n) - killed for n in (0, 1))
    return Recovery(new[0].t - killed, back, finished, sum(line.step < last.step for line in new))


def step_times(lines: Sequence[log.Line], save_steps: int) -> list[float]:
    """Returns the durations of one rank's paced steps, except those with a checkpoint or DDP's two warm-up steps."""
    times = []
    for _, process in itertools.groupby(lines, key=lambda line: line.pid):
        pairs = itertools.pairwise(list(process)[2:])
        times += [b.t - a.t for a, b in pairs if a.step > save_steps and a.step % save_steps]
    return times


def kill_steps(save_steps: int, count: int) -> list[int]:
    """Returns the steps to interrupt. They center on the middle of the second checkpoint interval, the average case."""
    first = save_steps + 1 + max(save_steps // 2 - STEPS_BETWEEN_KILLS * (count - 1) // 2, 1)
    return [first + STEPS_BETWEEN_KILLS * n for n in range(count)]


def failures(method: Way, world: World, setting: Setting, count: int, seed: int) -> Result:
    """Kills one rank `count` times in one run, at the same points for every method. Raises DidNotWork."""
    rng = random.Random(seed)
    with measure.running(method, world, setting) as run:
        recoveries = [_kill(run, step, rng.uniform(0.1, 0.8)) for step in kill_steps(setting.sync, count)]
        return Result(recoveries, step_times(_victim_lines(run), setting.sync))


def _victim_lines(run: Run) -> list[log.Line]:
    return [line for line in run.lines() if line.replica == measure.VICTIM]


def _kill(run: Run, step: int, fraction: float) -> Recovery:
    timeout = measure.START_SECONDS + 2 * run.setting.sync * run.setting.pace
    measure.wait(run, lambda: any(line.step >= step for line in _victim_lines(run)), timeout, f"step {step} begins")
    time.sleep(fraction * run.setting.pace)
    killed = time.monotonic()
    run.kill(measure.VICTIM)
    measure.wait(run, lambda: recovery(_victim_lines(run), killed), timeout, f"step {step} ends after the kill")
    result = recovery(_victim_lines(run), killed)
    assert result is not None
    return result


def table(results: Mapping[str, Result]) -> str:
    """Returns a row for each method, followed by the adapters' overhead."""
    rows = []
    medians = {}
    for name, result in results.items():
        fields = ("restarted", "back", "finished")
        cells = [figure.seconds(log.middle(getattr(item, field) for item in result.recoveries)) for field in fields]
        cells.append(f"{statistics.median(item.repeated for item in result.recoveries):g}")
        if step := log.middle(result.step_times):
            medians[name] = step[0]
        rows.append([name, *cells, "{:.3f} ({:.3f}-{:.3f})".format(*step) if step else "-"])
    text = figure.table(("Method", "Restarted", "Back at the step", "Step done", "Steps repeated", "Step time"), rows)
    if (on := medians.get("slurm-ft")) and (off := medians.get(WITHOUT_ADAPTERS)):
        text += f"\n\nThe adapters change the median step time by {1000 * (on - off):+.1f} ms ({on / off - 1:+.2%})."
    return text


def _program(folder: Path, setting: Setting) -> list[str]:
    return [str(ways.HERE / "hf_trainer.py"), str(folder / "log"), setting.size, str(setting.pace), str(setting.sync)]


def _start_slurm_ft(options: Sequence[str], world: World, setting: Setting) -> Run:
    folder = world.place()
    arguments = ["--replicas", "1", "--ranks-per-node", str(setting.replicas), *options]
    return ways.start_slurm_ft(world, setting, folder, [*arguments, "--", "python", *_program(folder, setting)])


def _start_launcher(command: Callable[[Setting], list[str]], world: World, setting: Setting) -> Run:
    folder = world.place()
    return Run(folder, setting, [*command(setting), *_program(folder, setting)])


def _missing() -> str:
    installed = all(map(importlib.util.find_spec, ("transformers", "accelerate")))
    return "" if installed else "no Trainer: pip install transformers accelerate"


METHODS = (
    Way("slurm-ft", partial(_start_slurm_ft, ()), _missing, own=True),
    Way(WITHOUT_ADAPTERS, partial(_start_slurm_ft, ("--no-adapters",)), _missing, own=True),
    Way(ways.TORCHRUN, partial(_start_launcher, ways.torchrun_command), _missing),
    Way(ways.NVRX, partial(_start_launcher, ways.nvrx_command), lambda: _missing() or ways.nvrx_missing()),
)
