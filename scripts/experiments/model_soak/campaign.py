"""Runs one program under faults, then the same under plain torchrun, and returns the verdict."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from model_soak import plan, verdict
from model_soak.job import NODES, PARTITIONS, PATIENCE, Job, Stuck
from model_soak.records import LAST_STEP, Reader, Record
from model_soak.strikes import Striker
from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster

HERE = Path(__file__).resolve().parent
PROGRAMS = ("keep-ddp", "keep-fsdp", "trainer-ddp", "trainer-fsdp")
SNAPSHOTS = {"paced": (), "every-step": ("--keeper=snapshot", "--copies=2")}
STEP_SECONDS = 0.1
FIRST_UPDATES = 5
"""A job's first updates start its keepers and give the statement of protection."""


def command(program: str, folder: Path, pause: float) -> list[str]:
    front_end, layout = program.split("-")
    return [str(HERE / f"with_{front_end}.py"), layout, str(folder), str(pause)]


def prepare_environment(program: str) -> None:
    """Sets the variables that the run and the reference share."""
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    os.environ["OMP_NUM_THREADS"] = "1"
    if program == "trainer-fsdp":  # Trainer shards only on an accelerator
        from tests.gpus.emulated.environment import available, emulated_gpu

        if not available():
            raise SystemExit("trainer-fsdp needs the emulated GPU: see tests/README.md")
        os.environ.update(emulated_gpu("rocm"))


@contextmanager
def warm_zygotes() -> Iterator[dict[str, str]]:
    """Yields the variables with which all nodes and jobs share one import of torch, as the tests do.

    Otherwise those imports take most of a soak's time.
    """
    from tests.support.plugins import warm

    with warm.start_server() as server:
        try:
            yield warm.environment()
        finally:
            server.kill()


class Campaign:
    def __init__(self, job: Job, say: Callable[[str], None]) -> None:
        self._job = job
        self._say = say
        self._striker = Striker(job)
        self.strikes: list[verdict.Strike] = []
        self.farewells: list[verdict.Farewell] = []

    def run(self, options: argparse.Namespace) -> list[str]:
        """Injects faults until the time is up, and lets the training end. Returns what kept it from that."""
        try:
            self._job.submit()
            self._train(FIRST_UPDATES)
            deadline = time.monotonic() + options.minutes * 60
            for episode in plan.episodes(options.seed, options.kinds):
                self._play(episode)
                if time.monotonic() > deadline:
                    break
            return self._finish()
        except Stuck as error:
            return [str(error)]
        finally:
            self._striker.wait_for_thaws()
            if self._striker.stop_command:
                self._striker.stop_command.kill()

    def _train(self, count: int, after_attempt: int = 0) -> None:
        """Waits until all ranks have made `count` more updates in one attempt, which must follow `after_attempt`."""
        known = len(self._job.records())

        def has_trained() -> bool:
            updates = [record for record in self._job.records()[known:] if record.step]
            attempt = max((update.attempt for update in updates), default=0)
            ranks = [update.rank for update in updates if update.attempt == attempt]
            return attempt > after_attempt and all(ranks.count(rank) >= count for rank in range(NODES))

        self._job.wait_until(has_trained, "the training to go on")

    def _play(self, episode: plan.Episode) -> None:
        job = self._job
        self._train(episode.updates)
        log_position = len(job.log())
        strikes = self._inject(episode)
        self._striker.wait_for_thaws()
        kinds = {strike.kind for strike in strikes}
        if kinds & plan.ENDS_JOB:
            self._follow_end_of_job(strikes, log_position)
            self._train(FIRST_UPDATES, self.farewells[-1].last_attempt)
        else:
            ended = [strike.attempt for strike in strikes if self._has_ended_attempt(strike)]
            self._train(1, max(ended, default=0))

    def _has_ended_attempt(self, strike: verdict.Strike) -> bool:
        """The head may be on a spare node."""
        hosts = {record.host for record in self._job.records() if record.attempt == strike.attempt}
        return strike.kind in plan.RESTARTS_RANKS and not hosts.isdisjoint(strike.hosts)

    def _inject(self, episode: plan.Episode) -> list[verdict.Strike]:
        job = self._job
        strikes: list[verdict.Strike] = []
        for fault in episode.faults:
            in_restart = fault.in_restart and any(map(self._has_ended_attempt, strikes))
            if in_restart:
                job.wait_until(lambda: all(rank.attempt > strikes[0].attempt for rank in job.ranks()), "the restart")
            time.sleep(fault.delay)
            if strike := self._striker.strike(fault):
                moment = f"+ {fault.delay:.3f} s{' into the restart' if in_restart else ''}" if strikes else ""
                where = f"attempt {strike.attempt}, step {job.ranks()[0].step}"
                self._say(f"{moment:<27}{strike.kind:<14}{','.join(strike.hosts):<12}{where}")
                strikes.append(strike)
                self.strikes.append(strike)
        return strikes

    def _follow_end_of_job(self, strikes: list[verdict.Strike], log_position: int) -> None:
        """Notes what the job has called saved, and sees to the next one."""
        job = self._job
        said = ""
        if stop := self._striker.stop_command:
            job.wait_until(lambda: stop.poll() is not None, "`slurm-ft stop` to return", may_end=True)
            said = stop.communicate()[0]
            self._striker.stop_command = None
            with (job.folder / "stop.log").open("a") as file:
                file.write(said)
            job.wait_for_end()
        else:
            job.wait_for_end(or_requeue=True)
        self.farewells.append(verdict.Farewell(job.log()[log_position:] + said, tuple(strikes), job.attempt()))
        if stop:
            job.submit()

    def _finish(self) -> list[str]:
        job = self._job
        self._say("letting the training end")
        began = time.time()
        (job.folder / LAST_STEP).touch()
        job.wait_for_end()
        job.wait_until(lambda: not job.processes(), "the processes of the job to exit", may_end=True)
        codes = [event.data["code"] for event in job.events(Kind.RUN_ENDED) if event.t > began]
        return [] if codes[-1:] == [0] else [f"the run did not end with exit code 0, but with {codes or 'none'}"]


