"""The layout of a run folder.

run.json                    the latest job's run spec; private, because --env may contain secrets
events.jsonl                the append-only event log, written by the controller
state.json                  the run's current state, replaced at most once per second
lease/                      the head's lease, one file per epoch (slurm_ft/run_folder/lease.py)
session.json                the allocation details that a new head needs after a failover
mesh.json                   only in a process mesh: the configuration of its nodes
paused                      exists if a callback has ended a training of the last job early, at a checkpoint
submission.json             an ID that changes with each resubmission, and digests of what has last succeeded
seed                        the seed from which the ranks' default seeds derive, written by the first head
job_log.json, job_log.writer    how far the job log is written, and by which head after a failover
controller.log, head.log, keeper.log, staging.log    output of slurm-ft's own processes
secret/                     mode 0700: CURVE keys, the controller's address, caches of the event log and of compilers
control/                    requests from `inject` and `stop`, one file each
jobs/<x>.json               like session.json, for a joined job
jobs/<task>.vain            how often in a row a job of a shared run has started without training
jobs/<array>.done           created by the one job of a shared run that exits with 0
replenish/<job>.log         the output of a job that --replenish has submitted
keepers/<host>.json         the address of each node's keeper
peers/<replica>.<rank>      the address at which each rank serves its state to restarted replicas
copies/<name>.json          which node's keeper holds the copy of a named state
stop                        create this file to make the run save a checkpoint and stop
save                        create this file to request a checkpoint
rollback.json               a request of `slurm-ft rollback` that has not taken effect yet
chain.json                  the run's chained jobs, written by `submit --chain`
submitted.json              the job that was last submitted for this run, and those that were queued then
adopted.json                the --run-dir for which this folder stands in (submit/misplaced_runs.py)
again.json                  how the run continues after this job, written by the head
skipped.json                the last job that found the run ended, written by `slurm-ft run`
excluded.json               the nodes that the run has excluded from each job, written by the head
saved.json                  the newest complete checkpoints and the rollbacks, written by the controller for the ranks
snapshots_off               why the ranks take no snapshots, written by the controller after an OOM kill
jit/                        just-in-time checkpoints and stored snapshots (unless --jit-dir is given)
diverged/                   the states of two replicas with different weights (train/recovery/diverged_states.py)
holdings/<r>/               the lock files and shared memory that running ranks hold
preserved/<r>/              the checkpoints of a program that started over (preserved.py)
retries/<r>-<x>/            what the `checkpoint` method of a submitit function returned (submitit_plugin/retry.py)
preset/<r>/                 the checkpoints of a program with a preset (train/single_replica/presets/journal.py)
errors/<r>-<attempt>-<rank>.json           a rank's traceback, in torchelastic's format
replicas/<r>/attempt_<n>/<rank>.log        a rank's output
replicas/<r>/step_<n>.log                  output of a job step's srun and agents
tensorboard/replica_<r>                    the program's TensorBoard files
spares/<host>-<x>.log                      output of a standby agent
containers/<x>                             an OCI bundle for `srun --container`
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import RunFolderError


class RunPaths:
    """The paths in one run folder. The constructor does not touch the file system."""

    def __init__(self, root: str | Path) -> None:
        self.root = Path(os.path.abspath(root))
        self.spec = self.root / "run.json"
        self.events = self.root / "events.jsonl"
        self.state = self.root / "state.json"
        self.lease = self.root / "lease"
        self.session = self.root / "session.json"
        self.mesh = self.root / "mesh.json"
        self.paused = self.root / "paused"
        self.submission = self.root / "submission.json"
        self.seed = self.root / "seed"
        self.peers = self.root / "peers"
        self.stop = self.root / "stop"
        self.save = self.root / "save"
        self.rollback = self.root / "rollback.json"
        self.chain = self.root / "chain.json"
        self.again = self.root / "again.json"
        self.skipped = self.root / "skipped.json"
        self.excluded = self.root / "excluded.json"
        self.submitted = self.root / "submitted.json"
        self.adopted = self.root / "adopted.json"
        self.saved = self.root / "saved.json"
        self.snapshots_off = self.root / "snapshots_off"
        self.jit = self.root / "jit"
        self.controller_log = self.root / "controller.log"
        self.head_log = self.root / "head.log"
        self.job_log = self.root / "job_log.json"
        self.job_log_writer = self.root / "job_log.writer"
        self.secret = self.root / "secret"
        self.endpoint = self.secret / "endpoint"
        self.lighthouse = self.secret / "lighthouse"
        self.transport_secret = self.secret / "agent.key_secret"
        self.previous_spec = self.secret / "previous_run.json"
        self.save_seconds = self.secret / "save_seconds"
        self.state_bytes = self.secret / "state_bytes"
        self.sharded_save_bytes = self.secret / "sharded_save_bytes"
        self.save_deadline = self.secret / "save_deadline"
        self.networks = self.secret / "networks"
        self.compile_caches = self.secret / "compile_caches"
        self.pinned = self.secret / "pinned"
        self.history = self.secret / "history"
        self.ledger = self.secret / "ledger"
        self.node_findings = self.secret / "tally"
        self.replacement_job = self.secret / "replacement_job.json"
        self.replacement_logs = self.root / "replenish"
        self.control = self.root / "control"
        self.keepers = self.root / "keepers"
        self.copies = self.root / "copies"
        self.errors = self.root / "errors"
        self.containers = self.root / "containers"

    def mesh_files(self, environ: Mapping[str, str]) -> RunPaths:
        """Returns the folder that a training mesh shares with its client. A later client of the run has another."""
        return RunPaths(self.secret / f"mesh-{environ.get(env.MESH_ID, '')}")

    def rank_log(self, replica: int, attempt: int, rank: int) -> Path:
        return self.root / "replicas" / str(replica) / f"attempt_{attempt}" / f"{rank}.log"

    def step_log(self, replica: int, step: int) -> Path:
        return self.root / "replicas" / str(replica) / f"step_{step}.log"

    def worker_log(self, index: int, incarnation: int) -> Path:
        """Returns the log of a worker in a default mesh."""
        return self.root / "logs" / f"{index}-{incarnation}.log"

    def replace_request(self, id: str) -> Path:
        return self.control / f"{id}.replace"

    def leave_request(self, job: str) -> Path:
        """Returns the file that makes a joined job leave. `job` is its `JoinedJob.id`."""
        return self.control / f"{job}.leave"

    def joined_session(self, job: str) -> Path:
        return self.root / "jobs" / f"{job}.json"

    def success_mark(self, array: str) -> Path:
        return self.root / "jobs" / f"{array}.done"

    def vain_stays(self, task: str) -> Path:
        return self.root / "jobs" / f"{task}.vain"

    def spare_log(self, number: str) -> Path:
        return self.root / "spares" / f"{number}.log"

    def error(self, replica: int, attempt: int, rank: int) -> Path:
        return self.errors / f"{replica}-{attempt}-{rank}.json"

    def create(self) -> None:
        """Creates the run folder and its subdirectories. Raises RunFolderError if that fails."""
        try:
            for folder in (self.root, self.control, self.errors, self.root / "replicas"):
                folder.mkdir(parents=True, exist_ok=True)
            self.secret.mkdir(mode=0o700, exist_ok=True)
            self.secret.chmod(0o700)
        except OSError as error:
            raise RunFolderError(
                f"the run folder `{self.root}` cannot be written: {error.strerror}",
                "choose another with --run-dir; it must be on a file system that all nodes share",
            ) from None

    def remove_empty(self) -> None:
        """Removes those directories made by `create` that are still empty."""
        for folder in (self.control, self.errors, self.root / "replicas", self.secret, self.root):
            with contextlib.suppress(OSError):
                folder.rmdir()
