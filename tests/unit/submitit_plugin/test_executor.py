"""The submitit plugin without Slurm: submission, job states and task output."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import submitit

from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import UsageError
from slurm_ft.slurm.states import STATES
from slurm_ft.submit.submitit_files import run_folder
from slurm_ft.submit.submitit_results import _warning
from slurm_ft.submitit_plugin.environment import ONE_LOG, SINGLE_REPLICA
from slurm_ft.submitit_plugin.job import FINAL_STATES, JobState, QueueWatcher, SlurmFTJob
from slurm_ft.submitit_plugin.parameters import build_spec, per_node_parameters


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory for fake Slurm commands, first on the PATH."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    fake_command(folder, "srun", "true")
    return folder


def fake_command(folder: Path, name: str, line: str) -> None:
    (folder / name).write_text(f"#!/bin/sh\n{line}\n")
    (folder / name).chmod(0o755)


def test_default_layout_is_one_replica_until_torchft_is_used() -> None:
    parameters = {"nodes": 4, "ntasks_per_node": 2}
    whole = build_spec(parameters, "python3", "/jobs")
    assert (whole.replicas, whole.replica.hosts, whole.replica.ranks) == (1, 4, 8)
    assert SINGLE_REPLICA in whole.replica.command
    by_node = per_node_parameters(parameters)
    assert by_node is not None
    parts = build_spec(by_node, "python3", "/jobs")
    assert (parts.replicas, parts.replica.ranks) == (4, 2) and SINGLE_REPLICA not in parts.replica.command
    assert parts.policy.hang_after and not whole.policy.hang_after
    assert per_node_parameters({"nodes": 4, "spares": 1}) is per_node_parameters({}) is None
    assert build_spec({"nodes": 4, "spares": 1}, "python3", "/jobs").replicas == 3


def test_parameters_of_submitit_reach_the_run() -> None:
    parameters = {"srun_args": ["-vv", "--cpu-bind", "none"], "stderr_to_stdout": True, "job_name": "sweep/lr 0.1"}
    spec = build_spec(parameters, "python3 -E", "/jobs").validate()
    assert spec.host.srun_args == ("-vv", "--cpu-bind=none") and spec.name == "sweep_lr_0.1"
    assert spec.replica.command[:2] == ("python3", "-E") and spec.replica.command[-1] == ONE_LOG


def test_sweep_is_one_job_array_with_limited_parallelism(programs: Path, tmp_path: Path) -> None:
    fake_command(programs, "sbatch", f"echo call >>{tmp_path}/calls; echo Submitted batch job 12")
    executor = submitit.AutoExecutor(tmp_path / "%A", cluster="slurm_ft")
    executor.update_parameters(slurm_array_parallelism=2, tasks_per_node=2)
    jobs = executor.map_array(abs, [-1, -2, -3])
    assert (tmp_path / "calls").read_text() == "call\n"
    assert [job.job_id for job in jobs] == ["12_0", "12_1", "12_2"]
    assert all(isinstance(job, SlurmFTJob) and job.num_tasks == 2 for job in jobs)
    assert [job.submission().args for job in jobs] == [(-1,), (-2,), (-3,)]
    assert "#SBATCH --array=0-2%2\n" in jobs[2].paths.submission_file.read_text()
    executor.update_parameters(slurm_ft_spares=1)
    with pytest.raises(UsageError, match="1 spares needs 2"):
        executor.submit(abs, -4)
    executor.update_parameters(nodes=2)
    single = executor.submit(abs, -4).paths.submission_file.read_text()
    assert "--array" not in single and "unset SLURM_ARRAY_JOB_ID" in single


def test_a_function_that_cannot_be_pickled_raises_what_submitit_raises(programs: Path, tmp_path: Path) -> None:
    def refusal(cluster: str, sweep: bool) -> str:
        executor = submitit.AutoExecutor(tmp_path, cluster=cluster)
        with pytest.raises(TypeError) as raised:
            executor.map_array(threading.Lock(), [1, 2]) if sweep else executor.submit(threading.Lock())
        return str(raised.value)

    for sweep in (False, True):
        assert refusal("slurm_ft", sweep) == refusal("slurm", sweep)


def test_job_finds_its_run_folder(tmp_path: Path) -> None:
    job = SlurmFTJob(tmp_path / "%j", "12")
    assert job.run.paths.root == tmp_path / "12" / "12_run" == run_folder(tmp_path / "%j", "12")


def test_job_state_also_matches_the_run_state() -> None:
    state = JobState("COMPLETED", "DONE:0")
    assert state == "COMPLETED" and state.upper() == "COMPLETED" and "COMP" in state and "FAIL" not in state
    assert "DONE" in state and state.startswith("DONE") and not state.startswith("FAILED")
    assert pickle.loads(pickle.dumps(state)).own == "DONE:0"


def test_final_states_match_the_state_table() -> None:
    assert {state.name for state in STATES if state.final} == FINAL_STATES


def test_watcher_polls_once_and_treats_unlisted_jobs_as_done(programs: Path, tmp_path: Path) -> None:
    rows = (("7", "7_1", "RUNNING"), ("9", "7_[2-40%2]", "PENDING"), ("8", "8", "PREEMPTED"), ("10", "10", "TIMEOUT"))
    rest = "None|1|n1|5:00|5:00|0|1|0:0|"
    lines = "".join(f"{job}|{name}|{state}|{rest}job\x1f\n" for job, name, state in rows)
    (tmp_path / "answer").write_text(lines)
    fake_command(programs, "squeue", f"echo call >>{tmp_path}/calls; cat {tmp_path}/answer")
    watcher = QueueWatcher(delay_s=60)
    ids = ["7_1", "7_30", "8", "10", "11"]
    for job in ids:
        watcher.register_job(job)
    assert [watcher.is_done(job) for job in ids] == [False, False, False, True, True]
    assert watcher.get_state("7_30") == "PENDING" and watcher.num_calls == 1
    fake_command(programs, "squeue", "exit 1")
    watcher.update()
    assert not watcher.is_done("7_1", "cache")


def test_output_reaches_submitits_files_and_the_log_of_the_run(tmp_path: Path) -> None:
    program = """