def reference(options: argparse.Namespace, folder: Path, steps: int) -> list[Record]:
    """Trains at least `steps` steps under torchrun."""
    folder.mkdir()
    (folder / LAST_STEP).write_text(str(steps))
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={NODES}"]
    with (folder / "torchrun.log").open("w") as log:
        subprocess.run(
            [*torchrun, *command(options.program, folder, 0.0)],
            cwd=folder,
            stdout=log,
            stderr=log,
            timeout=PATIENCE + steps,
        )
    return Reader(folder).read()


def soak(options: argparse.Namespace, folder: Path, say: Callable[[str], None]) -> tuple[list[str], list[str]]:
    """Returns the kind of each injected fault, and the problems."""
    arguments = [
        *SNAPSHOTS[options.snapshots],
        "--",
        "python",
        *command(options.program, folder, STEP_SECONDS),
    ]
    sys.path.append(str(HERE.parents[2]))  # for the helpers in tests/
    prepare_environment(options.program)
    cluster = DevCluster(hosts=options.hosts, folder=folder / "c", proctrack="pgid", extra_conf=PARTITIONS)
    with warm_zygotes() as variables, cluster:
        job = Job(cluster, folder, arguments, variables)
        campaign = Campaign(job, say)
        problems = campaign.run(options)
        records = list(job.records())
        events = job.events(Kind.PROTECTION) + job.events(Kind.CHECKPOINT_ENDED)
    (folder / "strikes.json").write_text(json.dumps(campaign.strikes))

    steps = max((record.step for record in records), default=0)
    say(f"training {steps} steps under torchrun")
    problems += verdict.wrong_updates(records, reference(options, folder / "reference", steps))
    problems += verdict.false_claims(records, campaign.farewells)
    problems += verdict.lost_work(records, campaign.strikes, events)
    attempts = verdict.attempts(records)
    updates = sum(len(attempt.updates) for attempt in attempts)
    repeated = [max(0, before.reached() - after.resumed) for before, after in pairwise(attempts)]
    say(f"compared {updates} updates of all ranks with torchrun; steps repeated at each restart: {repeated}")
    return [strike.kind for strike in campaign.strikes], problems
