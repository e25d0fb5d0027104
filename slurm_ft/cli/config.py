"""The `slurm-ft config` command."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.settings import config, presets


@common.command(
    "config", examples=("slurm-ft config --show-origin", "slurm-ft config --profile lumi-g"), cls=click.Command
)
@click.option("--show-origin", is_flag=True, help="Show the file or variable that set each value, and its source.")
@common.json_option
@click.option("--profiles", is_flag=True, help="List the bundled site profiles.")
@click.option("--profile", metavar="NAME", help="Print a bundled site profile.")
@click.option("--sample", is_flag=True, help="Print a sample settings file with every setting commented out.")
@click.option(
    "--slurm", is_flag=True, help="Show the Slurm version and whether queries use pyslurm or Slurm's commands."
)
def config_command(
    show_origin: bool, as_json: bool, profiles: bool, profile: str | None, sample: bool, slurm: bool
) -> None:
    """Show the effective settings for this user and directory.

    Precedence, highest first: options, environment variables, ./slurm-ft.toml, user file, site file, profile, defaults.
    """
    if profiles:
        for name in config.profiles():
            click.echo(f"{name:<18} {config.profile_text(name).splitlines()[0].lstrip('# ')}")
    elif profile:
        click.echo(config.profile_text(profile), nl=False)
    elif sample:
        click.echo(config.sample(), nl=False)
    elif slurm:
        _slurm(as_json)
    else:
        settings = config.settings(os.environ, Path.cwd())
        if as_json:
            common.print_json(_as_json(settings))
        else:
            click.echo("\n".join(_lines(settings, show_origin)))


def _slurm(as_json: bool) -> None:
    from slurm_ft.slurm.client import SlurmClient, choose
    from slurm_ft.slurm.commands import Commands

    release = "{}.{:02d}".format(*SlurmClient().version())
    choice = choose(Commands())
    if as_json:
        common.print_json({"schema": 1, "slurm": release, "reader": choice.reader.name, "why": choice.why})
    else:
        click.echo(f"Slurm {release}, queried through {choice.reader.name} ({choice.why})")


def _lines(settings: config.Settings, show_origin: bool) -> Iterator[str]:
    for key in config.KEYS:
        if items := settings.lists.get(key.name):
            yield f"{key.name} = ["
            yield from (_line(f"  {json.dumps(item.value, ensure_ascii=False)},", item, show_origin) for item in items)
            yield "]"
        elif item := settings.single.get(key.name):
            yield _line(f"{key.name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin)
    if settings.network:
        yield "\n[network]"
    for name, item in settings.network.items():
        note = "  # overridden by your environment" if show_origin and name in os.environ else ""
        yield _line(f"{name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin) + note
    if settings.timeouts:
        yield "\n[timeouts]"
    for name, item in settings.timeouts.items():
        yield _line(f"{name} = {item.value:g}", item, show_origin)
    for name, item in settings.presets.items():
        yield "\n" + _line(f"[presets.{json.dumps(name)}]", item, show_origin)
        for field, value in presets.fields_of(item.value).items():
            yield f"{field} = {json.dumps(value, ensure_ascii=False)}"


def _line(text: str, item: config.Value, show_origin: bool) -> str:
    if not show_origin:
        return text
    return f"{text:<34}  # {item.origin}{f' ({item.source})' if item.source else ''}"


def _as_json(settings: config.Settings) -> dict[str, object]:
    def entry(item: config.Value) -> dict[str, object]:
        return {"value": item.value, "origin": item.origin, "source": item.source}

    return {
        "schema": 1,
        "settings": {name: entry(item) for name, item in settings.single.items()}
        | {name: [entry(item) for item in items] for name, items in settings.lists.items()},
        "network": {name: entry(item) for name, item in settings.network.items()},
        "timeouts": {name: entry(item) for name, item in settings.timeouts.items()},
        "presets": {
            name: entry(item) | {"value": presets.fields_of(item.value)} for name, item in settings.presets.items()
        },
    }
