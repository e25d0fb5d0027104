"""With the real HIP, a run tells a hardware fault of a GPU from its program's illegal access."""

from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm.conftest import submit  # noqa: F401

pytestmark = [pytest.mark.real_rocm, pytest.mark.compares]

SHAPE = ("--replicas", "1", "--nodes-per-replica", "2", "--gpus-per-node", "1")
PROGRAM = Path(__file__).with_name("faulty_rank.py")


@pytest.fixture
def start(submit, tmp_path):  # noqa: F811
    return lambda fault, *options: submit(*SHAPE, *options, "--", "python", str(PROGRAM), fault, str(tmp_path))


def exit_codes(job):
    return [event.data["code"] for event in job.events(Kind.RUN_ENDED)]


def test_spare_replaces_a_node_at_its_first_ecc_error(start, tmp_path):
    job = start("SRAM_ECC", "--spares", "1")
    job.finish(0)
    (started,) = job.events(Kind.RUN_STARTED)
    (replaced,) = job.events(Kind.HOST_REPLACED)
    assert replaced.data["bad"] == (tmp_path / "bad_node").read_text()
    assert started.data["spares"] == [(tmp_path / "finished_on").read_text()]
    assert len(job.events(Kind.RANK_FAILED)) == 1


def test_job_without_a_spare_is_requeued_without_the_node(start, tmp_path):
    job = start("ECC_RESET")
    job.finish(0)
    assert exit_codes(job) == [75, 0]
    bad_node = (tmp_path / "bad_node").read_text()
    second = job.events(Kind.RUN_STARTED)[1].data
    assert second["bad_hosts"] == [bad_node]
    assert bad_node not in second["replicas"][0]


def test_illegal_access_is_the_programs_fault_and_leaves_its_stack(start):
    job = start("PAGE_FAULT")
    job.finish(93)
    assert exit_codes(job) == [93]
    logs = "".join(path.read_text() for path in job.run.rglob("*.log"))
    assert "Reason: Page not present" in logs
    assert " in suffer\n" in logs
