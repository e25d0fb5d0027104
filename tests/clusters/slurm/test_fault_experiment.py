"""The template llama3_8b_faults on emulated MI300X: two replicas of two ranks, with a tiny model."""

import json
import re
from collections import defaultdict

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.paths import RunPaths
from tests.clusters.slurm.jobs import SLURM_FT
from tests.clusters.slurm.user_folder import Folder
from tests.gpus.emulated.environment import VIOLATION, emulated_gpu
from tests.processes.train import narrow_llama
from tests.support.watched_run import WatchedRun

pytestmark = pytest.mark.compares

OPTIONS = ("--replicas=2", "--gpus-per-node=2", "--time=30", "--run-dir=run", "--local-run-dir", "--no-wait")
# The space makes `submit` skip its check of the config, which would import torchtitan once more.
TINY = ("--sync-steps=2", "--seq-len=8", "--metrics.log_freq=1", "--dump_folder=a b")


class Experiment(WatchedRun):
    def __init__(self, devcluster, tmp_path):
        self.folder = Folder(devcluster, tmp_path)
        self.paths = RunPaths(tmp_path / "run")
        self.script = tmp_path / "llama3_8b_faults.sbatch"
        self.folder.environ |= emulated_gpu("rocm", driver=True) | {"FAULT_EVERY": "10s"}
        self.folder.environ["PYTHONPATH"] += f":{narrow_llama.FOLDER}"
        del self.folder.environ["HSA_NO_SCRATCH_RECLAIM"]  # the template's profile must set it
        self.folder.call(SLURM_FT, "templates", "copy", "llama3_8b_faults")

    def submit(self, config, *options):
        self.folder.call(SLURM_FT, "submit", *OPTIONS, *options, "--", self.script.name, f"--config={config}", *TINY)

    @property
    def event_log(self):
        return self.paths.events

    def exited(self):
        return bool(self.events(Kind.RUN_ENDED))

    def commits(self, replica):
        return [vote for vote in self.events(Kind.COMMIT, replica) if vote.data["committed"]]

    def log(self, replica, attempt, rank):
        file = self.paths.rank_log(replica, attempt, rank)
        return file.read_text() if file.exists() else ""

    def wait_for(self, pattern, *rank):
        self.wait_until(lambda: re.search(pattern, self.log(*rank), re.DOTALL), pattern)

    def stop(self):
        self.folder.call(SLURM_FT, "stop", "run")
        self.until(Kind.RUN_ENDED)

    def output(self, rank):
        """Returns what this rank has printed in all replicas and attempts."""
        attempts = [(start.replica, start.data["attempt"]) for start in self.events(Kind.RANKS_STARTED)]
        return "".join(self.log(*attempt, rank) for attempt in attempts)

    def weight_sums(self, rank):
        """Returns the replicas' sums of weights, for each commit."""
        sums = defaultdict(list)
        for commit, total in re.findall(r"(quorum \d+: step \d+) committed.*sum of weights (\S+)", self.output(rank)):
            sums[commit].append(float(total))
        return sums.values()

    def has_comparable_weights(self):
        return all(any(len(totals) == 2 for totals in self.weight_sums(rank)) for rank in range(2))

    def assert_equal_weights(self):
        assert self.has_comparable_weights()
        for rank in range(2):
            assert not re.findall(f"{VIOLATION}.*|without the keeper.*|grad_norm: +(?:0.0000|nan)", self.output(rank))
            assert all(len(set(totals)) == 1 for totals in self.weight_sums(rank))

    def report(self):
        """The run gives its --on-event command only 10 s at the end, which a loaded machine can exceed."""
        on_event = re.search("--on-event='(.*)'", self.script.read_text())[1]
        assert json.dumps(on_event) in self.paths.spec.read_text()
        self.folder.call("env", f"SLURM_FT_RUN={self.paths.root}", "sh", "-c", on_event)
        return (self.paths.root / "report.html").read_text()


@pytest.fixture
def experiment(devcluster, tmp_path):
    experiment = Experiment(devcluster, tmp_path)
    yield experiment
    if not experiment.exited():
        experiment.folder.call("scancel", "--name=llama3_8b_faults")


def test_a_replica_leaves_heals_and_returns_while_its_peer_commits(experiment):
    def has_returned_to_a_peer_that_went_on(failure):
        replica = failure.replica
        attempt = failure.data["attempt"] + 1
        sources = [e.data.get("source") for e in experiment.events(Kind.PHASE, replica) if e.data["attempt"] == attempt]
        own = {vote.data["step"]: vote.data["attempt"] for vote in experiment.commits(replica)}
        returned_at = min((step for step in own if own[step] == attempt), default=0)
        peers = {vote.data["step"] for vote in experiment.commits(1 - replica)}
        return "peer" in sources and {returned_at - 1, returned_at} <= peers and returned_at - 1 not in own

    experiment.submit("narrow_llama:paced_llama3_8b_tiny", "--min-replicas=1")
    experiment.wait_until(
        lambda: any(map(has_returned_to_a_peer_that_went_on, experiment.events(Kind.RANK_FAILED))), "a replica returns"
    )
    # The next fault may strike between a commit and the line with its weights.
    experiment.wait_until(experiment.has_comparable_weights, "both replicas print their weights")
    experiment.stop()
    assert {event.data["kind"] for event in experiment.events(Kind.INJECTED)} == {"replica-abort"}
    assert len(experiment.events(Kind.RANKS_STARTED)) <= 2 + len(experiment.events(Kind.INJECTED))
    experiment.assert_equal_weights()
    assert "Profiling active" not in experiment.output(0)
    report = experiment.report()
    assert "training replicas over time" in report and "loss over training steps" in report


@pytest.mark.long
def test_replicas_stay_equal_through_rccl_aborts_and_a_kill(experiment):
    experiment.folder.environ["FAULT"] = "comm-abort"
    experiment.submit("llama3_8b_tiny", "--min-replicas=2", "--keeper=both")
    experiment.wait_for("the sync step failed; retrying.*sum of weights", 0, 1, 0)
    experiment.folder.call(SLURM_FT, "inject", "run", "--replica=1", "--rank=1", "--kind=kill")
    experiment.wait_for("sum of weights", 1, 2, 1)
    experiment.stop()
    assert len(experiment.events(Kind.RANKS_STARTED)) == 3, "only the kill causes a restart"
    assert experiment.events(Kind.SAVE_ENDED)[-1].data["complete"]
    assert re.search("resuming from (live|snapshot) memory", experiment.log(1, 2, 0))
    experiment.assert_equal_weights()
    assert "comm-abort" in experiment.report()
