"""The output of ranks while `slow-fs` blocks their logs."""

import pytest

from slurm_ft.control.commands import injection_request, request_path
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.util.files import write_json
from tests.processes.local.running import PYTHON
from tests.processes.local.stand_ins import QUICK_LAUNCHER

PROGRAM = """
import os, sys, time
from pathlib import Path
from slurm_ft.train import report

folder = Path(os.environ["RUN_TEST"])
log = Path(sys.argv[1], os.environ["RANK"] + ".log")
step = 0
printed = 0
while printed - log.stat().st_size < 300_000:  # until the log is behind by more than a pipe holds
    step += 1
    line = f"{step:9999}\\n"
    printed += os.write(1 + step % 2, line.encode())
    report(step=step)
    time.sleep(0.05)
Path(folder, "steps-" + os.environ["RANK"]).write_text(str(step))
"""
STALL = 16


@pytest.mark.parametrize("has_launcher", [False, pytest.param(True, marks=pytest.mark.long)])
def test_ranks_finish_during_a_stall_and_the_run_waits_for_their_output(run, has_launcher):
    run.program.write_text(PROGRAM)
    (run.folder / "quick.py").write_text(QUICK_LAUNCHER)
    (run.folder / "wrapper.sh").write_text(f'{PYTHON} quick.py 2 "$@"')
    start = ["sh", "wrapper.sh"] if has_launcher else [PYTHON]
    command = [*start, str(run.program), str(run.paths.rank_log(0, 1, 0).parent)]
    run.start_with(Policy(hang_after=8.0, agent_timeout=8.0), ranks=1 if has_launcher else 2, command=command)
    run.until(Kind.PROGRESSED, 0)
    request = injection_request(None, 0, "slow-fs", STALL)
    write_json(request_path(run.paths, request), request)  # `inject` would return only after the stall
    code, errors = run.ended()
    assert code == 0, errors
    assert not run.events(Kind.RANK_FAILED), "waiting for the logs is neither a hang nor a lost rank"
    for rank in (0, 1):
        steps = int((run.folder / f"steps-{rank}").read_text())
        assert run.log(0, 1, rank).split() == [str(step) for step in range(1, steps + 1)]
