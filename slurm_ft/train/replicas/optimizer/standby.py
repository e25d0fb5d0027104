"""Lets a replica wait while a peer writes a checkpoint that the script has asked for, so that it can take over.

Nobody would repeat such a save: the script may already have noted it, as with its best loss. The replica cannot train
meanwhile, because it needs the state of that step. It would soon wait for the writer's gradients anyway.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery.drafts import Draft
from slurm_ft.train.replicas import final_save, survivors
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.runtime import progress

FIRST_POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 1.0
PATIENCE = 600.0
"""Seconds in which a write does not grow before the next replica writes beside it. The writer may evaluate first."""


def wait(manager: Manager, folder: Path, step: int, ahead: Sequence[str]) -> bool:
    """Returns True once all writers `ahead` are lost, silent or stuck, or False once no write of `step` is owed."""
    draft = Draft(folder, step)
    own_id = ManagerView(manager).replica_id
    interval = FIRST_POLL_INTERVAL
    size = 0
    grown_at = time.monotonic()
    with progress.saving(), manager.waiting():
        while True:
            ahead = survivors.not_lost(ahead)
            if interval == MAX_POLL_INTERVAL:  # most writes end before it is worth asking the peers
                if manager.peers_have_gone_on():  # their script has not asked for this save
                    return False
                silent = final_save.silent_peers(own_id)
                ahead = [member for member in ahead if member not in silent]
            write = draft.peer_progress()  # checked last, because a writer may exit when it is done
            if write.is_complete:
                return False
            if not ahead:
                return True
            if write.size != size:
                size = write.size
                grown_at = time.monotonic()
            elif time.monotonic() - grown_at > PATIENCE:
                ahead = ahead[1:]
                grown_at = time.monotonic()
            time.sleep(interval)
            interval = min(1.3 * interval, MAX_POLL_INTERVAL)
