"""The marker file that stops replicas which start after the training has finished."""

from __future__ import annotations

import json
import logging

from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.session import session_id
from slurm_ft.util.coherence import read_shared
from slurm_ft.util.files import write_json

logger = logging.getLogger(__name__)


def mark_finished(info: RankInfo, steps: int) -> None:
    """Records in the run folder that a replica has committed all training steps.

    A write error, such as a full disk, only causes a warning. A replica that starts later may then train needlessly.
    """
    if info.run is None or info.rank != 0:
        return
    file = info.titan_folder / "finished.json"
    marker = {"steps": steps, "replica": info.replica, "session": session_id(info.run)}
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_json(file, marker)
    except OSError as error:
        logger.warning("cannot write the completion marker %s: %s", file, error.strerror or error)


def is_finished(info: RankInfo, steps: int) -> bool:
    """Returns whether a replica has finished at least `steps` training steps in this session.

    The marker of an earlier session is ignored: that session did not succeed, so its result may not be on disk.
    """
    if info.run is None or not info.fault_tolerant:
        return False
    try:
        marker = json.loads(read_shared(info.titan_folder / "finished.json"))
        return bool(marker["steps"] >= steps and marker["session"] == session_id(info.run))
    except (OSError, ValueError, KeyError, TypeError):
        return False
