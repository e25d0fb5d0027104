"""The README's sbatch script in small: two replicas with FSDP on two GPUs each, judged against plain PyTorch."""

import pytest

from tests.gpus.cuda import readme_job
from tests.gpus.cuda.batch_job import BatchJob
from tests.processes.train import narrow_llama

pytestmark = [pytest.mark.cluster, pytest.mark.compares, pytest.mark.timeout(1200)]

CONFIG = "recorded_titan:paced_llama3_8b"


@pytest.fixture(autouse=True)
def configs_and_judges(rig, monkeypatch):
    rig.variables["PYTHONPATH"] = narrow_llama.FOLDER
    monkeypatch.syspath_prepend(narrow_llama.FOLDER)


def test_per_step_mode_has_the_weights_of_plain_pytorch(rig, cluster):
    job = BatchJob(rig, cluster, readme_job.script("per-step", CONFIG, gpus_per_node=2))
    readme_job.train_through_faults(job)
    readme_job.judge_per_step(job)


def test_diloco_has_the_weights_of_plain_pytorch(rig, cluster):
    job = BatchJob(rig, cluster, readme_job.script("diloco", CONFIG, gpus_per_node=2))
    readme_job.train_through_faults(job)
    readme_job.judge_diloco(job)
