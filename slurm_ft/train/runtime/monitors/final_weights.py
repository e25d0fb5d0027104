"""Tells the controller if a torchft script has saved weights after its last commit (core/results.py).

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from typing import Any

from slurm_ft.train.patches import exits, observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors.own_saves import Content, content_of, has_trained_shapes, shapes_of
from slurm_ft.train.runtime.stopping import ending

METADATA_SUFFIX = ".metadata.tmp"
"""torch.distributed.checkpoint writes this file last, once all ranks have written their shards."""


class FinalWeights:
    """Sees saves by torch.save, safetensors and torch.distributed.checkpoint, from the first commit on.

    A file counts only if it has tensors with the shapes of the trained weights.

    Only the thread that commits counts, because another may still be writing the weights of an earlier step. A save
    that fails does not count, since the script may catch its error. The report waits until the program has succeeded.
    """

    def __init__(self, channel: progress.Channel) -> None:
        self._channel = channel
        self._training_thread: int | None = None
        self._are_saved = False
        self._checkpoints: list[str] = []  # the directories of torch.distributed.checkpoint since the last commit

    def watch(self) -> None:
        progress.step_committed.subscribe(self._on_commit)

    def _on_commit(self) -> None:
        if self._training_thread is None:
            observer.after_save.subscribe(self._after_save)
            observer.before_write.subscribe(self._before_write)
            ending.succeeded.subscribe(self._report)
            exits.before_direct_exit(self._report)
        self._training_thread = threading.get_ident()
        self._are_saved = False
        self._checkpoints.clear()

    def _after_save(self, file: Any, saved: Any) -> None:
        path = observer.path_of(file)
        if self._are_saved or path is None or threading.get_ident() != self._training_thread:
            return
        with contextlib.suppress(Exception):  # the object may be of any kind
            if saved is None:
                self._are_saved = has_trained_shapes(_shapes_in_safetensors(path))
            elif content_of(saved) in (Content.WEIGHTS, Content.STATE):
                self._are_saved = has_trained_shapes(shapes_of(saved))

    def _before_write(self, path: str, flags: int) -> None:
        if path.endswith(METADATA_SUFFIX) and threading.get_ident() == self._training_thread:
            self._checkpoints.append(os.path.dirname(os.path.abspath(path)))

    def _report(self) -> None:
        if self._are_saved or any(map(_checkpoint_has_weights, self._checkpoints)):
            self._channel.send("weights_saved")
            self._channel.flush()


def _shapes_in_safetensors(path: str) -> set[tuple[int, ...]]:
    with sys.modules["safetensors"].safe_open(path, framework="pt") as file:
        names = file.keys()
        return {tuple(file.get_slice(name).get_shape()) for name in names}


def _checkpoint_has_weights(folder: str) -> bool:
    from torch.distributed.checkpoint import FileSystemReader  # the script has imported it

    with contextlib.suppress(OSError):  # the write has failed, or the script has moved the files
        entries = FileSystemReader(folder).read_metadata().state_dict_metadata.values()
        return has_trained_shapes({tuple(entry.size) for entry in entries if hasattr(entry, "size")})
    return False
