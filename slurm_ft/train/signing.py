"""Signs what ranks send through torch's store and process groups, whose ports are open to anyone.

Loading a pickle runs its code, so a rank verifies whatever it may unpickle, now or after storing it. `name` says what a
value is for, so that it is valid for nothing else. tests/unit/train/test_signing.py lists the code that this concerns.
"""

from __future__ import annotations

import functools
import hmac
import os
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.notices import log_warning
from slurm_ft.wire.peer_stream import derived_key

PURPOSE = b"slurm-ft values between ranks, version 1"
SIGNATURE_BYTES = 32

_paths = functools.cache(RunPaths)  # building them takes longer than a signature


class NotSigned(RuntimeError):
    """A value is corrupt, or its sender lacks the run's key."""


def secret_file(environ: Mapping[str, str]) -> Path | None:
    """Returns the file from which a rank derives its keys, or None outside a run."""
    if chosen := environ.get(env.TRANSPORT_KEY):
        return Path(chosen)
    run = environ.get(env.RUN)
    return _paths(run).transport_secret if run else None


@functools.cache
def _key(secret: Path | None) -> bytes:
    """Reads the secret once, so that a training step never waits for the file system."""
    try:
        return derived_key(secret, PURPOSE) if secret else b""
    except UsageError as error:  # a file system without modes cannot keep a secret, and torchrun would train there
        log_warning(f"the ranks cannot authenticate each other: {error.message}")
        return b""


def signature_of(name: str, data: bytes | bytearray) -> bytes:
    signature = hmac.new(_key(secret_file(os.environ)), f"{name}\n".encode(), "sha256")
    signature.update(data)
    return signature.digest()


def require(name: str, data: bytes | bytearray, signature: bytes) -> None:
    """Raises NotSigned unless `signature` is that of `signature_of`."""
    if not hmac.compare_digest(signature, signature_of(name, data)):
        raise NotSigned(f"a value from another rank ({name}) is corrupt, or not signed with this run's key")


def sign(name: str, data: bytes) -> bytes:
    """Returns `data` behind its signature."""
    return signature_of(name, data) + data


def verify(name: str, signed: bytes) -> bytes:
    """Reverses `sign`. Raises NotSigned."""
    data = signed[SIGNATURE_BYTES:]
    require(name, data, signed[:SIGNATURE_BYTES])
    return data
