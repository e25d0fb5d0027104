"""Parsing of sbatch scripts, including common typing and editor mistakes."""

from __future__ import annotations

import random
import re
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import Result

from slurm_ft.submit.scripts import sbatch_lines, script
from tests.unit.submit.command_line import call

RUN = "exec slurm-ft run -- python train.py\n"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def submit(folder: Path, text: str | bytes, *options: str) -> Result:
    (folder / "job.sbatch").write_bytes(text if isinstance(text, bytes) else text.encode())
    with patch("slurm_ft.cli.script_validation.check_before_queue", return_value=[]):  # the programs do not exist
        return call("submit", "--dry-run", *options, "job.sbatch")


# --- #SBATCH lines ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("-N2 --ntasks-per-n=4 -c 7", {"nodes": "2", "ntasks-per-node": "4", "cpus-per-task": "7"}),
        ("--tasks-per-node 4", {"ntasks-per-node": "4"}),
        ("-HOn4 --exclusive --time 15", {"hold": "", "overcommit": "", "ntasks": "4", "exclusive": "", "time": "15"}),
        ("--no-kill --exclusive=user -k", {"no-kill": "", "exclusive": "user"}),
        ("--requeue --no-requeue", {"requeue": ""}),
        ("""--comment="a # b" -J 'my run' # --nodes=7""", {"comment": "a # b", "job-name": "my run"}),
        (r"-J a\ b --comment=x\#1", {"job-name": "a b", "comment": "x#1"}),
        ("--nodes=2#two", {"nodes": "2"}),
        ("--site-option=3 --site-flag -N 1", {"site-option": "3", "site-flag": "", "nodes": "1"}),
    ],
)
def test_options_are_parsed_like_getopt(line: str, options: dict[str, str]) -> None:
    assert sbatch_lines.parse_options(sbatch_lines.split_line(line)) == options


def test_comments_and_blank_lines_do_not_end_the_header(folder: Path) -> None:
    text = "#!/bin/bash\n    # four nodes\n\n\t\n#SBATCH --nodes=4 --no-requeue --signal=B:USR2@300\n"
    result = submit(folder, f"{text}# SLURM_FT --replicas=2 --nodes-per-replica=2\n{RUN}")
    assert "SLURM_FT_LINES='--replicas=2 --nodes-per-replica=2'" in result.stdout
    assert "--requeue" not in result.stdout and " --signal" not in result.stdout
    assert result.stderr == ""


@pytest.mark.parametrize(
    "line",
    ["--tasks-per-node=4", "-n 4", "--ntasks=8 --gpus-per-task=1", "-N 2 -n 8", "--gpus=8 --ntasks-per-gpu=1",
     "--ntasks-per-socket=4", "--ntasks-per-n=4", "--nodes=2-3", "-N 2 -c 7", "-N 2 --gpus-per-node=8"],
)  # fmt: skip
def test_ntasks_is_added_only_if_sbatch_needs_it(folder: Path, line: str) -> None:
    assert "--ntasks-per-node=1" not in submit(folder, f"#!/bin/bash\n#SBATCH {line}\n{RUN}").stdout
    assert "--ntasks-per-node=1" in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --gpus-per-task=8\n{RUN}").stdout


def test_sbatch_variables_override_directives_and_defaults(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "SBATCH_SIGNAL": "B:USR1@300",
        "SBATCH_NO_REQUEUE": "",
        "SBATCH_JOB_NAME": "mine",
        "SBATCH_TIMELIMIT": "2",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    result = submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --time=60 --signal=B:USR2@120\n{RUN}")
    call = result.stdout.splitlines()[-1]
    assert call == "sbatch --parsable --no-kill --open-mode=append job.sbatch"
    assert "SLURM_FT_SIGNAL=B:USR1@300" in result.stdout and "runs/mine-%j" in result.stdout
    assert "the time limit is 120 s and the run is warned 300 s before it" in result.stderr


def test_directives_after_a_command_cause_a_warning(folder: Path) -> None:
    result = submit(folder, f"#!/bin/bash\nset -euo pipefail\n#SBATCH --nodes=2\n{RUN}")
    assert result.exit_code == 0 and "--nodes" not in result.stdout
    assert "line 3: sbatch stops reading at the first command, `set -euo pipefail` in line 2" in result.stderr


# --- Recognizing job scripts ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "is_script"),
    [
        (f"#!/bin/bash\nset -e\n{RUN}", True),
        (f"#!/usr/bin/env bash\nexport X=1\npython -m slurm_ft run -- {RUN}", True),
        ("#!/bin/bash\n# as with slurm-ft run\npython train.py\n", False),
        ("#!/bin/bash\npython -m slurm_ft.train.titan\npython $SLURM_FT_BOOTSTRAP x.py\n", False),
        ('#!/usr/bin/env python3\n"""Start it with\n\nslurm-ft run -- train.py\n#SBATCH -N 2\n"""\n', False),
        ("#!/usr/bin/env python3\n#SBATCH --nodes=2\nimport slurm_ft\n", True),
        ("\x7fELF\0#SBATCH\nslurm-ft run\n", False),
    ],
)
def test_job_script_is_distinguished_from_a_program(folder: Path, text: str, is_script: bool) -> None:
    (folder / "file").write_text(text)
    assert (script.find(["file"]) is not None) is is_script


