import pickle
import signal

import pytest

from slurm_ft.mesh import program_parent
from slurm_ft.slurm.client import SlurmClient


@pytest.mark.parametrize(
    ("command", "is_ending", "code", "words"),
    [
        ("kill -KILL $$", False, 137, "killed by SIGKILL"),
        ("exit 3", False, 3, "exited with code 3"),
        ("exit 0", False, 0, "exited with code 0"),
        ("exit 75", False, 75, ""),
        ("kill -TERM $$", True, 143, ""),
    ],
)
def test_a_job_has_a_result_unless_it_may_run_again(tmp_path, monkeypatch, command, is_ending, code, words):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURMD_NODENAME", "node1")
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(SlurmClient, "is_ending", lambda *_: is_ending)
    monkeypatch.setattr(program_parent, "program_argv", lambda _: ["env", "--default-signal", "sh", "-c", command])
    assert program_parent.run_program(tmp_path) == code
    result = tmp_path / "7_0_result.pkl"
    assert result.exists() is bool(words)
    assert not words or words in pickle.loads(result.read_bytes())[1]
