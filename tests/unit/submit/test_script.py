"""Submission of user scripts and templates, without Slurm. tests/clusters/slurm/test_templates.py uses a real Slurm."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from click.testing import Result

from slurm_ft import __version__, env
from slurm_ft.cli import templates
from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.submit.script_submission import _submittable_path, missing_options, required_options
from slurm_ft.submit.scripts import script
from slurm_ft.submit.scripts.script import fetch_job_script
from tests.unit.submit.command_line import call

ROOT = Path(__file__).resolve().parents[3]
GOLDEN = ROOT / "tests" / "support" / "golden"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def golden(name: str, got: str) -> None:
    """Compare with a golden file; with UPDATE_GOLDEN in the environment, write it."""
    path = GOLDEN / name
    if "UPDATE_GOLDEN" in os.environ:
        path.parent.mkdir(exist_ok=True)
        path.write_text(got)
    assert got == path.read_text(), f"see {path}; UPDATE_GOLDEN=1 writes it"


SCRIPTS = [name for name in templates.names() if templates.file_of(name).endswith(".sbatch")]


@pytest.mark.parametrize("name", SCRIPTS)
def test_template_submission_matches_the_golden_file(folder: Path, name: str) -> None:
    assert call("templates", "copy", name).exit_code == 0
    result = call("submit", "--dry-run", f"{name}.sbatch")
    assert result.exit_code == 0, result.stderr
    golden(f"templates/{name}.txt", result.stdout.replace(str(folder), "FOLDER"))


def test_rendered_script_matches_the_golden_file(folder: Path) -> None:
    arguments = ("--name", "train", "--replicas", "3", "--spares", "1", "--setup", "module load rocm", "--time", "1:00")
    out = call("submit", "--dry-run", *arguments, "--", "python", "train.py", SLURM_FT_SITE="frontier").stdout
    shown = out.replace(str(folder), "FOLDER").replace(sys.executable, "PYTHON").replace(__version__, "VERSION")
    golden("templates/submit.txt", shown)


def test_all_templates_have_the_required_options(folder: Path) -> None:
    rendered = script.parse(call("submit", "--dry-run", "--", "true").stdout.split("\n", 1)[1], Path("s")).options
    required = dict(option[2:].partition("=")[::2] for option in required_options(120))
    assert required.items() <= rendered.items()
    for name in SCRIPTS:
        own = {"signal": "B:USR2@300"} if name.startswith("megatron") else {}  # its checkpoint takes longer
        assert (required | own).items() <= script.parse(templates.text(name), Path(name)).options.items()


def test_templates_that_take_whole_nodes_request_all_memory() -> None:
    requests = [script.parse(templates.text(name), Path(name)).options for name in SCRIPTS]
    assert {options.get("mem") for options in requests if "exclusive" in options} == {"0"}


def test_list_show_and_copy(folder: Path) -> None:
    listed = call("templates", "list").stdout
    assert [line.split()[0] for line in listed.splitlines()] == templates.names()
    assert call("templates", "show", "chain").stdout == (ROOT / "sbatch_templates" / "chain.sbatch").read_text()
    assert call("templates", "copy", "chain", "mine.sbatch", "--dry-run").exit_code == 0
    assert not list(folder.iterdir())
    assert call("templates", "copy", "chain", "mine.sbatch").exit_code == 0
    again = call("templates", "copy", "chain", "mine.sbatch")
    assert (again.exit_code, "already exists" in again.stderr) == (2, True)
    wrong = call("templates", "show", "chains")
    assert (wrong.exit_code, "did you mean `chain`?" in wrong.stderr) == (2, True)


# --- User scripts -----------------------------------------------------------------------------------------------------

USER_SCRIPT = """#!/bin/bash
#SBATCH -N 4 --gpus-per-node=8 -p gpu  # a comment
#SBATCH --job-name "my job" --no-requeue
# SLURM_FT --replicas=4 --env "A=b c"
#SLURM_FT --min-replicas 2

