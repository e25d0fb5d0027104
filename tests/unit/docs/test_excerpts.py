"""The code that a section quotes from a template matches that template."""

import re
from pathlib import Path

import pytest

from slurm_ft.cli import templates

DOCS = Path(__file__).parents[3] / "docs"


@pytest.mark.parametrize(
    ("page", "heading", "template"),
    [("own-loop.md", "With checkpoints", "train_keep.py"), ("trainer.md", "On Slurm", "train_lightning.py")],
)
def test_excerpts_match_their_template(page: str, heading: str, template: str) -> None:
    section = (DOCS / page).read_text().partition(f"## {heading}\n")[2].partition("\n##")[0]
    excerpts = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    assert excerpts
    for excerpt in excerpts:
        assert excerpt in templates.text(template)
