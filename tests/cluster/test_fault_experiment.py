"""The template llama3_8b_faults on emulated MI300X: two replicas of two ranks, with a tiny model."""

import json
import re
from collections import defaultdict

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.event_log import read_expanded
from slurm_ft.run_folder.paths import RunPaths
from tests.cluster.test_templates import SLURM_FT, Folder
from tests.gpu.environment import VIOLATION, emulated_gpu
from tests.waiting import wait_until

OPTIONS = ("--replicas=2", "--min-replicas=2", "--gpus-per-node=2", "--keeper=both", "--time=30", "--run-dir=run")
# The space makes `submit` skip its check of the config, which would import torchtitan once more.
TINY = ("--config=llama3_8b_tiny", "--sync-steps=2", "--seq-len=8", "--metrics.log_freq=1", "--dump_folder=a b")


@pytest.mark.tier("long")
def test_replicas_stay_equal_through_rccl_aborts_and_a_kill(devcluster, tmp_path):
    folder = Folder(devcluster, tmp_path)
    paths = RunPaths(tmp_path / "run")
    folder.environ |= emulated_gpu("rocm", driver=True) | {"FAULT_EVERY": "10s"}
    del folder.environ["HSA_NO_SCRATCH_RECLAIM"]  # the template's profile must set it

    def events(kind):
        return [event for event in read_expanded(paths.events) if event.kind is kind] if paths.events.exists() else []

    def log(replica, attempt, rank):
        file = paths.rank_log(replica, attempt, rank)
        return file.read_text() if file.exists() else ""

    def wait_for(pattern, *rank):
        wait_until(lambda: re.search(pattern, log(*rank), re.DOTALL), 400, pattern, lambda: events(Kind.RUN_ENDED))

    folder.call(SLURM_FT, "templates", "copy", "llama3_8b_faults")
    try:
        folder.call(
            SLURM_FT, "submit", *OPTIONS, "--local-run-dir", "--no-wait", "--", "llama3_8b_faults.sbatch", *TINY
        )
        wait_for("the sync step failed; retrying.*sum of weights", 0, 1, 0)
        folder.call(SLURM_FT, "inject", "run", "--replica=1", "--rank=1", "--kind=kill")
        wait_for("sum of weights", 1, 2, 1)
        folder.call(SLURM_FT, "stop", "run")
        wait_until(lambda: events(Kind.RUN_ENDED), 200)
    finally:
        if not events(Kind.RUN_ENDED):
            folder.call("scancel", "--name=llama3_8b_faults")
    assert len(events(Kind.RANKS_STARTED)) == 3, "only the kill causes a restart"
    assert events(Kind.SAVE_ENDED)[-1].data["complete"]
    assert re.search("resuming from (live|snapshot) memory", log(1, 2, 0))
    for rank in range(2):
        text = log(0, 1, rank) + log(1, 1, rank) + log(1, 2, rank)
        sums = defaultdict(list)
        assert not re.findall(f"{VIOLATION}.*|without the keeper.*|grad_norm: +(?:0.0000|nan)", text)
        for commit, total in re.findall(r"(quorum \d+: step \d+) committed.*sum of weights (\S+)", text):
            sums[commit].append(float(total))
        assert all(len(set(totals)) == 1 for totals in sums.values()) and max(map(len, sums.values())) == 2
    # The run gives its --on-event command only 10 s at the end, which a loaded machine can exceed.
    on_event = re.search("--on-event='(.*)'", (tmp_path / "llama3_8b_faults.sbatch").read_text())[1]
    assert json.dumps(on_event) in paths.spec.read_text()
    folder.call("env", f"SLURM_FT_RUN={paths.root}", "sh", "-c", on_event)
    assert "comm-abort" in (paths.root / "report.html").read_text()
