"""The command `titan`: torchtitan with torchft as one rank of a slurm-ft replica.

    slurm-ft run --replicas 4 -- titan --steps 200
    python -m slurm_ft.train.titan --steps 20          one process, without fault tolerance

The training itself is in titan_ft.py. Nothing of torch is imported before the options are known to be right, so `-h`
and mistakes answer at once.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import click

from slurm_ft.errors import EXIT_USAGE, SlurmFTError, UsageError
from slurm_ft.train.titan_options import MODES, UnavailableHere, check_schedule

# What a process may import ahead that is to be forked into ranks of this command. The rest, in this order, asks
# for a GPU while it is imported, which must not happen before a fork: it is for hosts without one.
PRELOAD = ("torch", "torch._dynamo", "torchft.local_sgd", "slurm_ft.train.kept", "datasets", "tokenizers")
PRELOAD_WITHOUT_GPU = (*PRELOAD, "slurm_ft.train.titan_cpu", "slurm_ft.train.config_registry")

DEFAULT_CONFIG = "llama3_debugmodel"
HELP_HINT = "python -m slurm_ft.train.titan -h lists the options"
EPILOG = """
\b
Examples:
  titan --steps 200 --sync-steps 20
  titan --config llama3_8b --sync-steps 20 -- --checkpoint.last_save_in_hf
  titan --steps 60 --mode per-step -- --training.max_norm 0.5 --optimizer.implementation foreach
"""


def prepare_environment() -> None:
    """What must be set before torch, torchft and datasets are imported. What the user set is left alone."""
    run = os.environ.get("SLURM_FT_RUN")
    if run and "HF_HOME" not in os.environ:
        # Each replica has its own cache: four that build one cache at once destroy each other's files.
        cache = Path(run) / "titan" / "hf" / os.environ.get("REPLICA_GROUP_ID", "0") / "datasets"
        os.environ.setdefault("HF_DATASETS_CACHE", str(cache))
    # Otherwise datasets contacts the hub for local files too, and compute nodes are often offline.
    os.environ.setdefault("HF_UPDATE_DOWNLOAD_COUNTS", "0")
    if datasets := sys.modules.get("datasets"):  # imported before this process was forked
        datasets.config.HF_DATASETS_CACHE = Path(os.environ.get("HF_DATASETS_CACHE", datasets.config.HF_DATASETS_CACHE))
        datasets.config.HF_UPDATE_DOWNLOAD_COUNTS &= os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] != "0"
    os.environ.setdefault("RUST_LOG", "warn")  # torchft's servers write several lines a step otherwise
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # as torchrun does: ranks share the cores of a host
    alone = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    if "RANK" not in os.environ and "WORLD_SIZE" not in os.environ:
        for name, value in alone.items():
            os.environ.setdefault(name, value)


class _ShortLog(logging.Filter):
    """Cuts torchtitan's dump of the whole model to its first line, and drops what is said of features that are
    not in use."""

    NOISE = (
        "Error running lspci",
        "Peak flops undefined",
        "initial_load_model_only=True has no effect",
        "model.safetensors.index.json not found",
        "Unable to reset NCCL flight recorder",
    )

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage()
        if record.levelno == logging.INFO and "\n" in text:
            record.msg, record.args = text.partition("\n")[0] + " ...", ()
        return not any(noise in text for noise in self.NOISE)


def _check_options(options: dict[str, Any]) -> None:
    if options["mode"] in (None, "diloco") and options["sync_steps"] and options["fragments"]:
        check_schedule(options["sync_steps"], options["fragments"])


def needs_check(arguments: Sequence[str]) -> bool:
    """Returns whether only `--check`, which imports torch, can judge these arguments. Raises UsageError for the
    mistakes that need no config."""
    try:
        options = command.make_context("titan", list(arguments)).params
    except click.UsageError as failure:
        if isinstance(failure, click.BadParameter) and failure.param and isinstance(failure.param.type, click.Path):
            return False  # the path may exist on the compute nodes only
        raise UsageError(f"titan: {failure.format_message()}", HELP_HINT) from None
    _check_options(options)
    return options["config"] != DEFAULT_CONFIG or any(options[name] for name in ("module", "rest", "fragments"))


def run(options: dict[str, Any], rest: tuple[str, ...]) -> None:
    """Train as this process's rank, to the end."""
    _check_options(options)
    prepare_environment()
    from torch import distributed
    from torchtitan.tools.logging import init_logger, logger

    from slurm_ft.train import titan_config, titan_ft, titan_state
    from slurm_ft.train.progress import report_phase

    # ruff: isort: split
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    warnings.filterwarnings("ignore", message="DTensor random operators may not have complete support")
    init_logger()
    for handler in logger.handlers:
        handler.addFilter(_ShortLog())
    report_phase("imported")
    place = titan_state.TrainerPlace.of(os.environ)
    config = titan_config.build(options, rest, place)
    if options["check"]:
        return
    if isinstance(config.tokenizer, HuggingFaceTokenizer.Config) and not os.path.isdir(config.hf_assets_path):
        hint = "download the model's tokenizer files, and pass their folder as --tokenizer-path"
        raise UsageError(f"the config's hf_assets_path {config.hf_assets_path} does not exist", hint)
    # Ranks of one replica must agree on it, and do so when they have met: Trainer.train.
    if place.ranks == 1 and titan_state.is_over(place, config.training.steps):
        logger.info("another replica has finished the run; nothing is left to do")
        return
    config.metrics.disable_color_printing |= not sys.stdout.isatty()
    trainer = None
    try:
        trainer = titan_ft.Trainer(config)
        trainer.train()
    finally:
        if trainer is not None:
            trainer.close()
    if distributed.is_initialized():
        distributed.destroy_process_group()


