"""Generates man pages from the click commands: `python -m slurm_ft.cli.manpages FOLDER`.

Writes FOLDER/man1/slurm-ft.1 and one page per command. The pages contain no date, so the output is reproducible.
scripts/dev/make_docs shares the functions that inspect commands.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from slurm_ft import __version__, env, errors
from slurm_ft.cli.app import COMMANDS, cli
from slurm_ft.cli.option_groups import option_groups
from slurm_ft.observe.text import exit_meaning
from slurm_ft.settings import config


def every_command() -> Iterator[tuple[str, click.Command]]:
    """Yields (name, command) for every command, including subcommands such as `templates copy`."""
    context = click.Context(cli)
    for name in COMMANDS:
        command = cli.get_command(context, name)
        assert command is not None
        yield name, command
        if isinstance(command, click.Group):
            yield from ((f"{name} {verb}", item) for verb, item in command.commands.items())


def synopsis(name: str, command: click.Command) -> str:
    """Returns a usage line such as `slurm-ft logs [OPTIONS] [RUN]`."""
    arguments = [_argument_metavar(item) for item in command.params if isinstance(item, click.Argument)]
    if isinstance(command, click.Group):
        arguments.append("|".join(command.commands))
    return " ".join(["slurm-ft", name, *(["[OPTIONS]"] if options(command) else []), *arguments])


def _argument_metavar(item: click.Argument) -> str:
    if item.metavar:
        return item.metavar
    return "-- COMMAND..." if item.nargs == -1 else (item.name or "").upper()


def options(command: click.Command) -> list[click.Option]:
    return [item for item in command.params if isinstance(item, click.Option)]


def option_names(item: click.Option) -> str:
    """Returns an option's signature, such as `-A, --account TEXT` or `--zygote/--no-zygote`."""
    names = "/".join([", ".join(sorted(item.opts, key=len)), *item.secondary_opts])
    return names if item.is_flag else f"{names} {_option_metavar(item)}"


def option_help(item: click.Option) -> tuple[str, str]:
    """Returns an option's help text and its default ('' if not shown)."""
    content = re.sub(r" *\[default: (.*)\]$", r" Default: \1.", " ".join((item.help or "").split()))
    if item.required:
        content += " Required."
    shown = item.show_default and item.default is not None and not content.endswith(" Required.")
    return content.strip(), _default_text(item) if shown else ""


def paragraphs(command: click.Command) -> list[list[str]]:
    """Returns the lines of each help paragraph. Only preformatted paragraphs have more than one."""
    return [_lines(text) for text in inspect.cleandoc(command.help or "").split("\n\n")]


def _lines(paragraph: str) -> list[str]:
    first, *rest = paragraph.splitlines() or [""]
    return rest if first == "\b" else [" ".join(paragraph.split())]


def examples(command: click.Command) -> list[str]:
    lines = inspect.cleandoc(command.epilog or "").splitlines()
    return [line.strip() for line in lines if line.startswith("  ")]


def _default_text(item: click.Option) -> str:
    """Returns the default as text; for `--x/--no-x`, the flag that is the default."""
    if item.secondary_opts:
        return (item.opts if item.default else item.secondary_opts)[0]
    return str(item.default)


def _option_metavar(item: click.Option) -> str:
    if item.metavar:
        return item.metavar
    return "|".join(item.type.choices) if isinstance(item.type, click.Choice) else item.type.name.upper()


def text(content: str) -> str:
    """Escapes one line of text for roff."""
    escaped = content.replace("\\", "\\e").replace("-", "\\-")
    # Code in back-ticks is shown bold, as man pages have it.
    escaped = re.sub(r"`([^`]+)`", r"\\fB\1\\fR", escaped)
    return "\\&" + escaped if escaped.startswith((".", "'")) else escaped


