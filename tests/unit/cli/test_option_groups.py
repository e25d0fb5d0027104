"""The option groups of `submit` and `run`."""

import re

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli, manpages
from slurm_ft.cli.option_groups import OTHER, option_groups


@pytest.mark.parametrize("name", ["submit", "run"])
def test_every_option_is_listed_once_with_the_common_ones_first(name):
    command = dict(manpages.every_command())[name]
    assert OTHER not in option_groups(command), "add the new option to GROUPS"
    output = CliRunner().invoke(cli, [name, "--help"]).stdout
    flags = re.findall(r"^  (?:-\w, )?(--[\w-]+)", output[output.index("Common options:") :], re.MULTILINE)
    assert flags[0] == "--replicas"
    assert sorted(flags) == sorted(["--help", *(option.opts[0] for option in manpages.options(command))])
    headings = re.findall(r"^\.SS (.*)", manpages.page(name, command), re.MULTILINE)
    assert [*headings, OTHER] == re.findall(r"^(\w.*):$", output, re.MULTILINE)
