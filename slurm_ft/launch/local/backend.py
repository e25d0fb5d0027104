"""The Backend for runs on this machine."""

from __future__ import annotations

import os
import subprocess

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.launch.backend import Backend, HeadRequest
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.detached import start_detached
from slurm_ft.run_folder.paths import RunPaths


class LocalBackend(Backend):
    is_one_machine = True

    def launcher(self, spec: RunSpec, session: Session) -> Launcher:
        from slurm_ft.launch.local.launcher import LocalLauncher

        return LocalLauncher(session.copy)

    def clean_up(self, paths: RunPaths) -> None:
        from slurm_ft.launch.local.launcher import sweep

        sweep(paths.root)

    def start_head(self, request: HeadRequest) -> subprocess.Popen[bytes]:
        # The cleanup of the caller's job step kills all processes that have this variable.
        environ = {name: value for name, value in os.environ.items() if name != env.STEP}
        return start_detached(request.argv, environ, request.paths.head_log)

    def detach_head(self, process: subprocess.Popen[bytes]) -> bool:
        return False  # the process is the head itself
