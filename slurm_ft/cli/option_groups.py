"""Groups the options of `submit` and `run` for --help, the man pages and the docs."""

from __future__ import annotations

import click

GROUPS = {
    "Common options": (
        "--replicas",
        "--min-replicas",
        "--nodes-per-replica",
        "--gpus-per-node",
        "--spares",
        "--time",
        "--partition",
        "--account",
        "--name",
        "--run-dir",
        "--cluster",
        "--dry-run",
    ),
    "Job and environment": (
        "--ranks-per-node",
        "--cpus-per-node",
        "--mem",
        "--qos",
        "--sbatch-arg",
        "--setup",
        "--env",
        "--gpu-cpus",
        "--runs",
        "--local-run-dir",
    ),
    "Checkpoints and resuming": (
        "--save-every",
        "--keep-saves",
        "--save-within",
        "--save-signal",
        "--preset",
        "--checkpoints",
        "--resume-args",
        "--rehearse",
        "--hooks",
        "--adapters",
        "--pin-files",
        "--jit-dir",
        "--requeue",
        "--chain",
        "--force-resume",
    ),
    "Failure handling": (
        "--require-protection",
        "--restarts-in-place",
        "--restarts-by-step",
        "--hang-after",
        "--slow-after",
        "--replace-slow",
        "--on-divergence",
        "--health-check",
        "--outage-timeout",
        "--reconnect-timeout",
        "--timeout",
    ),
    "Recovery speed": (
        "--keeper",
        "--copies",
        "--state-transport",
        "--state-interface",
        "--compile-cache",
        "--zygote",
        "--standby",
        "--stage",
    ),
    "Output and notifications": ("--no-wait", "--parsable", "--verbose", "--tail", "--on-event"),
    "Containers": ("--image", "--bind", "--container-runtime"),
    "Kubernetes": (
        "--volume",
        "--namespace",
        "--pod-template",
        "--gpu-resource",
        "--service-account",
        "--head-cpus",
        "--head-mem",
    ),
}
OTHER = "Other options"


class GroupedCommand(click.Command):
    """A command whose help lists its options under the headings in GROUPS."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        groups = option_groups(self)
        if help_option := self.get_help_option(ctx):
            groups.setdefault(OTHER, []).append(help_option)
        for heading, options in groups.items():
            with formatter.section(heading):
                formatter.write_dl([record for option in options if (record := option.get_help_record(ctx))])


def option_groups(command: click.Command) -> dict[str, list[click.Option]]:
    """Returns a command's options by heading, in display order. An ungrouped command has the single heading ''."""
    options = {item.opts[0]: item for item in command.params if isinstance(item, click.Option)}
    if not isinstance(command, GroupedCommand):
        return {"": list(options.values())}
    groups = {heading: [options.pop(flag) for flag in flags if flag in options] for heading, flags in GROUPS.items()}
    groups[OTHER] = list(options.values())
    return {heading: group for heading, group in groups.items() if group}
