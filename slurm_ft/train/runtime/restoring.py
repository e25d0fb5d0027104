"""Remembers whether slurm-ft, and not the program, restores this process's state. Needs only the standard library."""

from __future__ import annotations


class Record:
    """What has happened in this process. Neither fact is ever taken back."""

    restores_state = False
    has_resumed = False


_record = Record()


def note_restorer() -> None:
    """Records that an adapter or a Manager restores a training of this process from every source."""
    _record.restores_state = True


def restores_state() -> bool:
    """Returns whether slurm-ft restores any training of this process from every source.

    That does not hold for a `keep` loop, which loads its own checkpoints.
    """
    return _record.restores_state


def note_resume() -> None:
    """Records that slurm-ft has restored a state in this process."""
    _record.has_resumed = True


def has_resumed() -> bool:
    """Returns whether slurm-ft has restored a state in this process."""
    return _record.has_resumed
