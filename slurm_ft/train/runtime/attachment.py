"""Finds the rank among the Python processes of a command. Needs only the standard library.

A command may start many: an environment manager, a preprocessing step, the training, its subprocesses. Each runs
through the bootstrap (agent/hook/sitecustomize.py), whose hooks are passive. The one that starts to train *claims* the
rank. It then gets the agent's commands and signals, and the processes that it starts are left alone.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import MutableMapping

PORT_OFFSET = 100
"""Even, because Linux gives bind(0) every second port, and beyond the ports of a script's successive launchers."""

wrapped = False
"""Whether another program has started this process. Otherwise the agent or a launcher has."""
_is_rank = True
_error_file_is_stale = False


def begin(is_wrapped: bool) -> None:
    """Prepares this process before its program runs."""
    global wrapped, _is_rank, _error_file_is_stale
    wrapped = is_wrapped
    _is_rank = not is_wrapped
    _error_file_is_stale = is_wrapped and os.path.exists(os.environ.get("TORCHELASTIC_ERROR_FILE", ""))
    if is_wrapped:
        avoid_taken_port(os.environ)
    elif "SLURM_FT_ATTACH" in os.environ:  # the program may turn out to be a wrapper, or exec itself
        _pass_hook_to_children()


def _pass_hook_to_children() -> None:
    from slurm_ft.node.rank_command import HOOK_DIR  # like hooks.py, this module loads without the rest of slurm-ft

    path = os.environ.get("PYTHONPATH")
    if not path:
        os.environ["PYTHONPATH"] = HOOK_DIR
    elif HOOK_DIR not in path.split(":"):
        os.environ["PYTHONPATH"] = f"{HOOK_DIR}:{path}"


def claim() -> None:
    """Marks this process as the rank."""
    global _is_rank
    _is_rank = True
    remove_stale_error_file()
    if "SLURM_FT_ATTACH" not in os.environ:
        return
    from slurm_ft.node.rank_command import without_launcher_hook

    cleaned = without_launcher_hook(os.environ)
    for name in os.environ.keys() - cleaned.keys():
        del os.environ[name]
    os.environ.update({name: value for name, value in cleaned.items() if os.environ.get(name) != value})


def can_fail_rank() -> bool:
    """Returns whether a crash of this process is the rank's. A wrapper may tolerate that of a helper."""
    return _is_rank


def remove_stale_error_file() -> None:
    """Deletes the traceback of an earlier process of this command, whose failure the wrapper has ignored."""
    global _error_file_is_stale
    if _error_file_is_stale:
        _error_file_is_stale = False
        with contextlib.suppress(OSError, KeyError):
            os.unlink(os.environ["TORCHELASTIC_ERROR_FILE"])


def on_rendezvous() -> None:
    """Notes that this process joins the other ranks, which will wait for it.

    The processes that it starts learn that it uses MASTER_PORT itself, as `trl sft` does before torchrun.
    """
    global _is_rank
    _is_rank = True
    if "SLURM_FT_ATTACH" in os.environ:
        os.environ["SLURM_FT_PORT_TAKEN"] = os.environ.get("MASTER_PORT", "")


def avoid_taken_port(environ: MutableMapping[str, str]) -> None:
    """Moves the rendezvous off a parent's port. The parents of all ranks have met there, so all ranks move."""
    taken = environ.get("SLURM_FT_PORT_TAKEN", "")
    if taken.isdecimal() and taken == environ.get("MASTER_PORT"):
        environ["MASTER_PORT"] = str(int(taken) + PORT_OFFSET)
