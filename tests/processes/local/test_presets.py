"""A program with its own loop and checkpoints resumes from its newest complete one, without a changed line."""

import json
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe.ledger import ledger_of
from tests.processes.local.running import PYTHON, Run
from tests.support.own_checkpoints import PROGRAM, assert_right_model, both_ranks_wait, order_kills, starts

pytest.importorskip("torch")
pytestmark = pytest.mark.compares
LONG = pytest.mark.long
RESTARTS = ("--restarts-in-place=9", "--timeout=backoff=0")
TWO_RANKS = ("--replicas=1", "--ranks-per-node=2", *RESTARTS)
LOAD = "--resume-args=--load {checkpoint}"


def program(run: Run, style: str, *arguments: str) -> tuple[str, ...]:
    return (PYTHON, PROGRAM, style, str(run.folder / "out"), *arguments)


def saved_steps(run: Run) -> list[int]:
    return [event.data["step"] for event in run.events(Kind.CHECKPOINT_ENDED) if event.data.get("complete")]


def test_file_that_is_overwritten_in_place_survives_a_kill_in_mid_write(run: Run) -> None:
    order_kills(run.folder, "write-10-0", "step-13-1")
    options = ("--checkpoints=ckpt.pt", LOAD, "--require-protection", "--rehearse")
    run.start(*TWO_RANKS, *options, command=program(run, "file"))
    code, output = run.ended()
    assert code == 0
    assert starts(run.folder) == [0, 5, 5, 10]
    assert output.count("is verified") == 3 and output.count("rehearsal: the resume from step 5 is verified") == 1
    assert_right_model(run.folder)
    assert saved_steps(run) == [5, 10, 15, 20]
    report = run.call("report", str(run.paths.root)).stdout
    assert "updates lost: 9" in report
    status = json.loads(run.call("status", str(run.paths.root), "--json").stdout)
    assert status["training"]["protection"]["failed_node"] == "since_checkpoint"
    assert not any("started over" in text for text in ledger_of(run.paths).training.warnings.values())
    assert not list(run.paths.root.glob("preset/0/kept/*"))


@LONG
def test_directory_that_all_ranks_overwrite_is_never_resumed_with_mixed_steps(run: Run) -> None:
    order_kills(run.folder, "write-10-1")
    run.start(*TWO_RANKS, "--checkpoints=out/last", LOAD, command=program(run, "directory"))
    assert run.ended()[0] == 0
    assert starts(run.folder) == [0, 5]
    assert_right_model(run.folder)
    assert saved_steps(run) == [5, 10, 15, 20]


@LONG
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_megatron_conventions(run: Run, is_wrapped: bool) -> None:
    """The first job has a torn tracker, and exits early with code 0. The wrapper forwards no arguments."""
    order_kills(run.folder, "tracker-10-0")
    training = program(run, "tracker", "--train-iters", "20", "--exit-interval", "12", "--load", "none", "--finetune")
    exported = run.folder / "exported"
    script = f"{PYTHON} -c pass; {shlex.join(training)} && touch {shlex.quote(str(exported))}"
    command = ("bash", "-c", script) if is_wrapped else training
    run.start(*TWO_RANKS, "--preset=megatron", command=command)
    code, output = run.ended()
    assert code == 75 and "exited at step 12 of 20" in output
    assert not exported.exists()
    run.start(*TWO_RANKS, "--preset=megatron", command=command)
    assert run.ended()[0] == 0
    assert starts(run.folder) == [0, 5, 12]
    assert_right_model(run.folder)
    assert exported.exists() == is_wrapped


@LONG
def test_signal_saves_once_and_is_confirmed_behind_torchrun(run: Run) -> None:
    training = program(run, "tracker", "--train-iters=20", "--exit-signal-handler", "--wait-at=7")
    command = (str(Path(PYTHON).with_name("torchrun")), "--nproc-per-node=2", *training[1:])
    run.start("--preset=megatron", command=command)
    run.wait_until(lambda: both_ranks_wait(run.folder))
    run.head.send_signal(signal.SIGUSR2)
    assert run.ended()[0] == 75
    [save] = run.events(Kind.SAVE_ENDED)
    assert (save.data["complete"], save.data["step"]) == (True, 7)
    (run.folder / "go").touch()
    run.start("--preset=megatron", command=command)
    assert run.ended()[0] == 0
    assert starts(run.folder) == [0, 7]
    assert saved_steps(run) == [5, 7, 10, 15, 20]
    assert_right_model(run.folder)


@pytest.mark.parametrize(
    ("flaw", "message"),
    [("--ignore-load", "trains without the state"), pytest.param("--finetune", "has started over", marks=LONG)],
)
def test_program_that_starts_over_is_stopped_before_it_writes(run: Run, flaw: str, message: str) -> None:
    order_kills(run.folder, "step-12-0")
    options = ("--checkpoints=iter_{step}", "--resume-args=--load {directory}")
    run.start("--replicas=1", *RESTARTS, *options, command=program(run, "tracker", flaw))
    code, output = run.ended()
    assert code == 93 and message in output
    assert (run.folder / "out" / "latest_checkpointed_iteration.txt").read_text() == "10"
    assert saved_steps(run) == [5, 10]


@LONG
def test_manual_leads_from_no_options_to_a_verified_resume(run: Run) -> None:
    """A wrapper's next command runs neither at the rehearsal nor after a failed resume."""
    exported = run.folder / "exported"
    script = f"{shlex.join(program(run, 'file'))} && touch {shlex.quote(str(exported))}"
    run.start("--replicas=1", command=("bash", "-c", script))
    assert "pass --checkpoints ckpt.pt, and --resume-args" in run.ended()[1]
    shutil.rmtree(run.paths.root)
    exported.unlink()

    options = ("--replicas=1", *RESTARTS, "--checkpoints=ckpt.pt", "--rehearse")
    run.start(*options, "--resume-args=--resume {checkpoint}", command=("bash", "-c", script))
    code, output = run.ended()
    failure = output.partition("first failure: ")[2]
    assert "first failure: rehearsal" not in output
    assert code == 93 and f"added arguments `--resume {run.folder}/out/ckpt.pt`" in failure
    assert not exported.exists()

    run.start(*options, LOAD, command=("bash", "-c", script))
    code, output = run.ended()
    assert code == 0 and "the resume from step 5 is verified" in output
    assert_right_model(run.folder, ranks=1)


@LONG
def test_replicas_that_share_a_checkpoint_are_stopped(run: Run) -> None:
    run.start("--replicas=2", "--min-replicas=2", "--checkpoints=ckpt.pt", LOAD, command=program(run, "file"))
    code, output = run.ended()
    assert code == 93 and "ckpt.pt too" in output


@LONG
def test_wrapper_that_hides_the_training_ends_the_run(run: Run) -> None:
    training = shlex.join(program(run, "file", "--wait-at=2"))
    run.start("--checkpoints=ckpt.pt", LOAD, command=("bash", "-c", f"env -u PYTHONPATH -u SLURM_FT_ATTACH {training}"))
    code, output = run.ended()
    assert code == 93 and "could not add the resume arguments" in output
