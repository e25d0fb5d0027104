"""The command line of `titan`. It imports torch only after parsing, so that `-h` and usage errors are fast."""

from __future__ import annotations

import logging
import os
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from slurm_ft.errors import EXIT_USAGE, SlurmFTError, UsageError
from slurm_ft.settings.option_types import POSITIVE_DURATION
from slurm_ft.train.patches.datasets import reload_settings
from slurm_ft.train.patches.torch_internals import DYNAMO_MODULE
from slurm_ft.train.patches.versions import NewerTitanError, naming_newer_titan, titan_conflict
from slurm_ft.train.titan.options import (
    MODES,
    MissingData,
    UnavailableHere,
    check_constant_batch,
    check_outer_mode,
    check_outer_values,
    check_schedule,
    check_shared_mode,
)

PRELOAD = (
    "torch",
    DYNAMO_MODULE,
    "torchft.local_sgd",
    "slurm_ft.train.hooks",
    "slurm_ft.train.recovery.resume",
    "slurm_ft.train.state.training_state",
    "datasets",
    "tokenizers",
    "slurm_ft.train.patches.torchtitan_compat",
    "slurm_ft.train.config_registry",
)
"""What the zygote imports before it forks ranks. torchtitan is last: if it is unsafe on a GPU, the others remain."""

DEFAULT_CONFIG = "llama3_debugmodel"
HELP_HINT = "python -m slurm_ft.train.titan -h lists the options"
EPILOG = """
\b
Examples:
  titan --steps 200 --sync-steps 20
  titan --config llama3_8b --seq-len 8192 --sync-steps 20 -- --checkpoint.last_save_in_hf
  titan --steps 60 --mode per-step -- --training.max_norm 0.5 --metrics.log_freq 5
"""


def _can_write_default_cache() -> bool:
    """Returns whether the default cache of `datasets` can be written or created.

    datasets writes lock files even to read its cache, and some compute nodes have a read-only home.
    """
    cache = Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME", "~/.cache")), "huggingface", "datasets")
    for folder in (cache, *cache.parents):
        if os.path.exists(folder):
            return os.access(folder, os.W_OK)
    return False


def prepare_environment() -> None:
    """Sets defaults for the variables that torch, torchft and datasets read on import. The user's values win."""
    run = os.environ.get("SLURM_FT_RUN")
    if run and "HF_HOME" not in os.environ and not _can_write_default_cache():
        os.environ.setdefault("HF_DATASETS_CACHE", str(Path(run, "titan", "hf", "datasets")))
    # Otherwise datasets contacts the hub for local files too, and compute nodes are often offline.
    os.environ.setdefault("HF_UPDATE_DOWNLOAD_COUNTS", "0")
    if datasets := sys.modules.get("datasets"):  # imported before this process was forked
        reload_settings(datasets)
    os.environ.setdefault("RUST_LOG", "warn")  # torchft's servers write several lines per step otherwise
    single_process = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    if "RANK" not in os.environ and "WORLD_SIZE" not in os.environ:
        for name, value in single_process.items():
            os.environ.setdefault(name, value)


class _ShortLog(logging.Filter):
    """Cuts torchtitan's model dump to its first line, and drops messages about unused features."""

    NOISE = (
        "Error running lspci",
        "Peak flops undefined",
        "Peak FLOPS unknown for cpu",
        "initial_load_model_only=True has no effect",
        "model.safetensors.index.json not found",
    )

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage()
        if record.levelno == logging.INFO and "\n" in text:
            record.msg = text.partition("\n")[0] + " ..."
            record.args = ()
        return not any(noise in text for noise in self.NOISE)


def _check_options(options: dict[str, Any]) -> None:
    """Raises UsageError for the mistakes that show without a config."""
    if options["dataset_column"] and not options["dataset_path"]:
        raise UsageError("--dataset-column needs --dataset-path", "name the file or folder that has this column")
    mode = options["mode"]
    if mode:
        if options["constant_batch"]:
            check_constant_batch(MODES[mode])
        check_outer_mode(options, MODES[mode])
    check_outer_values(options["outer_lr"], options["outer_momentum"])
    has_schedule = options["sync_steps"] and options["fragments"]
    if has_schedule and mode in (None, "diloco"):
        check_schedule(options["sync_steps"], options["fragments"])


