"""The command-line interface, with one module per command."""

from slurm_ft.cli.app import COMMANDS, cli, main

__all__ = ["COMMANDS", "cli", "main"]
