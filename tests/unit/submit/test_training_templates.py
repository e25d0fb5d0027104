"""The example training scripts are copied with their sbatch scripts, and match the docs."""

from __future__ import annotations

import difflib
import textwrap
from pathlib import Path

from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.cli.templates import program, text

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "replicas.md").read_text()


def as_code_block(code: str) -> str:
    """Indents code as in a Markdown page."""
    return textwrap.indent(code, "    ")


def test_the_page_shows_train_ddp_and_what_is_different_in_train_fsdp() -> None:
    ddp = program("train_ddp")
    fsdp = program("train_fsdp")
    assert as_code_block(ddp) in PAGE
    lines = difflib.ndiff(ddp.partition("STEPS =")[2].splitlines(True), fsdp.partition("STEPS =")[2].splitlines(True))
    changed = [line for line in lines if line[0] in "+-"]
    assert changed[0] == "- model = DistributedDataParallel(model)\n"
    assert as_code_block("".join(line[2:] for line in changed[1:])) in PAGE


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