def needs_check(arguments: Sequence[str]) -> bool:
    """Returns whether only `--check`, which imports torch, can judge these arguments.

    Raises UsageError for the mistakes that need no config, and UnavailableHere for a path that may exist on the compute
    nodes only.
    """
    options = _parse(arguments)
    _check_options(options)
    if options["config"] != DEFAULT_CONFIG:
        return True
    if options["constant_batch"] and not options["mode"]:  # the config decides the mode
        return True
    return any(options[name] for name in ("dataset_path", "module", "rest", "fragments"))


def check_shared_run(arguments: Sequence[str]) -> None:
    """Raises UsageError if the arguments show, without a config, that the global batch cannot be constant."""
    options = command.make_context("titan", list(arguments), resilient_parsing=True).params
    if options["rest"]:  # torchtitan's options may change the mode
        return
    has_default_config = options["config"] in (None, DEFAULT_CONFIG) and not options["module"]
    if options["mode"]:
        check_shared_mode(MODES[options["mode"]])
    elif has_default_config and not any(argument.startswith("--mode") for argument in arguments):  # or it is misspelled
        check_shared_mode(MODES["diloco"])


def _parse(arguments: Sequence[str]) -> dict[str, Any]:
    """Returns the options by name. Raises UsageError, which for a bad path is an UnavailableHere."""
    try:
        return command.make_context("titan", list(arguments)).params
    except click.UsageError as failure:
        parameter = failure.param if isinstance(failure, click.BadParameter) else None
        if parameter is not None and isinstance(parameter.type, click.Path):
            kind = MissingData if parameter.name == "dataset_path" else UnavailableHere
            raise kind(failure.format_message()) from None
        raise UsageError(f"titan: {failure.format_message()}", HELP_HINT) from None


def run(options: dict[str, Any], rest: tuple[str, ...]) -> None:
    """Runs the training in this process, as one rank."""
    _check_options(options)
    if conflict := titan_conflict():
        raise UnavailableHere(*conflict)
    prepare_environment()
    from torch import distributed

    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.runtime.progress import report_phase
    from slurm_ft.train.runtime.rank_info import RankInfo
    from slurm_ft.train.titan.config import build
    from slurm_ft.train.titan.start import is_finished
    from slurm_ft.train.titan.trainer import Trainer

    # ruff: isort: split
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    warnings.filterwarnings("ignore", message="DTensor random operators may not have complete support")
    upstream.init_logger()
    logger = logging.getLogger()
    for handler in logger.handlers:
        handler.addFilter(_ShortLog())
    report_phase("imported")
    info = RankInfo.from_environ()
    config = build(options, rest, info)
    if isinstance(config.tokenizer, HuggingFaceTokenizer.Config) and not os.path.isdir(config.hf_assets_path):
        hint = "download the model's tokenizer files, and pass their directory as --tokenizer-path"
        raise UnavailableHere(f"the config's hf_assets_path {config.hf_assets_path} does not exist", hint)
    if options["check"]:
        return
    # Several ranks must agree on this, so they check it in Trainer.train, after the rendezvous.
    if info.ranks == 1 and is_finished(info, config.training.steps):
        logger.info("another replica has finished the run; nothing is left to do")
        return
    config.metrics.disable_color_printing |= not sys.stdout.isatty()
    trainer = Trainer(config)
    try:
        trainer.train()
    finally:
        trainer.close()
    if distributed.is_initialized():
        distributed.destroy_process_group()


