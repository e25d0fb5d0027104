"""The example training scripts are copied with their sbatch scripts, and match the docs."""

from __future__ import annotations

import difflib
from pathlib import Path

from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.cli.templates import program, text
from tests.support.manual_diff import AFTER, PAGE


def test_the_diff_of_the_page_results_in_train_ddp() -> None:
    code = program("train_ddp").partition('"""\n\n')[2]
    assert AFTER.splitlines() == [line for line in code.splitlines() if not line.startswith("#")]


def test_the_page_shows_the_loop_of_train_diloco() -> None:
    loop = PAGE.partition("## DiLoCo")[2].partition("```python\n")[2].partition("```")[0]
    assert "with DiLoCo(" in loop and loop in text("train_diloco.py")


def test_the_page_shows_what_is_different_in_train_fsdp() -> None:
    ddp = program("train_ddp")
    fsdp = program("train_fsdp")
    lines = difflib.ndiff(ddp.partition("STEPS =")[2].splitlines(True), fsdp.partition("STEPS =")[2].splitlines(True))
    changed = [line for line in lines if line[0] in "+-"]
    assert changed[0] == "- model = DistributedDataParallel(model)\n"
    assert "".join(line[2:] for line in changed[1:]) in PAGE


def test_a_training_script_comes_with_its_sbatch_script_and_is_never_overwritten(tmp_path: Path) -> None:
    def copy(*args: str) -> str:
        result = CliRunner().invoke(cli, ["templates", "copy", *args])
        assert result.exit_code == 0, result.output
        return result.stderr

    copy("train_ddp", str(tmp_path))
    assert (tmp_path / "train_ddp.sbatch").read_text() == text("train_ddp")
    script = tmp_path / "train_ddp.py"
    assert script.read_text() == program("train_ddp")
    script.write_text("mine")
    assert "was not changed" in copy("train_ddp", str(tmp_path / "other.sbatch"))
    assert script.read_text() == "mine" and (tmp_path / "other.sbatch").exists()


def test_each_training_script_is_run_by_its_sbatch_script() -> None:
    for name in ("train_ddp", "train_fsdp"):
        assert f"exec slurm-ft run -- python {name}.py" in text(name)
