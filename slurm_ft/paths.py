"""The run folder: every file name of a run has its owner here.

run.json                    the spec of the latest job; for its owner only: it may hold secrets of --env
events.jsonl                what happened; append only; the controller is its only writer
state.json                  a snapshot for readers; replaced at most once a second
lease/                      who looks after the run: one file for each term of office (slurm_ft/lease.py)
session.json                what a head needs that takes over on another host
controller.log, head.log, keeper.log, staging.log    words of our own processes
secret/                     0700: the run's CURVE keys, the address of the controller, what was read of a long log
control/                    requests of `inject` and `stop`: one small file each
keepers/<host>.json         where other hosts reach a keeper, with --copies
copies/<name>.json          which host's keeper has the copy of what is kept under this name
stop                        touch it and the run saves and stops in order
save                        touch it and the ranks are asked to save
chain.json                  the jobs of the run's chain; `submit --chain` writes it
submitted.json              the job of a script that is to begin this run; `submit SCRIPT` writes it
again.json                  how the run goes on after this job; the head writes it
saved.json                  the newest complete saves; the controller writes it, `last_save()` reads it
errors/<r>-<attempt>-<rank>.json           a rank's traceback (torch elastic's protocol)
replicas/<r>/attempt_<n>/<rank>.log        a rank's output
replicas/<r>/step_<n>.log                  the words of the step itself (srun, agent)
tensorboard/replica_<r>                    what a script writes for TensorBoard
spares/<host>-<x>.log                      the same of an agent that stands by
containers/<x>                             the bundle of a container that Slurm starts
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from slurm_ft.errors import RunFolderError


class RunPaths:
    """The file names of one run. Makes nothing by itself except in `create`."""

    def __init__(self, root: str | Path) -> None:
        self.root = Path(os.path.abspath(root))
        self.spec = self.root / "run.json"
        self.events = self.root / "events.jsonl"
        self.state = self.root / "state.json"
        self.lease = self.root / "lease"
        self.session = self.root / "session.json"
        self.stop = self.root / "stop"
        self.save = self.root / "save"
        self.chain = self.root / "chain.json"
        self.again = self.root / "again.json"
        self.submitted = self.root / "submitted.json"
        self.saved = self.root / "saved.json"
        self.controller_log = self.root / "controller.log"
        self.head_log = self.root / "head.log"
        self.secret = self.root / "secret"
        self.endpoint = self.secret / "endpoint"
        self.lighthouse = self.secret / "lighthouse"
        self.transport_secret = self.secret / "agent.key_secret"
        self.previous_spec = self.secret / "previous_run.json"
        self.history = self.secret / "history"
        self.ledger = self.secret / "ledger"
        self.control = self.root / "control"
        self.keepers = self.root / "keepers"
        self.copies = self.root / "copies"
        self.errors = self.root / "errors"
        self.hosts = self.root / "hosts"
        self.containers = self.root / "containers"

    def rank_log(self, replica: int, attempt: int, rank: int) -> Path:
        return self.root / "replicas" / str(replica) / f"attempt_{attempt}" / f"{rank}.log"

    def step_log(self, replica: int, step: int) -> Path:
        return self.root / "replicas" / str(replica) / f"step_{step}.log"

    def spare_log(self, number: str) -> Path:
        return self.root / "spares" / f"{number}.log"

    def error(self, replica: int, attempt: int, rank: int) -> Path:
        return self.errors / f"{replica}-{attempt}-{rank}.json"

    def create(self) -> None:
        """Make the folders. Raises RunFolderError when the place cannot be written."""
        try:
            for folder in (self.root, self.control, self.errors, self.root / "replicas"):
                folder.mkdir(parents=True, exist_ok=True)
            self.secret.mkdir(mode=0o700, exist_ok=True)
            self.secret.chmod(0o700)
        except OSError as error:
            raise RunFolderError(
                f"the run folder `{self.root}` cannot be written: {error.strerror}",
                "choose another with --run-dir; it must be on a file system that every host shares",
            ) from None

    def remove_empty(self) -> None:
        """Take away what `create` has made, as far as nothing is in it."""
        for folder in (self.control, self.errors, self.root / "replicas", self.secret, self.root):
            with contextlib.suppress(OSError):
                folder.rmdir()
