"""`slurm-ft check --training` with a torch that does not start. tests/gpus/cuda has its trainings."""

import signal
import subprocess

import pytest

from tests.processes.local.running import PYTHON, SLURM_FT, environment
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until

CHECK = (SLURM_FT, "check", "--training", f"--python={PYTHON}")


def test_python_without_torch_is_one_error(tmp_path):
    (tmp_path / "torch.py").write_text(f"raise ImportError('cannot open {tmp_path}/libamdhip64.so')")
    argv = [*CHECK, f"--env=PYTHONPATH={tmp_path}"]
    result = subprocess.run(argv, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert result.returncode == 1
    assert "torch does not start on all nodes: rank 0 exited with code 1: ImportError: cannot open" in result.stderr


@pytest.mark.parametrize("number", [0, signal.SIGTERM], ids=["timeout", "signal"])
def test_hanging_training_is_stopped(tmp_path, number):
    started = tmp_path / "started"
    (tmp_path / "torch.py").write_text(
        f"import os, signal\nopen('{started}', 'w').write(str(os.getpid()))\nsignal.pause()"
    )
    as_in_background = ("env", "--ignore-signal=INT")
    argv = [*as_in_background, *CHECK, f"--env=PYTHONPATH={tmp_path}", *(() if number else ("--timeout=1s",))]
    with subprocess.Popen(argv, cwd=tmp_path, env=environment(), stderr=subprocess.PIPE, text=True) as process:
        if number:
            pid = wait_until(lambda: started.exists() and started.read_text(), STARTUP)
            process.send_signal(number)
        _, errors = process.communicate(timeout=3 * STARTUP)
    if number:
        assert process.returncode == 128 + number
        assert not lives(int(pid)) and not list((tmp_path / "runs").iterdir())
    else:
        assert process.returncode == 1 and "it has not ended within 1 s" in errors
