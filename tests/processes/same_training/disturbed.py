"""The run of a scenario under slurm-ft, with its fault and its resubmissions."""

import contextlib
import json
import os
import signal

from slurm_ft.core.events import Kind
from tests.processes.local.running import a_run
from tests.processes.same_training import oracle, outcome, project
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until


def send(number, pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def kill(pids):
    send(signal.SIGSTOP, pids)  # so that none reacts to the death of another
    send(signal.SIGKILL, pids)
    wait_until(lambda: not any(map(lives, pids)), STARTUP, "the killed processes are gone")


def held_ranks(records, count):
    """Returns the PIDs of the ranks once all have started the training, and one waits for its fault."""
    faults = [row for row in records if row["kind"] == "fault"]
    starts = [row for row in records if row["kind"] == "start" and faults and row["training"] == faults[0]["training"]]
    pids = {row["rank"]: row["pid"] for row in starts}
    return pids if len(pids) == count else {}


class Jobs:
    """The jobs of one run."""

    def __init__(self, scenario, run, probe):
        self.scenario = scenario
        self.run = run
        self.probe = probe
        self.records = probe / "run.jsonl"
        self.command = project.write(scenario, run.folder)
        self.ranks = scenario.ranks
        self.earlier_records = 0
        self.valuable = {}
        self.refusals = []

    def plan(self, **changes):
        """Makes the next job hold a rank, by default at the place of the scenario's fault."""
        scenario = self.scenario
        plan = {name: getattr(scenario, name) for name in ("phase", "step", "rank", "accumulation")}
        plan["training"] = scenario.trainings[scenario.training]
        plan["falls_sick"] = scenario.fault == "sick"
        (self.probe / "plan.json").write_text(json.dumps(plan | changes))
        (self.probe / "released").unlink(missing_ok=True)

    def release(self):
        (self.probe / "released").touch()

    def start(self, *options, ranks=None):
        self.ranks = ranks or self.scenario.ranks
        self.earlier_records = len(outcome.read_records(self.records))
        if self.scenario.fault == "sick":
            options += ("--replicas=1", f"--nodes-per-replica={self.ranks}", "--ranks-per-node=1", "--spares=1")
        elif self.scenario.several != "shell":
            options += ("--replicas=1", f"--ranks-per-node={self.ranks}")
        if self.scenario.every_step:
            options += ("--keeper=snapshot", "--copies=2" if self.scenario.fault == "sick" else "--copies=1")
        if self.scenario.only_model:
            options += ("--save-every=5",)
        if self.scenario.stop_finds_rank_held:
            options += ("--save-within=1",)
        self.run.start(*options, command=self.command)

    def held(self):
        return held_ranks(outcome.read_records(self.records)[self.earlier_records :], self.ranks)

    def is_held_in_first_step(self, ranks=None):
        """Resubmits the run. Returns False if the job ends before that step."""
        self.plan(phase="step", step=0, rank=0)
        self.start(ranks=ranks)
        self.run.wait_until(lambda: self.held() or self.run.exited(), "the first step after the resume")
        return bool(self.held())

    def stop(self):
        earlier_stops = len(self.run.events(Kind.STOP_REQUESTED))
        reply = self.run.call("stop", str(self.run.paths.root), "--no-wait")
        assert reply.returncode == 0, reply.stderr
        self.run.until(Kind.STOP_REQUESTED, count=earlier_stops + 1)
        if not self.scenario.stop_finds_rank_held:
            (self.probe / "stopping").touch()
            self.release()
        self.end()
        (self.probe / "stopping").unlink(missing_ok=True)

    def kill_job(self):
        kill([*(pid for pid, _ in self.run.ours()), *self.held().values()])
        self.run.close()

    def end(self):
        code, output = self.run.ended()
        print(f"job ended with {code}:\n{output}")  # pytest shows this on failure
        self.run.all_gone()
        return code, output

    def outcome(self):
        code, output = self.end()
        result = outcome.read(self.run.folder, self.records)
        result.code = code
        result.output = output
        result.destroyed = outcome.missing(self.valuable, self.run.folder)
        result.refusals = list(self.refusals)
        return result

    def suffer_fault(self):
        """Returns when the last job has started."""
        scenario = self.scenario
        # Under the same job ID, the second run is a requeue. Otherwise it is a resubmission, which picks up edits.
        if scenario.scope == "job" and scenario.fault == "kill" and (scenario.edited_config or scenario.step % 2):
            self.run.environment["SLURM_JOB_ID"] = "4242"
        self.plan()
        self.start()
        ranks = self.run.wait_until(self.held, f"the phase {scenario.phase}")
        if scenario.edited_config:
            project.write_config(scenario, self.run.folder, project.NEXT_EXPERIMENT)
        self.valuable = outcome.valuable_files(self.run.folder)
        if scenario.scope == "job":
            self.lose_job()
            return
        if scenario.scope != "none" and scenario.fault == "kill":
            kill([ranks[scenario.rank]] if scenario.scope == "rank" else list(ranks.values()))
        self.release()

    def lose_job(self):
        scenario = self.scenario
        if scenario.fault == "kill":
            self.kill_job()
            self.run.environment["SLURM_RESTART_COUNT"] = "1"
        else:
            self.stop()
        for _ in range(2 if scenario.fault == "stops" else 0):
            if not self.is_held_in_first_step():
                return  # the verdict judges why
            self.stop()
        if scenario.other_ranks:
            self.try_other_ranks()
        self.release()
        self.start()

    def try_other_ranks(self):
        """No oracle says what an update on other ranks should be, so a job that resumes is killed before it."""
        outcome.add_record(self.records, "resized")
        if self.is_held_in_first_step(self.scenario.other_ranks):
            self.kill_job()
        else:
            self.refusals.append(self.end())

    def rerun(self):
        """Returns the outcome of resubmitting the finished run."""
        edit = self.scenario.rerun
        # The user has collected the old results, so those that are there afterwards are the new job's.
        for pattern in ["result-*", "metrics*.csv"] if edit == "edited" else ["result-*"]:
            for path in outcome.output_files(self.run.folder, pattern):
                path.unlink()
        if edit != "unchanged":
            project.write_script(self.scenario, self.run.folder, edit=edit)
        for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT"):
            self.run.environment.pop(name, None)
        for marker in self.probe.glob("sick-*"):
            marker.unlink()
        self.valuable = outcome.valuable_files(self.run.folder)
        outcome.add_record(self.records, "rerun")
        self.start()
        result = self.outcome()
        # A loop does not declare its length, so slurm-ft cannot tell more epochs from another edit.
        if result.code and edit == "longer" and self.scenario.front == "keep":
            self.refusals.append((result.code, result.output))
            self.start("--force-resume")
            result = self.outcome()
        return result


def run_with_fault(scenario, folder, probe):
    """Returns the outcome of the run, and after it that of its rerun, if it has one."""
    folder.mkdir()
    probe.mkdir()
    with a_run(folder) as run:
        run.environment |= oracle.VARIABLES | {"PROBE": str(probe)}
        jobs = Jobs(scenario, run, probe)
        jobs.suffer_fault()
        first = jobs.outcome()
        return [first] if first.code or scenario.rerun == "no" else [first, jobs.rerun()]
