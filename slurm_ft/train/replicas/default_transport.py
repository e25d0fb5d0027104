"""Chooses the transports of a Manager: the one for heals, and the one through which joining replicas find a donor."""

from __future__ import annotations

import os
from typing import Any

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.healing.catch_up.directory import Directory
from slurm_ft.train.replicas.healing.transport import PeerTransport
from slurm_ft.train.replicas.watchdog import NO_TIMEOUT
from slurm_ft.train.runtime.communication.address import state_address

_has_directory = False
"""A rank has one entry in the directory, which belongs to its first Manager."""


def default_transport() -> PeerTransport[Any] | None:
    """Returns the replacement for torchft's unauthenticated transport, or None without a key.

    All replicas must make the same choice, so it depends only on the secret, which they share.
    """
    try:
        transport = PeerTransport[Any](NO_TIMEOUT, host=state_address(os.environ))
    except UsageError:  # the run's secret is not visible here
        return None
    transport.trusted = True
    transport.pickles_state = True
    return transport


def open_directory(transport: Any) -> Directory | None:
    """Returns the directory of this rank's peers, or None outside a run. `transport` is the Manager's."""
    global _has_directory
    is_in_run = env.SOCKET in os.environ and bool(os.environ.get(env.RUN))
    if _has_directory or not is_in_run:
        return None
    _has_directory = True
    if not isinstance(transport, PeerTransport):
        transport = default_transport()
    if transport is None:
        return None
    return Directory(transport, os.environ)