HEADER = b"#!/bin/bash\n#SBATCH --nodes=3\n"


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"\xef\xbb\xbf" + HEADER, "a byte order mark"),
        (HEADER.decode().encode("utf-16"), "UTF-16"),
        (b"\n" + HEADER, "does not begin with `#!`"),
        (b"#SBATCH --nodes=3\nslurm-ft run -- true\n", "write `#!/bin/bash` as its first line"),
        (HEADER.replace(b"\n", b"\r\n"), "Windows line endings"),
        (HEADER.replace(b"\n", b"\r"), "classic Mac line endings"),
        (HEADER.decode().encode("utf-16-le"), "UTF-16"),
        (HEADER + b"x\0\n", "a NUL character in line 3"),
        (b"", "is empty"),
    ],
)
def test_invalid_file_format_is_rejected_with_a_fix(folder: Path, content: bytes, expected: str) -> None:
    result = submit(folder, content)
    assert result.exit_code == 2 and expected in result.stderr and "hint: " in result.stderr


@pytest.mark.parametrize(
    "line",
    ["#  SLURM_FT --replicas=2", "# SLURM_FT \u2013replicas=2", "# SLURM_FT \u2014\u2014replicas=2",
     "# SLURM_FT: --replicas=2",
     "# slurm_ft --replicas=2", "  # SLURM_FT\u00a0--replicas=2", "#SLURM_FT --replicas=2", "#slurm-ft --replicas=2"],
)  # fmt: skip
def test_directive_spelling_variants(folder: Path, line: str) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH --nodes=3\n{line}\n{RUN}")
    assert "SLURM_FT_LINES=--replicas=2 " in result.stdout, result.stderr


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("# SLURM_FT replicas=2", "line 3: `replicas=2` is not an option; write `# SLURM_FT --replicas=2`"),
        ("# SLURM_FT --env \u201cA=b c\u201d", "line 3: the line has curly quotes"),
        ("#SBATCH \u2013nodes=2", "line 3: `\u2013nodes=2` begins with a word processor's dash; write `--nodes=2`"),
    ],
)
def test_malformed_directive_error_names_the_line(folder: Path, line: str, expected: str) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH --nodes=3\n{line}\n{RUN}")
    assert (result.exit_code, expected in result.stderr) == (2, True), result.stderr


def test_script_with_only_a_malformed_directive_is_recognized(folder: Path) -> None:
    result = submit(folder, f"#!/bin/bash\n# SLURM_FT replicas=2\n{RUN}")
    assert (result.exit_code, "line 2: `replicas=2` is not an option" in result.stderr) == (2, True), result.output


def test_ordinary_comments_are_not_directives(folder: Path) -> None:
    text = f"#!/bin/bash\n#SBATCH -N 1\n# slurm_ft starts the ranks\n## SLURM_FT --replicas=9\n{RUN}"
    assert "SLURM_FT_LINES=''" in submit(folder, text).stdout


def test_random_input_never_crashes_the_parser() -> None:
    """Any text either parses or raises an error with a line number."""
    rng = random.Random(7)
    fragments = [
        "#SBATCH",
        "# SLURM_FT",
        " ",
        "--nodes=2",
        "-n",
        "'",
        '"',
        "\\",
        "#",
        "\t",
        "=",
        "-",
        "\u2013",
        "hetjob",
        "x",
        "\n",
    ]
    for _ in range(500):
        text = "#!/bin/bash\n" + "".join(rng.choices(fragments, k=12))
        try:
            parsed = script.parse(text, Path("s"))
        except script.UsageError as error:
            assert "s, line " in error.message
        else:
            assert parsed.components >= 1


