"""Signs the pickles of torch's object collectives, which torch.distributed.checkpoint uses for its plans and results.

All members of a collective must sign, or none. So a script's own collectives stay as they are.
"""

from __future__ import annotations

import contextlib
import contextvars
import io
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from torch.distributed import distributed_c10d

from slurm_ft.train import signing
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import require, wrap

NAME = "object collective"

_in_this_thread = contextvars.ContextVar("signs_objects", default=False)
_in_all_threads = False


@contextlib.contextmanager
def signed() -> Iterator[None]:
    """Signs this thread's object collectives within the context, which all ranks must enter."""
    _patch()
    token = _in_this_thread.set(True)
    try:
        yield
    finally:
        _in_this_thread.reset(token)


def sign_all() -> None:
    """Signs those of all threads from now on. It is for a program of ours, whose ranks all call it at one point."""
    global _in_all_threads
    _patch()
    _in_all_threads = True


def _is_signing() -> bool:
    return _in_all_threads or _in_this_thread.get()


@applying("signed_objects")
def _patch() -> None:
    require(distributed_c10d, "_pickler", "_unpickler")  # either patch alone would break the collectives

    @wrap("signed_objects", distributed_c10d, "_pickler")
    def pickler(original: Any, file: io.BytesIO, *args: Any, **kwargs: Any) -> Any:
        def dump(value: Any) -> None:
            buffer = io.BytesIO()
            original(buffer, *args, **kwargs).dump(value)
            file.write(signing.sign(NAME, buffer.getvalue()))

        return SimpleNamespace(dump=dump) if _is_signing() else original(file, *args, **kwargs)

    @wrap("signed_objects", distributed_c10d, "_unpickler")
    def unpickler(original: Any, file: io.BytesIO, **kwargs: Any) -> Any:
        if _is_signing():
            file = io.BytesIO(signing.verify(NAME, file.read()))
        return original(file, **kwargs)
