"""How a script is read: as sbatch reads it, and as people and their editors write it."""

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


# --- sbatch's own lines ---------------------------------------------------------------------------------------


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
def test_options_are_those_that_getopt_finds(line: str, options: dict[str, str]) -> None:
    assert sbatch_lines.parse_options(sbatch_lines.split_line(line)) == options


def test_an_indented_comment_or_an_empty_line_does_not_end_the_head_of_a_script(folder: Path) -> None:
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
def test_tasks_are_added_only_where_a_script_says_nothing_of_them(folder: Path, line: str) -> None:
    assert "--ntasks-per-node=1" not in submit(folder, f"#!/bin/bash\n#SBATCH {line}\n{RUN}").stdout
    assert "--ntasks-per-node=1" in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 -c 7\n{RUN}").stdout


def test_sbatchs_own_variables_stand_above_the_lines_and_nothing_is_laid_over_them(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = {"SBATCH_SIGNAL": "B:USR1@300", "SBATCH_NO_REQUEUE": "", "SBATCH_JOB_NAME": "mine", "SBATCH_TIMELIMIT": "2"}
    for name, value in said.items():
        monkeypatch.setenv(name, value)
    result = submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --time=60 --signal=B:USR2@120\n{RUN}")
    call = result.stdout.splitlines()[-1]
    assert call == "sbatch --parsable --ntasks-per-node=1 --no-kill --open-mode=append job.sbatch"
    assert "SLURM_FT_SIGNAL=B:USR1@300" in result.stdout and "runs/mine-%j" in result.stdout
    assert "the time limit is 120 s and the run is warned 300 s before it" in result.stderr


def test_lines_below_a_command_are_passed_over_with_a_word(folder: Path) -> None:
    result = submit(folder, f"#!/bin/bash\nset -euo pipefail\n#SBATCH --nodes=2\n{RUN}")
    assert result.exit_code == 0 and "--nodes" not in result.stdout
    assert "line 3: sbatch stops reading at the first command, `set -euo pipefail` in line 2" in result.stderr


# --- what is a script -----------------------------------------------------------------------------------------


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
def test_a_job_script_is_told_from_a_program(folder: Path, text: str, is_script: bool) -> None:
    (folder / "file").write_text(text)
    assert (script.find(["file"]) is not None) is is_script


HEADER = b"#!/bin/bash\n#SBATCH --nodes=3\n"


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"\xef\xbb\xbf" + HEADER, "a byte order mark"),
        (HEADER.decode().encode("utf-16"), "UTF-16"),
        (b"\n" + HEADER, "does not begin with `#!`"),
        (b"#SBATCH --nodes=3\nslurm-ft run -- true\n", "write `#!/bin/bash` as its first line"),
        (HEADER.replace(b"\n", b"\r\n"), "line ends of Windows"),
        (HEADER.replace(b"\n", b"\r"), "line ends of an old Mac"),
        (HEADER.decode().encode("utf-16-le"), "UTF-16"),
        (HEADER + b"x\0\n", "a NUL character in line 3"),
        (b"", "is empty"),
    ],
)
def test_what_sbatch_refuses_as_it_was_saved_is_refused_with_the_way_to_mend_it(
    folder: Path, content: bytes, says: str
) -> None:
    result = submit(folder, content)
    assert result.exit_code == 2 and says in result.stderr and "hint: " in result.stderr


