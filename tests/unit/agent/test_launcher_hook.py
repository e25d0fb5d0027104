"""The startup files that keep slurm-ft's patches in reach of a launcher behind a wrapper script."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.agent.launched import running_launchers
from slurm_ft.node.rank_command import HOOK_DIR, rank_argv, with_launcher_hook, without_launcher_hook

SHOW = """-S -c 'import os; print(os.environ["PYTHONPATH"])'"""


def bash(script, **variables):
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    environment = with_launcher_hook({"PATH": path, "SLURM_FT_TASK": "0@none", **variables})
    return subprocess.check_output(
        ["bash", "-c", script], env=environment, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, text=True
    ).strip()


@pytest.mark.parametrize(
    "line", ["export PYTHONPATH=/a; exec python", "run=python; PYTHONPATH=/a A=1 $run", "PYTHONPATH=/a python"]
)
@pytest.mark.parametrize("pipe", ["", "| cat"])
def test_hook_survives_an_overwritten_python_path(line, pipe):
    assert bash(f"set -eu; {line} {SHOW} {pipe}") == f"{HOOK_DIR}:/a"


@pytest.mark.parametrize(
    "script",
    [
        "env PYTHONPATH=/a torchrun",
        "exec env -u B A=1 PYTHONPATH=/a torchrun",
        "run=torchrun; nice env PYTHONPATH=/a $run",
        "PYTHONPATH=/a exec torchrun",
        "PYTHONPATH=/a timeout 600 torchrun",
        "main() { export PYTHONPATH=/a; torchrun $1; }; main",
        "main() { PYTHONPATH=/a torchrun $1; }; main",
        "main() (export PYTHONPATH=/a && torchrun $1 | cat); main",
        "source <(echo 'export PYTHONPATH=/a; torchrun $1')",
        "f() { trap : RETURN; }; f; export PYTHONPATH=/a; torchrun",
        "PYTHONPATH=/a $(command -v true); d=${PATH%%:*}; PYTHONPATH='/a' \"${d}/torchrun\"",
        "cd ${PATH%%:*}; A='b c' PYTHONPATH=/a ./torchrun",
        "set -o posix; env PYTHONPATH=/a torchrun",
    ],
)
def test_hook_reaches_a_launcher_behind_other_commands(tmp_path, script):
    (tmp_path / "torchrun").write_text('#!/bin/sh\necho "$PYTHONPATH" "$@"')
    (tmp_path / "torchrun").chmod(0o755)
    assert bash(f"set -eu; PATH={tmp_path}:$PATH; {script} PYTHONPATH=arg") == f"{HOOK_DIR}:/a PYTHONPATH=arg"


def test_hook_survives_env_on_the_launch_line():
    command = ["nice", "env", "-u", "A", "PYTHONPATH=/a", "sh", "-c", "echo $PYTHONPATH $0", "PYTHONPATH=arg"]
    assert subprocess.check_output(rank_argv(command, "python"), text=True) == f"{HOOK_DIR}:/a PYTHONPATH=arg\n"


def test_shell_behaves_as_usual():
    assert bash("g() { :; }; f() { trap 'echo cleanup' RETURN; g; echo work; }; f") == "work\ncleanup"
    assert bash("f() { false; return; }; f; echo $? $(false | true; echo ${PIPESTATUS[*]})") == "1 1 0"
    assert bash("env PYTHONPATH=/a false torchrun; echo $?; type -t env exec") == "1\nfile\nbuiltin"
    assert bash("false word; echo $? $_") == "1 word"
    assert bash("set -x; true") == "+ true"
    assert bash("PYTHONPATH=/a true; type -t python") == "file"
    # Signals reach the program only if `bash -c PROGRAM` replaces the shell.
    assert bash("PYTHONPATH=/a python -S -c 'import os; print(os.getppid())'") == str(os.getpid())
    assert bash("env PYTHONPATH=/a sh -c 'echo $PPID' ${ARGS}") == str(os.getpid())


def test_users_startup_files_still_run(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('python')")
    (tmp_path / "env.sh").write_text("echo bash")
    variables = {"PYTHONPATH": str(tmp_path), "BASH_ENV": str(tmp_path / "env.sh")}
    assert bash("python -c pass", **variables) == "bash\npython"
    assert without_launcher_hook(with_launcher_hook(variables)) == variables


def test_unpatched_launcher_is_found(tmp_path):
    (tmp_path / "torchrun").write_text("sh -c 'echo started; cat'; true")
    with subprocess.Popen(["sh", tmp_path / "torchrun"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert running_launchers([process.pid]) == {process.pid: "torchrun"}