import os, sys
from pathlib import Path
from slurm_ft.submitit_plugin.task import Tee
tee = Tee(Path("out"), Path(sys.argv[1]))
print("said", flush=True); os.system("echo warned >&2"); tee.flush()
try: os.wait()
except ChildProcessError: print("no child", flush=True); tee.flush()
for name in ("out", sys.argv[1]): print(repr(Path(name).read_text()), file=open("seen", "a"))
"""
    for errors in ("err", "out"):
        argv = [sys.executable, "-c", program, errors]
        log = subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
        assert sorted(log.splitlines()) == ["no child", "said", "warned"]
    out, err, *together = (tmp_path / "seen").read_text().splitlines()
    assert (out, err) == (repr("said\nno child\n"), repr("warned\n"))
    assert together[0] == repr("said\nno child\nsaid\nwarned\nno child\n")


def test_a_task_prints_on_while_submitits_file_stalls_and_its_kill_loses_nothing(tmp_path):
    program = """
import os
from pathlib import Path
from slurm_ft.submitit_plugin.task import Tee
tee = Tee(Path("out"), Path("out"))
print(*range(500_000), flush=True)
os.kill(os.getpid(), 9)
"""
    os.mkfifo(tmp_path / "out")  # stalls until it is read
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, stdout=subprocess.DEVNULL, timeout=60)
    assert (tmp_path / "out").read_text().split() == [str(number) for number in range(500_000)]


def test_task_counts_as_warned_only_after_the_last_stop() -> None:
    def was_warned(*kinds: Kind) -> bool:
        return _warning(Event(0.0, kind, 0, {}) for kind in kinds) is not None

    save = Kind.SAVE_ASKED
    stop = Kind.STOP_REQUESTED
    assert was_warned(stop, save) and was_warned(stop, stop, save)
    assert not was_warned(save, stop) and not was_warned(stop, save, Kind.RUN_STARTED, stop)


def test_agents_wait_as_long_as_the_outage_timeout():
    policy = build_spec({"outage_timeout": 3600, "reconnect_timeout": 30}, "python", "/x").policy
    assert (policy.outage_timeout, policy.orphan_timeout, policy.reconnect_timeout) == (3600, 3600, 30)


def test_interrupt_sends_the_signal_that_the_batch_step_handles(programs, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(submitit.JobEnvironment, "USR_SIG", "USR1")  # as with SUBMITIT_PREEMPT_SIGNAL=USR1
    fake_command(programs, "scancel", f'echo "$@" > {tmp_path}/arguments')
    executor = submitit.AutoExecutor(tmp_path, cluster="slurm_ft")._executor
    assert "--signal=B:USR2@" in executor._make_submission_file_text("true", "uid")
    SlurmFTJob(tmp_path, "7")._interrupt()
    assert (tmp_path / "arguments").read_text() == "--batch --signal=USR2 7\n"
    assert build_spec({}, "python3", "/jobs").replica.save_signal == "SIGUSR1"


def test_save_for_lost_nodes_needs_no_request_for_a_requeue() -> None:
    stop = Event(0.0, Kind.STOP_REQUESTED, None, {"reason_code": "nodes_lost"})
    assert not _warning(iter([stop, Event(0.0, Kind.SAVE_ASKED, 0, {})]))