@click.command(context_settings={"ignore_unknown_options": True, "help_option_names": ["-h", "--help"]}, epilog=EPILOG)
@click.option(
    "--config", default=DEFAULT_CONFIG, show_default=True,
    help="A config of torchtitan or slurm-ft, such as llama3_8b, your own as module:function, or the path of a "
    "Hugging Face Llama model to train further, such as ./model.",
)  # fmt: skip
@click.option("--module", help="Module that defines --config: a torchtitan model such as llama3, or your own module.")
@click.option("--check", is_flag=True, help="Check the config and exit without training.")
@click.option(
    "--steps",
    type=click.IntRange(1),
    help="Number of training steps. [default: from the config; 60 in the default config]",
)
@click.option(
    "--mode", type=click.Choice(list(MODES)),
    help="How replicas synchronize: diloco averages weight updates, local-sgd averages weights, and per-step averages "
    "the gradients of every training step. [default: from the config, or diloco]",
)  # fmt: skip
@click.option(
    "--constant-batch", is_flag=True, default=None,
    help="With --mode per-step: the other replicas take over the micro-batches of an absent one, so failures do not "
    "change what is trained.",
)  # fmt: skip
@click.option(
    "--sync-steps", type=click.IntRange(1),
    help="Training steps between synchronizations of the whole model. Ignored with --mode per-step. "
    "[default: from the config, or 10]",
)  # fmt: skip
@click.option(
    "--fragments", type=click.IntRange(1),
    help="DiLoCo: synchronize the model in this many parts, in turn. [default: from the config, or 1]",
)  # fmt: skip
@click.option(
    "--outer-lr", type=float, help="DiLoCo: learning rate of the outer optimizer. [default: from the config, or 0.7]"
)
@click.option(
    "--outer-momentum", type=float,
    help="DiLoCo: Nesterov momentum of the outer optimizer, or 0 for none. [default: from the config, or 0.9]",
)  # fmt: skip
@click.option(
    "--min-replicas",
    type=click.IntRange(1),
    help="Minimum number of replicas needed to commit a sync step. [default: the run's --min-replicas, or 1]",
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="Random seed for the initial weights and the data order. [default: from the config; 42 in the default config]",
)
@click.option(
    "--seq-len",
    type=click.IntRange(2),
    help="Tokens per sequence. [default: from the config; 64 in the default config]",
)
@click.option(
    "--batch-size",
    type=click.IntRange(1),
    help="Sequences per rank and training step. [default: from the config; 2 in the default config]",
)
@click.option("--lr", type=click.FloatRange(0, min_open=True), help="Learning rate of all parameter groups.")
@click.option(
    "--dataset-path",
    type=click.Path(exists=True),
    is_eager=True,  # a missing tokenizer is only a warning in `submit`, and must not hide missing data
    help="File or directory of text, JSONL or Parquet to train on. [default: from the config]",
)
@click.option("--dataset-column", help="The column of --dataset-path that holds the text. [default: text]")
@click.option(
    "--tokenizer-path", type=click.Path(exists=True, file_okay=False), help="Directory that contains tokenizer.json."
)
@click.option(
    "--quorum-timeout", type=POSITIVE_DURATION,
    help="Time to wait for a quorum. Must exceed the time between sync steps. [default: the run's, normally 65m]",
)  # fmt: skip
@click.argument("rest", nargs=-1, type=click.UNPROCESSED, metavar="[-- TORCHTITAN OPTIONS]")
def command(rest: tuple[str, ...], **options: Any) -> None:
    """Train with torchtitan and torchft as one rank of a replica.

    Options that are not listed here go to torchtitan unchanged. Without TORCHFT_LIGHTHOUSE and
    REPLICA_GROUP_ID it trains without fault tolerance.
    """
    try:
        with naming_newer_titan():
            run(options, rest)
    except UnavailableHere as failure:
        if options["check"]:  # inconclusive, since compute nodes may differ: see submit/titan_check.py
            raise SlurmFTError(failure.message, failure.hint) from None
        raise
    except NewerTitanError as failure:
        if options["check"]:
            raise
        # As an uncaught exception, it has a traceback, and the run reports its text as the cause.
        raise RuntimeError(f"{failure.message}; {failure.hint}") from failure.__cause__


def main(arguments: list[str] | None = None) -> int:
    """Runs the command and returns its exit code."""
    try:
        command.main(args=arguments, prog_name="titan", standalone_mode=False)
    except SlurmFTError as failure:
        failure.show()
        return failure.exit_code
    except click.ClickException as failure:
        UsageError(failure.format_message(), HELP_HINT).show()
        return EXIT_USAGE
    return 0
