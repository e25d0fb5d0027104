"""A run without processes or torch. The head's records, the journal and the recovery are real, but not the stores."""

import os
import sys

from slurm_ft import env
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.head import session
from slurm_ft.head.head import HeadLocation
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import read_submission
from slurm_ft.train import notices
from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import observer
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.recovery.resume import Recovery, Store
from slurm_ft.train.runtime import progress, refusal, restoring
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.train.single_replica import claiming
from slurm_ft.train.single_replica.journal import SavedCheckpoint
from slurm_ft.train.world import phase, processes, volatile
from slurm_ft.train.world.identity import Identity, digest
from slurm_ft.train.world.pins import Pins, Read, stamp_of


class PeerRefused(Exception):
    pass


def refuse(cause, hint):
    raise PeerRefused(f"{cause}; {hint}")


class FakeStore:
    """`errors` has what the load of a candidate raises."""

    def __init__(self, *candidates, errors=None, can_reload=False):
        self.candidates = list(candidates)
        self.errors = errors or {}
        self.store = Store(lambda: list(self.candidates), self.restore, self.discard, can_reload)

    def restore(self, candidate):
        if candidate in self.errors:
            raise self.errors[candidate]
        return candidate

    def discard(self, candidate, why):
        self.candidates.remove(candidate)


class FakeRun:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.monkeypatch = monkeypatch
        self.paths = RunPaths(folder / "run")
        self.paths.create()
        self.attempt = 0
        self.jobs = 0
        self.ranks = 2
        self.phases = []
        self.script = folder / "train.py"
        self.script.write_text("loss = os.environ.get('LOSS')")
        for name, value in {env.RUN: self.paths.root, env.JIT_DIR: self.paths.jit, env.REPLICA: 0}.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.setattr(os, "fsync", lambda descriptor: None)
        monkeypatch.setattr(refusal, "refuse", refuse)
        monkeypatch.setattr(progress, "report_phase", lambda name, **fields: self.phases.append(name))
        monkeypatch.setattr(progress, "report_load", lambda source, step: self.phases.append("restore"))
        monkeypatch.setattr(restoring, "note_resume", lambda: None)
        monkeypatch.setattr(phase, "note_start", lambda: None)

    @property
    def warnings(self):
        """Those of this attempt, by key."""
        return notices._warnings

    # The head and the agent

    def submit(self, after=1, job_id=None, requeues=0, force=False, command=("python", "train.py"), **replica):
        """Starts a job. The previous one has ended with the exit code `after`."""
        if self.jobs:
            lease.take(self.paths.lease, lease.Claim(self.jobs, ended=after))
        self.jobs += 1
        job_id = job_id or str(self.jobs)
        self.monkeypatch.setenv("SLURM_JOB_ID", job_id)
        self.monkeypatch.setenv("SLURM_RESTART_COUNT", str(requeues))
        self.spec = RunSpec("r", ReplicaSpec(command, **replica), force_resume=force)
        session._record_submission(self.paths, self.spec, HeadLocation(job_id, ("a",), "a", "a"), self.jobs)
        self.restart()

    def restart(self, by_user=False):
        if by_user:
            self.submit()
            return
        self.attempt += 1
        suffix = "" if self.spec.replica.pin_files else f".{self.attempt}"
        self.monkeypatch.setenv(env.ATTEMPT, str(self.attempt))
        self.monkeypatch.setenv(env.SUBMISSION, read_submission(self.paths).id + suffix)
        self.phases.clear()
        # The state of the process.
        self.monkeypatch.setattr(notices, "_warnings", {})
        self.monkeypatch.setattr(claiming, "_ending", claiming._Ending())
        self.monkeypatch.setattr(ending, "succeeded", Publisher())
        self.monkeypatch.setattr(observer, "before_write", Publisher())
        self.monkeypatch.setattr(observer, "before_save", Publisher())

    # A front end

    def describe(self, name="out", argv=(), steps=10, lr=0.1, data="#a", weights="w", process_seed="", **settings):
        """A training has a `process_seed` if the script leaves the seed to slurm-ft."""
        self.monkeypatch.setattr(sys, "argv", [str(self.script), *argv])
        identity = Identity(
            claiming.digest_name(name),
            settings={key: str(value) for key, value in {"lr": lr, "max_steps": steps, **settings}.items()},
            data={"the number of training examples": "100", "the training data": data},
            inputs=[*processes.describe_arguments(sys.argv), *processes.describe_variables(sys.argv[0])],
            dates=digest(name, sys.argv),
            ranks=self.ranks,
            weights=weights,
            ids=volatile.hexadecimal_ids(name),
            aliases=[claiming.digest_name(alias) for alias in volatile.without_job_id(name)],
        )
        directories = [str(self.folder / name)]
        return claiming.TrainingStart(name, identity, directories, process_seed, 0, bool(process_seed))

    def claim(self, name="out", **given):
        return claiming.claim(self.describe(name, **given))

    def resume(self, training, *stores, asks_to_resume=False):
        """Returns the state that was restored, if any."""
        recovery = Recovery(training)
        recovery.is_requested = asks_to_resume
        for store in stores:
            recovery.offer(store.store)
        recovery.choose()
        recovery.restore()
        recovery.compare(training.identity.settings | training.identity.data)
        recovery.verify()
        recovery.report()
        return recovery.resumed

    def train(self, name="out", steps=10, finishes=True, saves=False, asks_to_resume=False, **given):
        """Returns the training's number. Unless it `finishes`, it ends halfway. It `saves` in its directory."""
        training = self.claim(name, steps=steps, **given)
        store = FakeStore(*(Candidate(DISK, step, path=path) for step, path in training.entry.usable_checkpoints()))
        resumed = self.resume(training, store, asks_to_resume=asks_to_resume)
        self.first_step = resumed.step if resumed else 0
        last_step = steps if finishes else steps // 2
        if last_step > self.first_step:
            training.note_update()
            checkpoint = (self.folder / name if saves else training.folder) / f"checkpoint-{last_step}"
            checkpoint.mkdir(parents=True, exist_ok=True)
            with training.changing() as entry:
                entry.checkpoints.append(SavedCheckpoint(last_step, str(checkpoint)))
        if finishes:
            training.finish(steps)
            claiming.watch_ending(training)
        return training.entry.number


def pin(run, path):
    """Records a read, as the start-up of a process does."""
    pins = Pins({**os.environ, env.PINNED: str(run.paths.pinned)}, "process")
    pins.add_copy(str(path), path.read_bytes())
    pins.add(Read(str(path), stamp_of(str(path)), is_pinned=True))
    return pins
