"""The `slurm-ft docs` command."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from typing import NamedTuple

import click

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.util.installation import MANUAL
from slurm_ft.util.spelling import require_known


class Heading(NamedTuple):
    line: int
    level: int
    title: str

    @property
    def anchor(self) -> str:
        """The name of the section in links."""
        return re.sub(r"[^\w\- ]", "", self.title).strip().lower().replace(" ", "-")


def page_names() -> list[str]:
    return sorted(path.stem for path in MANUAL.glob("*.md"))


def _contents() -> dict[str, list[str]]:
    """Returns the pages of each part of the manual, from the table at the end of its first page."""
    rows = re.findall(r"^\| ([^|]+) \| (\[.*) \|$", read("index", "contents"), re.MULTILINE)
    return {part: re.findall(r"\(([\w-]+)\.md\)", links) for part, links in rows}


def read(page: str, section: str = "") -> str:
    """Returns a page, or one section with its subsections. Raises UsageError if there is none of that name."""
    require_known("page", page, page_names())
    lines = (MANUAL / f"{page}.md").read_text(encoding="utf-8").splitlines(keepends=True)
    if not section:
        return "".join(lines)
    headings = list(_headings(lines))
    anchors = [heading.anchor for heading in headings]
    require_known("section", section, anchors)
    first = next(heading for heading in headings if heading.anchor == section)
    ends = (heading.line for heading in headings if heading.line > first.line and heading.level <= first.level)
    return "".join(lines[first.line : next(ends, None)])


def _headings(lines: list[str]) -> Iterator[Heading]:
    in_code = False
    for number, line in enumerate(lines):
        if line.startswith("```"):
            in_code = not in_code
        elif not in_code and (match := re.match(r"(#+) (.*)", line)):
            yield Heading(number, len(match[1]), match[2])


def _print_contents() -> None:
    width = max(map(len, page_names()))
    for part, names in _contents().items():
        click.echo(part)
        for name in names:
            title = next(_headings(read(name).splitlines())).title
            click.echo(f"  {name:<{width}}  {title}")
    common.print_message(f"the pages are Markdown files in {MANUAL}")


def _complete(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in page_names() if name.startswith(incomplete)]


@common.command("docs", examples=("slurm-ft docs", "slurm-ft docs settings timeouts"))
@click.argument("page", required=False, metavar="[PAGE]", shell_complete=_complete)
@click.argument("section", required=False, metavar="[SECTION]")
def docs_command(page: str | None, section: str | None) -> None:
    """Show a page of the manual, or one of its sections.

    Without PAGE, lists the pages. PAGE can also be a link from another page, such as `settings.md#timeouts`.
    """
    if not page_names():
        raise UsageError("this copy of slurm-ft has no manual", "run the command where you submitted the run")
    if page is None:
        _print_contents()
        return
    file, _, anchor = page.partition("#")
    text = read(file.removeprefix("docs/").removesuffix(".md"), section or anchor).rstrip()
    if sys.stdout.isatty():
        click.echo_via_pager(text)
    else:
        click.echo(text)
