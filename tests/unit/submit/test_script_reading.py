"""Parsing of sbatch scripts, including common typing and editor mistakes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from click.testing import Result

from slurm_ft.submit import launch_line, sbatch_lines, script
from tests.unit.submit.test_script import call

RUN = "exec slurm-ft run -- python train.py\n"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def submit(folder: Path, text: str | bytes, *options: str) -> Result:
    (folder / "job.sbatch").write_bytes(text if isinstance(text, bytes) else text.encode())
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
     "--ntasks-per-socket=4", "--ntasks-per-n=4", "--nodes=2-3"],
)  # fmt: skip
def test_ntasks_is_added_only_if_unspecified(folder: Path, line: str) -> None:
    assert "--ntasks-per-node=1" not in submit(folder, f"#!/bin/bash\n#SBATCH {line}\n{RUN}").stdout
    assert "--ntasks-per-node=1" in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 -c 7\n{RUN}").stdout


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
    assert call == "sbatch --parsable --ntasks-per-node=1 --no-kill --open-mode=append job.sbatch"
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
    ("header", "line", "suggestion"),
    [
        ("-N 2", "srun python t.py --lr 1e-4", "--nodes-per-replica 2 -- python t.py --lr 1e-4"),
        ("-N 1", "srun --cpu-bind=none -u -n 8 python3 -u x.py \"$@\"", '--ranks-per-node 8 -- python3 -u x.py "$@"'),
        ("--nodes=2 --ntasks-per-node=4 --gres=gpu:4", "srun python a.py", "2 -- python a.py"),
        ("--nodes=2 --ntasks-per-node=4", "srun python a.py", "2 --ranks-per-node 4 -- python a.py"),
        ("-N 1", "torchrun --standalone --nproc_per_node=$GPUS train.py \\\n  --out \"$OUT dir\"",
         '--ranks-per-node $GPUS -- python train.py --out "$OUT dir"'),
        ("--nodes=2-4", "srun python a.py", "--nodes-per-replica $SLURM_JOB_NUM_NODES -- python a.py"),
        ("-N 1", "srun torchrun --nnodes 1 --nproc-per-node gpu -m pkg.train a", "-- python -m pkg.train a"),
        ("-N 1", "python -m torch.distributed.run --nproc_per_node 2 t.py", "--ranks-per-node 2 -- python t.py"),
        ("-N 1", "time python main.py 2>&1 | tee log.txt", "run -- python main.py\n"),
        ("-N 1", "CUDA_VISIBLE_DEVICES=0 python m.py > o &\nwait", ": CUDA_VISIBLE_DEVICES=0 exec slurm-ft run -- "),
        ("-n 1", 'env A="b c" \\\n  srun python m.py', ': A="b c" exec slurm-ft run --ranks-per-node 1 -- python m.py'),
        ("-N 1", "python main.py\ncp -r out $HOME", ": slurm-ft run -- python main.py\n"),
    ],
)  # fmt: skip
def test_script_without_run_is_rejected_with_a_suggestion(
    folder: Path, header: str, line: str, suggestion: str
) -> None:
    head_node = 'head=$(srun -N1 -n1 -w "$first" hostname --ip-address)\n'
    result = submit(folder, f"#!/bin/bash\n#SBATCH {header}\nmodule load x\n{head_node}{line}\necho done\n")
    assert result.exit_code == 2 and "there is no `slurm-ft run` in job.sbatch" in result.stderr
    assert suggestion in result.stderr.partition("hint: ")[2]


REQUEUES = """trap 'kill $child; again=1' USR1
srun python a.py &
child=$!
wait $child
if [ $again ]; then scontrol requeue $SLURM_JOB_ID; fi  # once; then no more
"""
IN_CONTAINER = """srun -u shifter --image=x \\
  bash -c "
  . vars.sh
  python a.py $args
  "
