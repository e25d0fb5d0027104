"""The run of a scenario under slurm-ft, with its fault."""

import contextlib
import json
import os
import signal

from tests.local.running import a_run
from tests.processes import lives
from tests.same_training import oracle, outcome, project
from tests.waiting import STARTUP, wait_until


def write_plan(scenario, probe):
    probe.mkdir()
    plan = {name: getattr(scenario, name) for name in ("phase", "step", "rank", "accumulation")}
    (probe / "plan.json").write_text(json.dumps(plan | {"training": scenario.trainings[scenario.training]}))


def send(number, pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def held_ranks(scenario, records):
    """Returns the PIDs of the ranks once all have started the training, and one waits for its fault."""
    faults = [row for row in records if row["kind"] == "fault"]
    starts = [row for row in records if row["kind"] == "start" and faults and row["training"] == faults[0]["training"]]
    pids = {row["rank"]: row["pid"] for row in starts}
    return pids if len(pids) == scenario.ranks else {}


def strike(scenario, run, ranks):
    victims = {
        "none": [],
        "rank": [ranks[scenario.rank]],
        "all": list(ranks.values()),
        "job": [*(pid for pid, _ in run.ours()), *ranks.values()],
    }[scenario.scope]
    send(signal.SIGSTOP, victims)  # so that none reacts to the death of another
    send(signal.SIGKILL, victims)
    wait_until(lambda: not any(map(lives, victims)), what="the killed processes are gone")


def run_with_fault(scenario, folder, probe):
    folder.mkdir()
    write_plan(scenario, probe)
    command = project.write(scenario, folder)
    options = [] if scenario.several == "shell" else ["--replicas=1", f"--ranks-per-node={scenario.ranks}"]
    records = probe / "run.jsonl"
    with a_run(folder) as run:
        run.environment |= oracle.VARIABLES | {"PROBE": str(probe)}
        # Under the same job ID, the second run is a requeue. Otherwise it is a resubmission, which picks up edits.
        if scenario.scope == "job" and (scenario.edited_config or scenario.step % 2):
            run.environment["SLURM_JOB_ID"] = "4242"
        run.start(*options, command=command)
        ranks = run.wait_until(
            lambda: held_ranks(scenario, outcome.read_records(records)), STARTUP, f"the phase {scenario.phase}"
        )
        if scenario.edited_config:
            project.write_config(scenario, folder, project.NEXT_EXPERIMENT)
        valuable = outcome.valuable_files(folder)
        strike(scenario, run, ranks)
        (probe / "released").touch()
        if scenario.scope == "job":
            run.close()
            run.environment["SLURM_RESTART_COUNT"] = "1"
            run.start(*options, command=command)
        code, output = run.ended()
    result = outcome.read(folder, records)
    result.code = code
    result.output = output
    result.destroyed = outcome.missing(valuable, folder)
    return result