@pytest.mark.parametrize(
    "line",
    ["#  SLURM_FT --replicas=2", "# SLURM_FT \u2013replicas=2", "# SLURM_FT \u2014\u2014replicas=2",
     "# SLURM_FT: --replicas=2",
     "# slurm_ft --replicas=2", "  # SLURM_FT\u00a0--replicas=2", "#SLURM_FT --replicas=2", "#slurm-ft --replicas=2"],
)  # fmt: skip
def test_our_lines_are_read_however_they_were_typed(folder: Path, line: str) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH --nodes=3\n{line}\n{RUN}")
    assert "SLURM_FT_LINES=--replicas=2 " in result.stdout, result.stderr


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("# SLURM_FT replicas=2", "line 3: `replicas=2` is no option; write `# SLURM_FT --replicas=2`"),
        ("# SLURM_FT --env \u201cA=b c\u201d", "line 3: it has curly quotes"),
        ("#SBATCH \u2013nodes=2", "line 3: `\u2013nodes=2` begins with a word processor's dash; write `--nodes=2`"),
    ],
)
def test_a_line_that_cannot_be_read_is_named(folder: Path, line: str, says: str) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH --nodes=3\n{line}\n{RUN}")
    assert (result.exit_code, says in result.stderr) == (2, True), result.stderr


def test_a_script_with_nothing_but_a_wrong_line_is_one_all_the_same(folder: Path) -> None:
    result = submit(folder, f"#!/bin/bash\n# SLURM_FT replicas=2\n{RUN}")
    assert (result.exit_code, "line 2: `replicas=2` is no option" in result.stderr) == (2, True), result.output


def test_prose_about_us_is_no_line_for_us(folder: Path) -> None:
    text = f"#!/bin/bash\n#SBATCH -N 1\n# slurm_ft starts the ranks\n## SLURM_FT --replicas=9\n{RUN}"
    assert "SLURM_FT_LINES=''" in submit(folder, text).stdout


