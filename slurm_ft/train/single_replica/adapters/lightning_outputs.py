"""Where a Lightning training writes: its checkpoints' directories and its logs, which a restart must continue."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica import journal
from slurm_ft.train.single_replica.adapters import checkpoint_files
from slurm_ft.train.single_replica.patches import csv_logs

FILE_LOGGERS = ("CSVLogger", "TensorBoardLogger")


def install(pl: Any) -> None:
    csv_logs.install(pl, _backups)


def _with_directory(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.checkpoint_callbacks if hasattr(callback, "dirpath")]


def without_directory(trainer: Any) -> list[Any]:
    """Returns the checkpoint callbacks that will derive their directory from the logger's."""
    return [callback for callback in _with_directory(trainer) if callback.dirpath is None]


def chosen_directories(trainer: Any) -> list[str]:
    """Returns the directories that the script has named for its checkpoints."""
    return [str(callback.dirpath) for callback in _with_directory(trainer) if callback.dirpath is not None]


def name(trainer: Any) -> str:
    """Returns what tells this training from others of the script: where its checkpoints go."""
    paths = []
    for callback in _with_directory(trainer):
        if callback.dirpath is None and trainer.loggers:
            logger = trainer.loggers[0]
            # A number is new in each attempt, and so is a tracker's ID.
            is_chosen = "logger.0" in _loggers(trainer, *FILE_LOGGERS) and isinstance(logger.version, str)
            version = logger.version if is_chosen else ""
            paths.append(f"{logger.save_dir}/{logger.name}/{version}")
        else:
            paths.append(str(callback.dirpath))
    return repr((trainer.default_root_dir, [path.split("version_")[0] for path in paths]))


def _loggers(trainer: Any, *kinds: str) -> dict[str, Any]:
    """Returns the loggers of these classes by their role. Remote ones are left alone."""
    found = {}
    for index, logger in enumerate(trainer.loggers):
        if any(kind.__name__ in kinds for kind in type(logger).__mro__) and "://" not in str(logger.save_dir):
            found[f"logger.{index}"] = logger
    return found


def keep_directories(training: journal.JournaledTraining, trainer: Any) -> None:
    """A collective."""
    explicit = [callback for callback in _with_directory(trainer) if callback.dirpath is not None]
    callbacks = {f"dirpath.{index}": callback for index, callback in enumerate(explicit)}
    loggers = _loggers(trainer, *FILE_LOGGERS)
    recorded = training.entry.outputs
    for role, logger in loggers.items():
        has_same_parent = os.path.dirname(recorded.get(role, "")) == os.path.dirname(os.path.abspath(logger.log_dir))
        if has_same_parent and not os.path.exists(logger.log_dir):  # otherwise the script is using the new one
            csv_logs.keep_version(logger, recorded[role])
    paths = {role: str(callback.dirpath) for role, callback in callbacks.items()}
    for role, first in checkpoint_files.keep_first_directories(training, paths).items():
        callbacks[role].dirpath = os.path.realpath(first)  # with another, ModelCheckpoint would forget the best model
    logs = {role: os.path.abspath(logger.log_dir) for role, logger in loggers.items()}
    with training.changing() as entry:
        entry.outputs = entry.outputs | collectives.replica().broadcast(lambda: logs)


def continue_logs(training: journal.JournaledTraining, trainer: Any) -> None:
    for role, logger in _loggers(trainer, "CSVLogger").items() if trainer.is_global_zero else ():
        csv_logs.continue_file(logger, _backup(training, role), is_restart=not training.is_new)
        with training.changing() as entry:
            entry.logging_in = journal.current_attempt()


def _backup(training: journal.JournaledTraining, role: str) -> Path:
    return training.folder / f"metrics-{role}.csv"


def _backups(log_dir: str) -> Iterator[Path]:
    """Yields a file for the last training that has written to `log_dir`, unless this attempt is done with it."""
    real = os.path.realpath(log_dir)
    for training in reversed(journal.trainings()):
        for role, path in training.entry.outputs.items():
            if role.startswith("logger.") and os.path.realpath(path) == real and training.entry.has_started:
                if training.entry.logging_in != journal.current_attempt():
                    yield _backup(training, role)
                return