# --- scripts without `slurm-ft run` ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "marked",
    [
        "«exec slurm-ft run -- »srun --cpu-bind=mask_cpu:0xc,0x3 --container-image a.sqsh python a.py",
        'python prepare.py\nL="torchrun --nnodes $N"\nclear; «slurm-ft run -- »srun bash -c "$L a.py" 2>&1 | tee log',
        "«slurm-ft run -- »srun $SRUN_ARGS python main.py\npython evaluate.py\nsrun $SRUN_ARGS hostname",
        "ip=$(srun -N1 python ip.py)\nsrun python -c 'import torch'\nA='é b' \\\n time «slurm-ft run -- »srun ./a",
        'START="srun -l \\\n python"\n«exec slurm-ft run -- »$START a.py \\\n  --lr 1',
        '«exec slurm-ft run -- »srun shifter bash -c "\n  . vars.sh\n  python a.py $args\n"',
        "ARGS=(\n --nnodes 2 # both\n)\n«exec slurm-ft run --replicas 1 -- »uv run torchrun ${ARGS[@]} a.py",
        "«exec slurm-ft run --replicas 1 -- »deepspeed --hostfile hosts a.py",
        "«slurm-ft run --replicas 1 --ranks-per-node 1 -- »python pretrain.py\npython plot.py",
        "trap 'rm -r $TMP' EXIT\n«slurm-ft run -- »srun python a.py",
        "«exec slurm-ft run -- »srun apptainer exec --env A=1 a.sif python a.py -e",
        "«slurm-ft run -- »srun python a.py &\nwait",
        "cat > job.sh <<'EOF'\nsrun python no.py\nEOF\nfor n in 1 2; do\n  «slurm-ft run -- »srun python a.py $n\ndone",
        "if [ $1 ]; then\n «slurm-ft run -- »srun python a.py\nelse\n «slurm-ft run -- »srun python b.py\nfi",
    ],
)
def test_hint_only_inserts_a_prefix(folder: Path, marked: str) -> None:
    marked = f"#!/bin/bash\n#SBATCH -N 2\n{marked}\n"
    original = re.sub("«.*?»", "", marked)
    expected = re.sub("[«»]", "", marked)
    result = submit(folder, original)
    lines = original.split("\n")
    assert result.exit_code == 2
    for edit in result.stderr.split("add the prefix in line ")[1:]:
        heading, *edited = edit.splitlines()
        start = int(re.match(r"\d+", heading)[0]) - 1
        lines[start : start + len(edited)] = edited
    assert "\n".join(lines) == expected
    accepted = submit(folder, expected)
    assert (accepted.exit_code, accepted.stderr) == (0, "")


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("python a.py\npython b.py", "the job has no fault tolerance"),
        ("srun python a.py\npython train.py", "the job has no fault tolerance"),
        ("python a.py\nbash $DIR/go.sh", "`$DIR/go.sh` may contain it"),
        ("srun python a.py\nif then (", "the job has no fault tolerance"),
        ("for n in $nodes; do\n  srun -w $n torchrun t.py &\ndone", "a job has one run at a time"),
        ("mpirun -np 8 python a.py", "cannot run mpirun"),
        ("srun singularity exec --cleanenv a.sif python a.py", "with `--cleanenv`, the container drops"),
        ('srun bash -c "apptainer exec -eC a.sif torchrun a.py"', "remove that option"),
        ("composer a.py", "the command uses 1 of 2 nodes"),
        ("srun --environment=x python a.py", "does not support srun's --environment"),
    ],
)
def test_no_line_is_suggested_if_it_could_be_wrong(folder: Path, lines: str, expected: str) -> None:
    stderr = submit(folder, f"#!/bin/bash\n#SBATCH -N 2\n{lines}\n").stderr
    assert expected in stderr and "add the prefix" not in stderr


@pytest.mark.parametrize(
    ("header", "options", "expected"),
    [
        ("-N 2", "--spares 1", "--nodes=3"),
        ("-N 2", "--spares 1 --replicas 1", "--nodes=3"),
        ("-N 3\n# SLURM_FT --spares 1", "--spares 2", "--nodes=4"),
        ("-N 2 -n 8 --gpus=a100:8", "--spares 1", "--nodes=3 --ntasks=12 --ntasks-per-node=4 --gpus=a100:12"),
    ],
)
def test_spares_are_added_to_the_scripts_nodes(folder: Path, header: str, options: str, expected: str) -> None:
    text = f"#!/bin/bash\n#SBATCH {header}\nslurm-ft run -- srun torchrun a.py\n"
    assert expected in submit(folder, text, *options.split()).stdout


@pytest.mark.parametrize(("minimum", "code"), [("2", 0), ("$FEWEST", 0), ("3", 2)])
def test_job_may_hold_only_the_minimum_of_the_replicas(folder: Path, minimum: str, code: int) -> None:
    options = f"--replicas 4 --nodes-per-replica 2 --min-replicas {minimum}"
    result = submit(folder, f"#!/bin/bash\n#SBATCH -N 4\nexec slurm-ft run {options} -- python a.py\n")
    assert result.exit_code == code, result.stderr
    assert "--nodes=" not in result.stdout


