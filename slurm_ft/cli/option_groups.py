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
        "--jobs",
        "--varying-batch",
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
        "--max-requeues",
        "--chain",
        "--force-resume",
    ),
    "Failure handling": (
        "--replenish",
        "--require-protection",
        "--restarts-in-place",
        "--restarts-by-step",
        "--hang-after",
        "--slow-after",
        "--replace-slow",
        "--on-divergence",
        "--max-rollbacks",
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
WANTS_BRIEF = "slurm_ft.wants_brief_help"
BRIEF_HELP = {
    "--replicas": "Groups of nodes that fail and recover separately.",
    "--run-dir": "Folder for logs and state. Reuse it to resume.",
    "--spares": "Idle nodes that replace failed ones.",
    "--save-every": "Checkpoint interval, such as 30m or 500 (steps).",
    "--preset": "Resume a program that keeps its own checkpoints.",
    "--ranks-per-node": "Processes per node; by default, one per GPU.",
    "--cluster": "`local` runs on this machine, without Slurm.",
    "--verbose": "Also print routine events.",
    "--nodes-per-replica": "Nodes in each replica.",
    "--gpus-per-node": "GPUs per node.",
    "--time": "Time limit, such as 8h.",
    "--partition": "Slurm partition.",
    "--dry-run": "Check and print the job, but do not submit it.",
}
"""One line for each option that `-h` lists."""


class GroupedCommand(click.Command):
    """A command whose help lists its options under the headings in GROUPS. With `-h`, only those in `brief`."""

    brief: tuple[str, ...] = ()

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[WANTS_BRIEF] = "-h" in (args[: args.index("--")] if "--" in args else args)
        return super().parse_args(ctx, args)

    def get_help(self, ctx: click.Context) -> str:
        return self._brief_help(ctx) if ctx.meta.get(WANTS_BRIEF) else super().get_help(ctx)

    def _brief_help(self, ctx: click.Context) -> str:
        """Returns a help that fits on one screen."""
        formatter = ctx.make_formatter()
        formatter.write_usage(ctx.command_path, "[OPTIONS] -- COMMAND...")
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text((self.help or "").partition("\n")[0])
        options = {item.opts[0]: item for item in self.params}
        rows = [(_synopsis(options[flag]), BRIEF_HELP[flag]) for flag in self.brief]
        with formatter.section("Common options"):
            formatter.write_dl([*rows, ("--help", "Show all options.")])
        self.format_epilog(ctx, formatter)
        return formatter.getvalue().rstrip()

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        groups = option_groups(self)
        if help_option := self.get_help_option(ctx):
            groups.setdefault(OTHER, []).append(help_option)
        for heading, options in groups.items():
            with formatter.section(heading):
                formatter.write_dl([record for option in options if (record := option.get_help_record(ctx))])


def _synopsis(option: click.Parameter) -> str:
    if isinstance(option, click.Option) and option.is_flag:
        return option.opts[0]
    value = option.metavar or {"integer": "N", "path": "DIR"}.get(option.type.name, "NAME")
    return f"{option.opts[0]} {value}"


def option_groups(command: click.Command) -> dict[str, list[click.Option]]:
    """Returns a command's options by heading, in display order. An ungrouped command has the single heading ''."""
    options = {item.opts[0]: item for item in command.params if isinstance(item, click.Option)}
    if not isinstance(command, GroupedCommand):
        return {"": list(options.values())}
    groups = {heading: [options.pop(flag) for flag in flags if flag in options] for heading, flags in GROUPS.items()}
    groups[OTHER] = list(options.values())
    return {heading: group for heading, group in groups.items() if group}