#SBATCH -t 10
module load x
#SBATCH --nodes=99
# SLURM_FT --spares=99
exec slurm-ft run -- python train.py
"""


def test_lines_are_read_as_sbatch_reads_them() -> None:
    parsed = script.parse(USER_SCRIPT, Path("mine.sbatch"))
    assert parsed.options == {"nodes": "4", "gpus-per-node": "8", "partition": "gpu", "job-name": "my job",
                             "requeue": "", "time": "10"}  # fmt: skip
    assert parsed.run_args == ("--replicas=4", "--env", "A=b c", "--min-replicas", "2")
    assert [option.partition("=")[0] for option in missing_options(parsed, 120)] == [
        "--no-kill", "--open-mode", "--signal",
    ]  # fmt: skip


def test_file_without_directives_is_a_program(folder: Path) -> None:
    (folder / "train.sh").write_text("#!/bin/bash\n# SLURM_FTX --no\npython train.py\n")
    (folder / "data").write_bytes(b"\x7fELF#SBATCH --nodes=1\n")
    for command in ("train.sh", "data", "nowhere"):
        assert script.find([command]) is None
    assert script.find([]) is None


def variable(result: Result, name: str) -> str:
    match = re.search(rf"{name}='?(.*?)'? \\$", result.stdout, re.MULTILINE)
    assert match, result.stdout + result.stderr
    return match[1]


def test_command_line_overrides_directives_but_settings_do_not(folder: Path) -> None:
    (folder / "mine.sbatch").write_text(USER_SCRIPT)
    (folder / "slurm-ft.toml").write_text('partition = "site"\naccount = "site"\nspares = 3')
    result = call("submit", "--dry-run", "mine.sbatch")
    assert "--account=site" in result.stdout
    assert "--partition" not in result.stdout and "--nodes" not in result.stdout and "--spares" not in result.stdout
    result = call("submit", "--dry-run", "-p", "typed", "--spares", "1", "--zygote", "--", "mine.sbatch", "--x", "y z")
    assert "--partition=typed" in result.stdout and "--nodes=5" in result.stdout
    assert result.stdout.splitlines()[-1].endswith("mine.sbatch --x 'y z'")
    assert variable(result, env.OPTIONS) == "--spares=1 --zygote"


def test_setting_does_not_override_an_equivalent_directive(folder: Path) -> None:
    (folder / "mine.sbatch").write_text(
        "#!/bin/bash\n#SBATCH --gres=gpu:a100:4 --mem-per-cpu=4G\nslurm-ft run -- true\n"
    )
    (folder / "slurm-ft.toml").write_text('gpus_per_node = 8\nmem = "480G"\ncpus_per_node = 7\n')
    out = call("submit", "--dry-run", "mine.sbatch").stdout
    assert "--gpus-per-node" not in out and "--mem=" not in out and "--cpus-per-task=7" in out
    assert "--gpus-per-node=2" in call("submit", "--dry-run", "--gpus-per-node", "2", "mine.sbatch").stdout


def test_sbatch_args_override_required_options(folder: Path) -> None:
    arguments = ("--sbatch-arg=--no-requeue", "--sbatch-arg=--signal=B:USR2@600")
    lines = call("submit", "--dry-run", *arguments, "--", "true").stdout.splitlines()
    assert lines.index("#SBATCH --no-requeue") > lines.index("#SBATCH --requeue")
    assert lines.index("#SBATCH --signal=B:USR2@600") > lines.index("#SBATCH --signal=B:USR2@120")


@pytest.mark.parametrize(
    ("stderr", "answered"),
    [("slurm_load_jobs error: Unable to contact slurm controller (connect failure)", False), ("no batch script", True)],
)
def test_unreachable_slurm_differs_from_a_missing_script(
    folder: Path, monkeypatch: pytest.MonkeyPatch, stderr: str, answered: bool
) -> None:
    program = folder / "scontrol"
    program.write_text(f"#!/bin/sh\necho {shlex.quote(stderr)} >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr("slurm_ft.submit.scripts.script.FETCH_DELAYS", (0.0, 0.0))
    environ = {"SLURM_JOB_ID": "7", "PATH": os.environ["PATH"]}
    if answered:
        assert fetch_job_script(environ) is None
    else:
        with pytest.raises(TryAgain, match="cannot fetch the script of job 7"):
            fetch_job_script(environ)


PLAIN = "#!/bin/bash\n#SBATCH -N 1\n{line}\nexec slurm-ft run -- true\n"


@pytest.mark.parametrize(
    ("line", "typed", "signal"),
    [("", (), "B:USR2@120"), ("", ("--save-within=600",), "B:USR2@660"),
     ("# SLURM_FT --save-within=600", (), "B:USR2@660"),
     ("# SLURM_FT --save-within=600", ("--save-within=300",), "B:USR2@360")],
)  # fmt: skip
def test_default_signal_leaves_time_to_save(folder: Path, line: str, typed: tuple[str, ...], signal: str) -> None:
    (folder / "mine.sbatch").write_text(PLAIN.format(line=line))
    result = call("submit", "--dry-run", *typed, "mine.sbatch")
    assert f"--signal={signal} " in result.stdout
    assert "time limit" not in result.stderr
    # The signal would kill a shell that continues after the run, so the run uses its own timer.
    (folder / "mine.sbatch").write_text(PLAIN.replace("exec ", "").format(line=line) + "python evaluate.py\n")
    result = call("submit", "--dry-run", *typed, "mine.sbatch")
    assert "--signal" not in result.stdout and f"SLURM_FT_SIGNAL={signal.replace('B:USR2', '0')} " in result.stdout


@pytest.mark.parametrize(
    ("signal", "typed", "expected"),
    [("B:USR2@120", (), ""), ("B:USR2@120", ("--save-within=600",), "120 s before the time limit"),
     ("B:USR2", (), "60 s before the time limit"), ("B:USR2@660", ("--save-within=600",), ""),
     ("B:USR2@120", ("--save-within=600", "--sbatch-arg=--signal=B:USR2@700"), "")],
)  # fmt: skip
def test_late_signal_causes_a_warning(folder: Path, signal: str, typed: tuple[str, ...], expected: str) -> None:
    (folder / "mine.sbatch").write_text(PLAIN.format(line=f"#SBATCH --signal={signal}"))
    result = call("submit", "--dry-run", *typed, "mine.sbatch")
    assert result.exit_code == 0
    assert ("--signal" in result.stderr) is bool(expected) and expected in result.stderr


@pytest.mark.parametrize(
    "arguments", [("mine.sbatch",), ("--local-run-dir", "--sbatch-arg=--requeue=expedite", "--", "true")]
)
def test_expedited_requeue_is_refused(folder: Path, arguments: tuple[str, ...]) -> None:
    (folder / "mine.sbatch").write_text(PLAIN.format(line="#SBATCH --requeue=expedite"))
    result = call("submit", "--dry-run", *arguments)
    assert result.exit_code == 2
    assert "requeues and holds" in result.stderr


def test_run_folder_name_precedence(folder: Path) -> None:
    (folder / "mine.sbatch").write_text("#!/bin/bash\n#SBATCH -N 1\nslurm-ft run -- true\n")
    assert f"_FOLDER={folder}/runs/mine-%j" in call("submit", "--dry-run", "mine.sbatch").stdout
    assert "--job-name=mine.sbatch " in call("submit", "--dry-run", "mine.sbatch").stdout  # as with plain sbatch
    (folder / "mine.sbatch").write_text("#!/bin/bash\n# SLURM_FT --name=lines --runs=there\nslurm-ft run -- true\n")
    assert f"_FOLDER={folder}/there/lines-%j" in call("submit", "--dry-run", "mine.sbatch").stdout
    assert f"_FOLDER={folder}/there/typed-%j" in call("submit", "--dry-run", "--name", "typed", "mine.sbatch").stdout
    assert f"--run-dir={folder}/x" in call("submit", "--dry-run", "--run-dir", "x", "mine.sbatch").stdout


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("# SLURM_FT --replica=4", "No such option"),
        ("# SLURM_FT --replicas=four", "not a valid integer"),
        ("# SLURM_FT --replicas=4 --nodes-per-replica=2", "need 8"),
        ("#SBATCH --comment='a", "No closing quotation"),
    ],
)
def test_invalid_directives_fail_before_submission(folder: Path, line: str, expected: str) -> None:
    (folder / "mine.sbatch").write_text(f"#!/bin/bash\n#SBATCH --nodes=4\n{line}\nexec slurm-ft run -- true\n")
    result = call("submit", "--dry-run", "mine.sbatch")
    assert result.exit_code == 2
    assert expected in result.stderr and "hint: " in result.stderr


def test_setup_option_is_rejected_with_a_script(folder: Path) -> None:
    (folder / "mine.sbatch").write_text(USER_SCRIPT)
    result = call("submit", "--dry-run", "--setup", "module load y", "mine.sbatch")
    assert (result.exit_code, "put the line into" in result.stderr) == (2, True)


def test_run_option_precedence(folder: Path) -> None:
    variables = {env.LINES: "--name lines --replicas 3 --env A=1", env.OPTIONS: "--replicas 4 --run-dir there-%j"}
    argv = ("run", "--cluster", "local", "--name", "own", "--env", "B=2", "--dry-run", "--", "/bin/true")
    out = call(*argv, **variables, SLURM_JOB_ID="77").stdout
    assert out.splitlines()[0].endswith("/there-77")
    assert len(out.splitlines()) == 2 + 4
    assert len(call(*argv, **{env.LINES: variables[env.LINES]}).stdout.splitlines()) == 2 + 3


def test_unknown_directive_is_an_error(folder: Path) -> None:
    result = call("run", "--cluster", "local", "--dry-run", "--", "/bin/true", **{env.LINES: "--nonsense"})
    assert (result.exit_code, "SLURM_FT lines: No such option" in result.stderr) == (2, True)


def test_only_directives_without_a_space_are_rewritten(folder: Path) -> None:
    path = folder / "s.sbatch"
    path.write_text("#!/bin/bash\n#SLURM_FT --spares=1\n# SLURM_FT --name=x\necho '#SLURM_FT'\n")
    with _submittable_path(script.parse(path.read_text(), path)) as copy:
        assert copy.read_text() == path.read_text().replace("\n#SLURM_FT ", "\n# SLURM_FT ")
    assert not copy.exists()


def test_unmatched_quotes_name_the_line() -> None:
    with pytest.raises(UsageError, match="line 2"):
        script.parse("#!/bin/bash\n#SBATCH --x='\n", Path("s"))
