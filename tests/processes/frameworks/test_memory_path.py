"""A restart takes the state from the keepers' memory, and storage gets it behind that."""

import contextlib
import os
import signal

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks.kept_loop import LOOP, lines, results, undisturbed
from tests.processes.frameworks.recipes import OPTIONS
from tests.processes.local.running import PYTHON, a_run

pytest.importorskip("torch")


@pytest.mark.long
@pytest.mark.parametrize(("wrapper", "source"), [("ddp", "jit"), ("fsdp", "snapshot")])
def test_restart_reads_no_storage_and_later_jobs_resume_from_it(tmp_path, wrapper, source):
    """A rank is killed, then the whole job after the state has reached storage, and then the run is stopped."""
    faults = "0:2:forward:wait", "1:5:forward:kill", "0:6:forward:wait", "0:9:forward:wait"
    options = *OPTIONS, "--ranks-per-node=2"
    if wrapper == "fsdp":  # the stop would wait for a snapshot of the step in which a rank is held
        options += "--keeper=snapshot", "--save-within=1"
    command = PYTHON, LOOP, wrapper, "12", *faults
    with a_run(tmp_path) as run:
        run.start(*options, command=command)
        run.wait_until(lambda: list(run.paths.keepers.glob("*.json")))
        (tmp_path / "continue-2").touch()
        run.wait_until((tmp_path / "fault-6").exists)
        _, resumed = lines(tmp_path, "resumes-0")
        step = int(resumed.split()[1])
        assert resumed.startswith(source) and step >= (4 if wrapper == "ddp" else 3)
        assert not list(tmp_path.glob("reads-*"))
        run.noted(f"the keepers have written the state of step {step}")
        for pid, _ in run.ours():  # so that none can react to the death of another
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        run.close()

        run.start(*options, command=command)
        run.wait_until((tmp_path / "fault-9").exists)
        assert lines(tmp_path, "resumes-0")[-1] == f"jit {step}" and lines(tmp_path, "reads-0")
        stop = run.call("stop", str(run.paths.root))
        assert run.ended()[0] == 143 and "just-in-time checkpoint (training step 8)" in stop.stdout + stop.stderr
        assert run.events(Kind.JIT_ENDED)[-1].data["step"] == 8

        run.start(*options, command=command)
        assert run.ended()[0] == 0
    assert lines(tmp_path, "resumes-0")[-1] == "jit 8"
    assert results(tmp_path) == undisturbed(tmp_path, wrapper, 12)
    assert not list(run.paths.jit.rglob("step-*")) and not list(run.paths.jit.rglob("exchange-*"))