def test_no_line_of_a_script_makes_the_reader_fail() -> None:
    """Any text is read, or refused with the number of its line."""
    dice = random.Random(7)
    pieces = [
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
        text = "#!/bin/bash\n" + "".join(dice.choices(pieces, k=12))
        try:
            found = script.parse(text, Path("s"))
        except script.UsageError as error:
            assert "s, line " in error.message
        else:
            assert found.components >= 1


# --- scripts without `slurm-ft run` ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("header", "line", "write"),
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
def test_a_script_that_starts_its_program_alone_is_refused_with_the_line_to_write(
    folder: Path, header: str, line: str, write: str
) -> None:
    head_node = 'head=$(srun -N1 -n1 -w "$first" hostname --ip-address)\n'
    result = submit(folder, f"#!/bin/bash\n#SBATCH {header}\nmodule load x\n{head_node}{line}\necho done\n")
    assert result.exit_code == 2 and "there is no `slurm-ft run` in job.sbatch" in result.stderr
    assert write in result.stderr.partition("hint: ")[2]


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
    ("header", "lines", "write"),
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
def test_the_line_to_write_starts_the_processes_that_the_script_starts(
    folder: Path, header: str, lines: str, write: str
) -> None:
    stderr = submit(folder, f"#!/bin/bash\n#SBATCH {header}\n{lines}\n").stderr
    assert stderr.partition("hint: write in its place: ")[2] == f"{write}\n"


def test_a_container_of_sruns_is_no_part_of_the_line_to_write_and_that_is_said(folder: Path) -> None:
    stderr = submit(folder, "#!/bin/bash\n#SBATCH -N 1\nsrun --container-image=a/b:1 python a.py\n").stderr
    assert "have no --container-image: put the container in front of the program" in stderr


@pytest.mark.parametrize(
    ("lines", "says"),
    [
        ("srun python train.py\npython evaluate.py\nsrun hostname", "slurm-ft run -- python train.py"),
        ("cat > job.sh <<'EOF'\npython no.py\nEOF\nsrun sleep 6", "line 6 starts, `srun sleep 6`"),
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
def test_the_line_that_trains_is_told_from_those_around_it(folder: Path, lines: str, says: str) -> None:
    assert says in submit(folder, f"#!/bin/bash\n#SBATCH -N 1\n{lines}\n").stderr


def test_the_line_to_write_is_a_script_that_is_taken(folder: Path) -> None:
    refused = submit(folder, "#!/bin/bash\n#SBATCH -N 2\nsrun python train.py\n")
    line = refused.stderr.partition("in its place: ")[2]
    assert submit(folder, f"#!/bin/bash\n#SBATCH -N 2\n{line}").exit_code == 0


@pytest.mark.parametrize(
    ("header", "launch", "says"),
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
def test_what_the_scripts_own_run_would_refuse_in_the_job_is_refused_before_it(
    folder: Path, header: str, launch: str, says: str
) -> None:
    result = submit(folder, f"#!/bin/bash\n#SBATCH {header}\nexec slurm-ft run {launch}\n")
    assert (result.exit_code, says in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize(
    ("launch", "run_dir"),
    [
        ("--name mine --replicas $N -- torchrun a.py", "runs/mine-%j"),
        ("--run-dir=out/%j --ranks-per-node ${N} --spares 1 -- torchrun a.py", "out/%j"),
        ("--name=$NAME --ranks-per-node 1 -- torchrun a.py 'b", "runs/job-%j"),
    ],
)
def test_the_scripts_own_run_says_where_to_look_and_what_the_shell_works_out_is_left_to_it(
    folder: Path, launch: str, run_dir: str
) -> None:
    gpus = "--gpus-per-node=4" if "ranks" in launch else ""
    result = submit(folder, f"#!/bin/bash\n#SBATCH -N 2 {gpus}\nslurm-ft run {launch}\n")
    assert f"--run-dir={folder}/{run_dir}" in result.stdout and "--nodes" not in result.stdout, result.stderr


def test_the_same_program_without_slurm_ft_in_another_line_is_told(folder: Path) -> None:
    text = "#!/bin/bash\n#SBATCH -N 1\nif [ $1 ]; then\n  {} a.py --resume\nelse\n  slurm-ft run -- python a.py\nfi\n"
    assert (
        "line 4 starts the same program without slurm-ft: `srun p" in submit(folder, text.format("srun python")).stderr
    )
    assert submit(folder, text.format("slurm-ft run -- python")).stderr == ""


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (f"#!/bin/bash\n#SBATCH -N 1 -W\n{RUN}", "has --wait: its run is shown when it is over"),
        ("#!/usr/bin/env python3\n#SBATCH -N 1\nimport torch\n", "ends in `exec slurm-ft run -- python job.sbatch`"),
    ],
)
def test_what_a_script_keeps_from_being_looked_after_or_shown_is_told(folder: Path, text: str, says: str) -> None:
    result = submit(folder, text)
    assert (result.exit_code, says in result.stderr) == (0, True), result.stderr


def test_where_a_second_script_may_start_the_run_a_warning_is_enough(folder: Path) -> None:
    text = "#!/bin/bash\n#SBATCH -N 2\nsrun bash inner.sh 3\n"
    result = submit(folder, text)
    assert result.exit_code == 0 and "`inner.sh` may hold it" in result.stderr
    (folder / "inner.sh").write_text(RUN)
    assert submit(folder, text).stderr == ""


@pytest.mark.parametrize(
    ("outer", "inner", "says"),
    [
        ("srun bash inner.sh 3", "torchrun a.py", "in job.sbatch: nothing would look after what line 3 starts"),
        ("srun bash inner.sh 3", "torchrun a.py", "run --nodes-per-replica 2 --ranks-per-node 1 -- bash inner.sh 3"),
        ("bash inner.sh 3", "x=1\nsrun python a.py $1", "inner.sh: nothing would look after what line 2 starts"),
        (". ./inner.sh", "srun python a.py", "inner.sh: nothing would look after what line 1 starts"),
        ("bash inner.sh", "bash job.sbatch", "`job.sbatch` may hold it"),
    ],
)
def test_the_line_of_a_second_script_is_found(folder: Path, outer: str, inner: str, says: str) -> None:
    (folder / "inner.sh").write_text(inner)
    assert says in submit(folder, f"#!/bin/bash\n#SBATCH -N 2 --gpus-per-node=4\n{outer}\n").stderr


def test_commands_are_read_with_their_continuation_lines() -> None:
    text = "a \\\n  b\n# c \\\n\nd 'e  f'\n"
    assert list(launch_line.commands(text)) == [(1, "a b"), (5, "d 'e  f'")]
