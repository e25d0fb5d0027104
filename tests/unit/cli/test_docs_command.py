"""`slurm-ft docs`."""

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli, docs

LINK = "page.md#one-part"
PAGE = "# Title\n\n## One `part`\n\n```sh\n# a comment\n```\n\n### Inner\n\ntext\n\n## Last\n\nend\n"
INDEX = """# Start

## Contents

| Section | Pages |
| --- | --- |
| Guide | [Title](page.md), [Start](index.md) |
"""


@pytest.fixture(autouse=True)
def manual(tmp_path, monkeypatch):
    (tmp_path / "page.md").write_text(PAGE)
    (tmp_path / "index.md").write_text(INDEX)
    monkeypatch.setattr(docs, "MANUAL", tmp_path)
    return tmp_path


def call(*arguments):
    return CliRunner().invoke(cli, ["docs", *arguments])


def test_lists_the_pages_and_prints_one():
    assert call().stdout == "Guide\n  page   Title\n  index  Start\n"
    assert call("page").stdout == PAGE


@pytest.mark.parametrize("arguments", [("page", "one-part"), (LINK,), (f"docs/{LINK}",)])
def test_a_section_includes_its_subsections(arguments):
    assert call(*arguments).stdout == "## One `part`\n\n```sh\n# a comment\n```\n\n### Inner\n\ntext\n"


def test_the_last_section_ends_with_the_page():
    assert call("page", "last").stdout == "## Last\n\nend\n"


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (("pgae",), "did you mean `page`?"),
        (("../elsewhere",), "pages: index, page"),
        (("page", "zzz"), "sections: title, one-part, inner, last"),
    ],
)
def test_an_unknown_name_gets_a_hint(arguments, hint):
    result = call(*arguments)
    assert result.exit_code == 2
    assert hint in result.stderr


def test_a_copy_without_the_manual_says_so(manual):
    for page in manual.iterdir():
        page.unlink()
    assert "has no manual" in call().stderr
