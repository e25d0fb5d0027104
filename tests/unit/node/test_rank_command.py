"""Tests how the user's command becomes the argv of a rank."""

import ast
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from slurm_ft.agent.launchers import detect_launcher
from slurm_ft.cli.spec_options import default_name
from slurm_ft.node.rank_command import BOOTSTRAP, expand_titan, is_python, program_index, rank_argv, split_program_flag

PYTHON = "/opt/venv/bin/python"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python x.py --lr 1", "python B x.py --lr 1"),
        ("/usr/bin/python3.11 x.py", "/usr/bin/python3.11 B x.py"),
        ("python3 -m pkg.mod -c 3", "python3 B -m pkg.mod -c 3"),
        ("python3.13t x.py", "python3.13t B x.py"),
        ("python -c pass a", "python B -c pass a"),
        ("python -u -OO x.py", "python -u -OO B x.py"),
        ("python -W ignore x.py", "python -W ignore B x.py"),
        ("python -Wignore x.py", "python -Wignore B x.py"),
        ("python -uW ignore x.py", "python -uW ignore B x.py"),
        ("python -X dev -X importtime -m mod", "python -X dev -X importtime B -m mod"),
        ("python -Xdev x.py -m y", "python -Xdev B x.py -m y"),
        ("python -um pkg -um x", "python -u B -m pkg -um x"),
        ("python -mcmd.main a", "python B -m cmd.main a"),
        ("python -Ximporttime -uBmpkg", "python -Ximporttime -uB B -m pkg"),
        ("python -cpass", "python B -c pass"),
        ("python x.py -mpkg", "python B x.py -mpkg"),
        ("titan --steps 60", f"{PYTHON} B -m slurm_ft.train.titan --steps 60"),
        ("titan", f"{PYTHON} B -m slurm_ft.train.titan"),
    ],
)
def test_python_programs_are_wrapped_in_the_bootstrap(command: str, expected: str) -> None:
    assert list(rank_argv(shlex.split(command), PYTHON)) == [
        BOOTSTRAP if x == "B" else x for x in shlex.split(expected)
    ]


@pytest.mark.parametrize(
    "command",
    ["./train", "bash -c 'python x.py'", "/opt/titan/titan x", "torchrun x.py", "mypython x.py", "python-config",
     "python", "python --version", "python -V", "python -", "python -u", "python -W",
     "python --check-hash-based-pycs always x.py", "python2 x.py", "x.py"],
)  # fmt: skip
def test_other_commands_are_unchanged(command: str) -> None:
    assert list(rank_argv(shlex.split(command), PYTHON)) == shlex.split(command)


def test_titan_expands_only_as_the_first_argument() -> None:
    assert expand_titan(("echo", "titan"), PYTHON) == ("echo", "titan")
    assert expand_titan((), PYTHON) == ()


def test_bootstrap_imports_only_the_standard_library() -> None:
    tree = ast.parse(Path(BOOTSTRAP).read_text())
    imported = {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    imported |= {str(node.module) for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    assert {name.partition(".")[0] for name in imported} <= {*sys.stdlib_module_names}


arguments = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=8)


@given(st.lists(arguments, min_size=1).map(tuple))
def test_arguments_are_preserved(command: tuple[str, ...]) -> None:
    argv = list(rank_argv(command, PYTHON))
    without = [arg for arg in argv if arg != BOOTSTRAP]
    assert argv.count(BOOTSTRAP) <= 1
    assert tuple(without) in (split_program_flag(command), expand_titan(command, PYTHON))


flags = st.lists(st.sampled_from(["-u", "-B", "-Wignore", "-W ignore", "-X dev", "-Xutf8", "-uB", "-sW ignore", "-E"]))


@settings(max_examples=8)
@given(flags)
def test_program_index_matches_the_interpreter(chosen: list[str]) -> None:
    command = [sys.executable, *shlex.split(" ".join(chosen)), "-c", "import sys; print(sys.argv)", "-m", "x"]
    index = program_index(command)
    assert index is not None
    assert command[index] == "-c"
    out = subprocess.run(command, capture_output=True, text=True, check=True, timeout=20).stdout
    assert ast.literal_eval(out) == ["-c", *command[index + 2 :]]


@pytest.mark.parametrize("name", ["python", "python3", "python3.9", "python3.13t", "/a b/python3"])
def test_python_is_recognized_by_name(name: str) -> None:
    assert is_python(name)


@pytest.mark.parametrize("flag", ["-m ", "-um ", "-m", "-um"])
def test_module_is_recognized_in_combined_flags(flag: str) -> None:
    assert default_name(f"python {flag}pretrain".split()) == "pretrain"
    assert detect_launcher(f"python {flag}torch.distributed.run x.py".split()) == "torchrun"


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("bash -c 'cd /data && python prepare.py && python -u sft.py; python eval.py'", "sft"),
        ("bash -lc 'python -m pip list; exec torchrun --nproc-per-node $N sft.py'", "sft"),
        ("srun --mpi=none bash -c 'accelerate launch -m sft'", "sft"),
        ("uv run deepspeed sft.py", "sft"),
        ("env A=1 python sft.py", "sft"),
        ("bash -e jobs/sft.sh", "sft"),
        ("./sft.sh", "sft"),
        ("sh -c 'sleep 1'", "sh"),
    ],
)
def test_run_is_named_after_the_script_behind_wrappers(line, name):
    assert default_name(shlex.split(line)) == name