@click.command(context_settings={"ignore_unknown_options": True, "help_option_names": ["-h", "--help"]}, epilog=EPILOG)
@click.option(
    "--config", default=DEFAULT_CONFIG, show_default=True,
    help="A config of torchtitan or slurm-ft, such as llama3_8b, or your own as module:function.",
)  # fmt: skip
@click.option("--module", help="Where to look for --config, as in torchtitan: llama3, or a module of yours.")
@click.option("--check", is_flag=True, help="Check the config and exit without training.")
@click.option("--steps", type=click.IntRange(1), help="Train this many steps. [default: the config's, 60]")
@click.option(
    "--mode", type=click.Choice(list(MODES)),
    help="What replicas average: outer steps, weights, or every gradient. [default: the config's, or diloco]",
)  # fmt: skip
@click.option(
    "--sync-steps", type=click.IntRange(1),
    help="Training steps between synchronizations of the whole model. Not for per-step. [default: the config's, or 10]",
)  # fmt: skip
@click.option(
    "--fragments", type=click.IntRange(1),
    help="DiLoCo: synchronize the model in this many parts, in turn. [default: the config's, or 1]",
)  # fmt: skip
@click.option(
    "--min-replicas", type=click.IntRange(1), help="Commit only with this many. [default: the run's policy, or 1]"
)
@click.option("--seed", type=click.IntRange(0), help="Seed of weights and data. [default: the config's, 42]")
@click.option("--seq-len", type=click.IntRange(2), help="Tokens in a sequence. [default: the config's, 64]")
@click.option("--batch-size", type=click.IntRange(1), help="Sequences a step and rank. [default: the config's, 2]")
@click.option("--lr", type=click.FloatRange(0, min_open=True), help="Learning rate of all parameter groups.")
@click.option("--dataset-path", type=click.Path(exists=True), help="Text to train on. [default: the config's]")
@click.option("--tokenizer-path", type=click.Path(exists=True, file_okay=False), help="Folder of tokenizer.json.")
@click.option(
    "--quorum-timeout", type=click.FloatRange(0, min_open=True),
    help="Seconds to wait for a quorum; longer than an interval. [default: the run's, 600]",
)  # fmt: skip
@click.argument("rest", nargs=-1, type=click.UNPROCESSED, metavar="[-- TORCHTITAN OPTIONS]")
def command(rest: tuple[str, ...], **options: Any) -> None:
    """Train with torchtitan and torchft as one rank of a replica.

    Options that are not listed here go to torchtitan unchanged. Without TORCHFT_LIGHTHOUSE and
    REPLICA_GROUP_ID it trains alone.
    """
    try:
        run(options, rest)
    except UnavailableHere as failure:
        if options["check"]:  # undecided, and not refused: see submit/titan_check.py
            raise SlurmFTError(failure.message, failure.hint) from None
        raise


def main(arguments: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    try:
        command.main(args=arguments, prog_name="titan", standalone_mode=False)
    except SlurmFTError as failure:
        failure.show()
        return failure.exit_code
    except click.ClickException as failure:
        UsageError(failure.format_message(), HELP_HINT).show()
        return EXIT_USAGE
    return 0


def leave(code: int) -> NoReturn:
    """End the process as sys.exit would, without the second in which Python takes torch apart."""
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    leave(main())