@pytest.mark.parametrize(
    ("header", "launch", "expected"),
    [
        (
            "-N 4",
            "--replicas 4 --nodes-per-replica=2 -- python a.py",
            "asks Slurm for 4 nodes, and its replicas need 8",
        ),
        ("-N 4", "--replica 4 -- python a.py", "line 3: No such option"),
        ("-N 1 --gres=gpu:4", "-- mpirun -np 4 python a.py", "each rank would run its own `mpirun`"),
        (
            "-N 1",
            '--ranks-per-node 2 --env "A=b c" -- composer a.py',
            "each rank would run its own `composer`",
        ),
    ],
)
def test_invalid_run_command_fails_before_submission(folder: Path, header: str, launch: str, expected: str) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH {header}\nexec slurm-ft run {launch}\n")
    assert (result.exit_code, expected in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize(
    ("launch", "run_dir"),
    [
        ("--name mine --replicas $N -- torchrun a.py", "runs/mine-%j"),
        ("--run-dir=out/%j --ranks-per-node ${N} --spares 1 -- torchrun a.py", "out/%j"),
        ("--name=$NAME --ranks-per-node 1 -- torchrun a.py 'b", "runs/job-%j"),
    ],
)
def test_run_command_sets_the_folder_unless_it_needs_shell_expansion(folder: Path, launch: str, run_dir: str) -> None:
    gpus = "--gpus-per-node=4" if "ranks" in launch else ""
    result = submit(folder, f"#!/bin/bash\n#SBATCH -N 2 {gpus}\nslurm-ft run {launch}\n")
    assert f"_FOLDER={folder}/{run_dir}" in result.stdout and "--nodes" not in result.stdout, result.stderr


def test_unsupervised_duplicate_command_causes_a_warning(folder: Path) -> None:
    text = "#!/bin/bash\n#SBATCH -N 1\nif [ $1 ]; then\n  {} a.py --resume\nelse\n  slurm-ft run -- python a.py\nfi\n"
    assert "line 4 runs without fault tolerance: `srun p" in submit(folder, text.format("srun python")).stderr
    assert submit(folder, text.format("slurm-ft run -- python")).stderr == ""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"#!/bin/bash\n#SBATCH -N 1 -W\n{RUN}", "has --wait: output appears only after the job ends"),
        ("#!/usr/bin/env python3\n#SBATCH -N 1\nimport torch\n", "ends in `exec slurm-ft run -- python job.sbatch`"),
    ],
)
def test_wait_option_and_python_job_script_cause_warnings(folder: Path, text: str, expected: str) -> None:
    result = submit(folder, text)
    assert (result.exit_code, expected in result.stderr) == (0, True), result.stderr


def test_unreadable_called_script_causes_only_a_warning(folder: Path) -> None:
    text = "#!/bin/bash\n#SBATCH -N 2\nsrun bash inner.sh 3\n"
    result = submit(folder, text)
    assert result.exit_code == 0 and "`inner.sh` may contain it" in result.stderr
    (folder / "inner.sh").write_text(RUN)
    assert submit(folder, text).stderr == ""


@pytest.mark.parametrize(
    ("outer", "inner", "expected"),
    [
        ("srun bash inner.sh 3", "torchrun a.py", "in job.sbatch: line 3 would run without fault tolerance"),
        ("srun bash inner.sh 3", "torchrun a.py", "run -- srun bash inner.sh 3"),
        ("bash inner.sh 3", "x=1\nsrun python a.py $1", "inner.sh: line 2 would run without fault tolerance"),
        (". ./inner.sh", "srun python a.py", "inner.sh: line 1 would run without fault tolerance"),
        ("bash inner.sh", "bash job.sbatch", "`job.sbatch` may contain it"),
    ],
)
def test_called_script_is_checked(folder: Path, outer: str, inner: str, expected: str) -> None:
    (folder / "inner.sh").write_text(inner)
    assert expected in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --gpus-per-node=4\n{outer}\n").stderr


@pytest.mark.parametrize(
    ("line", "has_input"),
    [
        ("srun bash <<EOF\ntorchrun train.py\nEOF", True),
        ("cd src && srun bash < node.sh > log", True),
        ("srun bash <<< 'torchrun train.py'", True),
        ("echo torchrun train.py | srun bash", True),
        ("srun python train.py < /dev/null 2>&1 | tee log", False),
        ("srun python train.py && cat < log", False),
    ],
)
def test_no_prefix_is_suggested_for_a_command_with_input(folder: Path, line: str, has_input: bool) -> None:
    stderr = submit(folder, f"#!/bin/bash\n#SBATCH -N 2\n{line}\n").stderr
    assert ("does not pass stdin" if has_input else "add the prefix") in stderr


def test_no_gpus_give_one_rank(folder: Path) -> None:
    result = call("submit", "--dry-run", "--gpus-per-node", "0", "--", "python", "-V")
    assert result.exit_code == 0
    assert "--gpus-per-node" not in result.stdout
