"""Makes Lightning's CSVLogger continue its file after a restart.

Its writer deletes an existing metrics.csv, and buffers 100 steps. Here the rows of earlier attempts are kept, each new
row is written at once, and a row that an earlier attempt has already written is dropped.
"""

from __future__ import annotations

import csv
import importlib
import os
import shutil
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap
from slurm_ft.util import lookup

Row = tuple[tuple[str, str], ...]

_earlier_rows: weakref.WeakKeyDictionary[Any, Counter[Row]] = weakref.WeakKeyDictionary()
"""The writers of protected trainings, with the rows of earlier attempts that have not been logged again."""
_written_early: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""The number of rows that each writer would have in its buffer."""


@applying("csv_logs")
def install(pl: Any, backups: Callable[[str], Iterable[Path]]) -> None:
    """`backups(log_dir)` says where to copy the file before the writer deletes it, which may precede `fit`."""
    module = importlib.import_module(f"{pl.__name__}.loggers.csv_logs")
    writer_class = module.ExperimentWriter

    @wrap("csv_logs", module.CSVLogger, "log_metrics")
    def keep_default_step(original: Any, logger: Any, metrics: Any, step: int | None = None) -> None:
        """The default step is the number of buffered rows."""
        writer = logger._experiment
        if step is None and writer is not None and writer in _earlier_rows:
            step = _written_early.get(writer, 0)
        original(logger, metrics, step)

    @wrap("csv_logs", writer_class, "save")
    def count_flush(original: Any, writer: Any) -> None:
        _written_early.pop(writer, None)
        original(writer)

    @wrap("csv_logs", writer_class, "_check_log_dir_exists")
    def keep_file(original: Any, writer: Any) -> None:
        if os.path.isfile(writer.metrics_file_path):
            for backup in backups(os.path.abspath(writer.log_dir)):
                if not lookup.exists(backup):  # it is from an attempt that has not come as far as `continue_file`
                    shutil.copyfile(writer.metrics_file_path, backup)
        original(writer)

    @wrap("csv_logs", writer_class, "log_metrics")
    def write_at_once(original: Any, writer: Any, *args: Any, **kwargs: Any) -> None:
        original(writer, *args, **kwargs)
        earlier = _earlier_rows.get(writer)
        if earlier is None:
            return
        if earlier[row := _as_row(writer.metrics[-1])] > 0:
            earlier[row] -= 1
            writer.metrics.pop()
        buffered = _written_early.get(writer, 0) + 1
        writer.save()
        _written_early[writer] = buffered


@applying("csv_logs")
def continue_file(logger: Any, backup: Path, is_restart: bool) -> None:
    """Runs in rank 0 when a training begins."""
    writer = logger.experiment
    file = Path(writer.metrics_file_path)
    _earlier_rows[writer] = Counter()
    if not is_restart:
        return
    rows = _read(backup)
    for newer in (_read(file), list(map(_as_row, writer.metrics))):
        rows += (Counter(newer) - Counter(rows)).elements()
    if lookup.exists(file) and not lookup.exists(backup):
        shutil.copyfile(file, backup)
    file.unlink(missing_ok=True)
    writer.metrics = list(map(dict, rows))
    writer.metrics_keys = []
    writer.save()
    backup.unlink(missing_ok=True)
    _earlier_rows[writer] = Counter(rows)


def keep_version(logger: Any, log_dir: str) -> None:
    """Makes a logger that has numbered its directory anew use the number of `log_dir`."""
    prefix, _, number = os.path.basename(log_dir).partition("_")
    if prefix == "version" and number.isdigit() and hasattr(logger, "_version"):
        logger._version = int(number)


def _read(file: Path) -> list[Row]:
    if not lookup.exists(file):
        return []
    with file.open(newline="") as stream:
        return list(map(_as_row, csv.DictReader(stream)))


def _as_row(values: Mapping[Any, Any]) -> Row:
    return tuple(sorted((key, str(value)) for key, value in values.items() if key and value not in ("", None)))