"""
LIST = "ARGS=(\n  --nproc_per_node 4  # GPUs\n  --nnodes 2\n)\ntorchrun ${ARGS[@]} a.py ${MODEL[@]}"
TEXT = 'export RUN="python -u -m torch.distributed.run \\\n --nproc_per_node 4"\nsrun $RUN -m pkg.main'


@pytest.mark.parametrize(
    ("header", "lines", "suggestion"),
    [
        ("-N 1 --gpus-per-node=4", "python a.py", "exec slurm-ft run --ranks-per-node 1 -- python a.py"),
        ("-N 2 --gres=gpu:4", "srun python a.py",
         "exec slurm-ft run --nodes-per-replica 2 --ranks-per-node 1 -- python a.py"),
        ("-N 2 --gpus-per-node=4 --ntasks-per-gpu=1", "srun python a.py",
         "exec slurm-ft run --nodes-per-replica 2 -- python a.py"),
        ("-N 2 --gpus=8 --gpus-per-task=2", "srun python a.py",
         "exec slurm-ft run --nodes-per-replica 2 --ranks-per-node 2 -- python a.py"),
        ("-N 2 --gpus-per-node=4", "srun -N 1 -n 1 -w $one ray start --block &\npython a.py",
         "exec slurm-ft run --replicas 1 --ranks-per-node 1 -- python a.py"),
        ("-N 1 --gpus=8", "/env/accelerate launch --config_file f.yaml a.py",
         "exec slurm-ft run --ranks-per-node 1 -- /env/accelerate launch --config_file f.yaml a.py"),
        ("-N 2 --gpus-per-node=4", "deepspeed --hostfile hosts a.py --deepspeed z.json",
         "exec slurm-ft run --nodes-per-replica 2 -- python a.py --deepspeed z.json"),
        ("-N 2 --gpus-per-node=4", "mpirun -np 8 --bind-to none python a.py",
         "exec slurm-ft run --nodes-per-replica 2 -- python a.py"),
        ("-N 1 --gpus-per-node=4", "torchrun --nnodes=$SLURM_NNODES --nproc_per_node=4 a.py",
         "exec slurm-ft run --nodes-per-replica $SLURM_JOB_NUM_NODES -- python a.py"),
        ("-N 2 --gpus-per-node=4", LIST, "exec slurm-ft run --nodes-per-replica 2 -- python a.py ${MODEL[@]}"),
        ("-N 1 --gpus-per-node=4", TEXT, "exec slurm-ft run -- python -u -m pkg.main"),
        ("-N 1", "torchrun $GIVEN a.py", "exec slurm-ft run -- python a.py"),
        ("-N 1 --gpus=2", "uv sync\nuv run torchrun --nproc_per_node 2 a.py\nconda deactivate",
         "exec slurm-ft run --ranks-per-node 1 -- uv run torchrun --nproc_per_node 2 a.py"),
        ("-N 1", "numactl -N 0 python a.py", "exec slurm-ft run -- numactl -N 0 python a.py"),
        ("-N 1 --ntasks-per-node=4 --gpus-per-node=4", IN_CONTAINER,
         'exec slurm-ft run -- shifter --image=x bash -c "\n  . vars.sh\n  python a.py $args\n  "'),
        ("-N 1", "trap 'rm -r $TMP' EXIT\npython a.py", "slurm-ft run -- python a.py"),
        ("-N 1 --signal=B:USR1@300", REQUEUES, "exec slurm-ft run -- python a.py"),
    ],
)  # fmt: skip
def test_suggestion_starts_the_same_processes(folder: Path, header: str, lines: str, suggestion: str) -> None:
    stderr = submit(folder, f"#!/bin/bash\n#SBATCH {header}\n{lines}\n").stderr
    assert stderr.partition("hint: write in its place: ")[2] == f"{suggestion}\n"


def test_suggestion_mentions_srun_container_options(folder: Path) -> None:
    stderr = submit(folder, "#!/bin/bash\n#SBATCH -N 1\nsrun --container-image=a/b:1 python a.py\n").stderr
    assert "have no --container-image: put the container in front of the program" in stderr


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("srun python train.py\npython evaluate.py\nsrun hostname", "slurm-ft run -- python train.py"),
        (
            "cat > job.sh <<'EOF'\npython no.py\nEOF\nsrun sleep 6",
            "line 6 would run without fault tolerance: `srun sleep 6`",
        ),
        (
            "for seed in 1 2; do\n  srun python t.py $seed\ndone",
            "write in its place: slurm-ft run -- python t.py $seed\n",
        ),
        ("for i in 0 1; do\n  GPU=$i python t.py $i &\ndone\nwait", "make the loop a job array, with #SBATCH --array"),
        (
            "for n in $nodes; do\n  srun -w $n torchrun t.py &\ndone",
            "write in place of the loop that starts it on each",
        ),
        ("python pretrain.py $1\npython test.py $1", "write in its place: slurm-ft run -- python pretrain.py $1\n"),
        ("srun python t.py\nsource deactivate", "slurm-ft run -- python t.py"),
    ],
)
def test_training_command_is_identified(folder: Path, lines: str, expected: str) -> None:
    assert expected in submit(folder, f"#!/bin/bash\n#SBATCH -N 1\n{lines}\n").stderr


def test_suggestion_is_accepted(folder: Path) -> None:
    refused = submit(folder, "#!/bin/bash\n#SBATCH -N 2\nsrun python train.py\n")
    line = refused.stderr.partition("in its place: ")[2]
    assert submit(folder, f"#!/bin/bash\n#SBATCH -N 2\n{line}").exit_code == 0


@pytest.mark.parametrize(
    ("header", "launch", "expected"),
    [
        (
            "-N 4",
            "--replicas 4 --nodes-per-replica=2 -- python a.py",
            "asks Slurm for 4 nodes, and its replicas need 8",
        ),
        ("-N 4", "--replica 4 -- python a.py", "line 3: No such option"),
        ("-N 1 --gres=gpu:4", "-- torchrun --nproc_per_node 4 a.py", "each rank would run its own `torchrun`"),
        (
            "-N 1",
            '--ranks-per-node 2 --env "A=b c" -- accelerate launch a.py',
            "each rank would run its own `accelerate`",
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
    assert f"--run-dir={folder}/{run_dir}" in result.stdout and "--nodes" not in result.stdout, result.stderr


def test_unsupervised_duplicate_command_causes_a_warning(folder: Path) -> None:
    text = "#!/bin/bash\n#SBATCH -N 1\nif [ $1 ]; then\n  {} a.py --resume\nelse\n  slurm-ft run -- python a.py\nfi\n"
    assert (
        "line 4 starts the same program without slurm-ft: `srun p" in submit(folder, text.format("srun python")).stderr
    )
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
        ("srun bash inner.sh 3", "torchrun a.py", "run --nodes-per-replica 2 --ranks-per-node 1 -- bash inner.sh 3"),
        ("bash inner.sh 3", "x=1\nsrun python a.py $1", "inner.sh: line 2 would run without fault tolerance"),
        (". ./inner.sh", "srun python a.py", "inner.sh: line 1 would run without fault tolerance"),
        ("bash inner.sh", "bash job.sbatch", "`job.sbatch` may contain it"),
    ],
)
def test_called_script_is_checked(folder: Path, outer: str, inner: str, expected: str) -> None:
    (folder / "inner.sh").write_text(inner)
    assert expected in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --gpus-per-node=4\n{outer}\n").stderr


def test_commands_are_read_with_their_continuation_lines() -> None:
    text = "a \\\n  b\n# c \\\n\nd 'e  f'\n"
    assert list(launch_line.commands(text)) == [(1, "a b"), (5, "d 'e  f'")]
