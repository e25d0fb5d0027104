"""Submits an sbatch script to a devcluster whose nodes have the rig's GPUs."""

from pathlib import Path

from slurm_ft.core.events import Kind
from tests.clusters.slurm.batch_run import BatchRun


class BatchJob(BatchRun):
    """The script must name `run` as its run folder."""

    def __init__(self, rig, cluster, script):
        super().__init__(rig.folder / "run")
        self.rig = rig
        self.cluster = cluster
        Path(rig.folder, "job.sbatch").write_text(script)
        self.id = self.call("sbatch", "--parsable", "--output=job.log", "job.sbatch").split()[-1]

    def call(self, *argv):
        return self.rig.call(*self.cluster.command(list(argv)), base=self.cluster.environ)

    def inject(self, replica, kind):
        self.call("slurm-ft", "inject", "run", f"--replica={replica}", f"--kind={kind}")

    def commits_together(self, attempts, count=2):
        """Waits until `count` more steps have committed in all replicas, each in its attempt of `attempts`."""
        known = {event.data["step"] for event in self.events(Kind.COMMIT) if event.data["committed"]}

        def steps_of(replica, attempt):
            votes = [event.data for event in self.events(Kind.COMMIT, replica)]
            return {vote["step"] for vote in votes if vote["committed"] and vote["attempt"] == attempt}

        def has_committed():
            return len(set.intersection(*map(steps_of, range(len(attempts)), attempts)) - known) >= count

        self.wait_until(has_committed, f"attempts {attempts} commit together")

    def logs(self):
        """Returns the job's log, and the output of all ranks."""
        files = [self.rig.folder / "job.log", *sorted(self.run_folder.glob("replicas/*/attempt_*/*.log"))]
        return "".join(file.read_text(errors="replace") for file in files)
