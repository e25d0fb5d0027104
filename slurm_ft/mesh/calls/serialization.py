"""Pickling with a size limit, because the mesh's control channel is not meant for large tensors."""

from __future__ import annotations

import io
import pickle
from typing import Any

import cloudpickle

from slurm_ft.mesh.errors import NotPicklable, PayloadTooLarge

DEFAULT_SIZE_LIMIT = 16 * 2**20
"""The default size limit in bytes for a call's arguments and for each result."""


class _LimitExceeded(Exception):
    pass


class _BoundedBuffer(io.BytesIO):
    """A buffer that raises at the size limit, so that an oversized object is never copied in full."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._remaining = limit

    def write(self, data: Any) -> int:
        size = data.nbytes if isinstance(data, memoryview) else len(data)
        self._remaining -= size
        if self._remaining < 0:
            raise _LimitExceeded
        return super().write(data)


def dump(value: Any, limit: int, description: str) -> bytes:
    """Serializes `value` with cloudpickle. Raises NotPicklable or PayloadTooLarge.

    `description` names the value in errors, as in "the arguments of step".
    """
    buffer = _BoundedBuffer(limit)
    try:
        cloudpickle.Pickler(buffer, protocol=pickle.HIGHEST_PROTOCOL).dump(value)
    except _LimitExceeded:
        raise PayloadTooLarge(
            f"{description}: more than the limit of {limit / 2**20:g} MiB per message",
            "load large data in the workers, or exchange it with torch.distributed; "
            "`options(limit=bytes)` raises the limit of one call",
        ) from None
    except Exception as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise NotPicklable(
            f"{description} cannot be pickled: {reason}",
            "locks, open files, sockets and generators cannot be pickled: create them inside the function",
        ) from error
    return buffer.getvalue()