def page(name: str, command: click.Command) -> str:
    """Returns the man page of a command or subcommand."""
    title = f"slurm-ft-{name.replace(' ', '-')}"
    description = paragraphs(command)
    line = COMMANDS[name] if name in COMMANDS else description[0][0]
    lines = [*_head(title, line), ".SH SYNOPSIS", f".B {text(synopsis(name, command))}"]
    lines += [".SH DESCRIPTION", *(part for content in description for part in _paragraph(content))]
    if options(command):
        lines += [".SH OPTIONS", *_terms([("-h, --help", "Show the help and exit.")])]
        for heading, group in option_groups(command).items():
            lines += [*([f".SS {text(heading)}"] if heading else []), *_options(group)]
    if shown := examples(command):
        lines += [".SH EXAMPLES", ".nf", *map(text, shown), ".fi"]
    others = ["slurm-ft", *(f"slurm-ft-{other}" for other in _relatives(name, command))]
    lines += [".SH SEE ALSO", ", ".join(f"\\fB{text(title)}\\fR(1)" for title in others)]
    return "\n".join(lines) + "\n"


def overview() -> str:
    """Returns slurm-ft(1), which lists commands, variables and exit codes."""
    lines = [*_head("slurm-ft", "fault-tolerant PyTorch training inside one Slurm allocation")]
    lines += [".SH SYNOPSIS", ".B slurm\\-ft", "COMMAND [OPTIONS]", ".SH COMMANDS"]
    lines += _terms((f"slurm-ft-{name}", line) for name, line in COMMANDS.items())
    variables = (item for item in (*env.VARIABLES, *config.VARIABLES) if item.set_by == "user")
    lines += [".SH ENVIRONMENT", *_terms((item.name, item.meaning) for item in variables)]
    codes = sorted(value for name, value in vars(errors).items() if name.startswith("EXIT_"))
    rows = [(str(code), exit_meaning(code)) for code in codes]
    lines += [".SH EXIT STATUS", *_terms([*rows, ("128 + n", "killed by signal n")])]
    lines += [".SH EXAMPLES", ".nf", *map(text, examples(cli)), ".fi"]
    return "\n".join(lines) + "\n"


def pages() -> dict[str, str]:
    """Returns all pages by file name."""
    command_pages = {f"slurm-ft-{name.replace(' ', '-')}.1": page(name, command) for name, command in every_command()}
    return {"slurm-ft.1": overview(), **command_pages}


def write(folder: Path) -> list[Path]:
    """Writes all pages under `folder`, which can go on MANPATH, and returns their paths."""
    section = folder / "man1"
    section.mkdir(parents=True, exist_ok=True)
    written = []
    for name, roff in pages().items():
        (section / name).write_text(roff, encoding="utf-8")
        written.append(section / name)
    return written


def _head(title: str, line: str) -> list[str]:
    upper = text(title.upper())
    return [
        f'.TH "{upper}" 1 "" "slurm\\-ft {__version__}" "User Commands"',
        ".SH NAME",
        f"{text(title)} \\- {text(line)}",
    ]


def _paragraph(lines: list[str]) -> list[str]:
    return [".PP", ".nf", *map(text, lines), ".fi"] if len(lines) > 1 else [".PP", *map(text, lines)]


def _options(group: Iterable[click.Option]) -> list[str]:
    rows = []
    for item in group:
        content, default = option_help(item)
        rows.append((option_names(item), f"{content} Default: {default}.".strip() if default else content))
    return _terms(rows)


def _terms(rows: Iterable[tuple[str, str]]) -> list[str]:
    return [line for term, content in rows for line in (".TP", f".B {text(term)}", text(content or "-"))]


def _relatives(name: str, command: click.Command) -> list[str]:
    """Returns the page names of a command's parent group and subcommands."""
    above = [name.partition(" ")[0]] if " " in name else []
    below = [f"{name}-{verb}" for verb in command.commands] if isinstance(command, click.Group) else []
    return above + below


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: python -m slurm_ft.cli.manpages FOLDER")
    write(Path(sys.argv[1]))


if __name__ == "__main__":
    main()
