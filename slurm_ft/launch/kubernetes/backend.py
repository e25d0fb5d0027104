"""The Backend for runs on Kubernetes."""

from __future__ import annotations

import functools
import os
import subprocess
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.backend import Backend, HeadRequest
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import POD_FILE, is_persistent
from slurm_ft.util.files import read_json


class KubernetesBackend(Backend):
    can_overlap_steps = False  # a second pod would need GPUs of its own, and pods cannot share memory
    restarts_head = True
    head_start_timeout = 180.0  # a pod first has to be scheduled and mount its volumes

    def launcher(self, spec: RunSpec, session: Session) -> Launcher:
        from slurm_ft.launch.kubernetes.launcher import KubernetesLauncher

        return KubernetesLauncher(spec, session)

    def is_temporary(self, path: str) -> bool:
        return _is_temporary(path)

    def start_head(self, request: HeadRequest) -> subprocess.Popen[bytes]:
        """Ignores `request.argv`: the head's pod has its own command and address."""
        from slurm_ft.launch.kubernetes.head_pod import head_argv

        return start_detached(head_argv(request.paths, request.epoch), dict(os.environ), request.paths.head_log)

    def detach_head(self, process: subprocess.Popen[bytes]) -> bool:
        process.kill()  # it only polls the pod
        return True

    def drain_command(self, host: str, reason: str) -> str:
        return f"kubectl cordon {host}"

    def exclude_hint(self, host: str) -> str:
        return "a nodeAffinity in --pod-template"

    def check_cancel(self, job_id: str) -> None:
        hint = f"`kubectl delete job {job_id}` cancels it; `slurm-ft stop` is graceful"
        raise UsageError("this run is a Job on Kubernetes", hint)


@functools.lru_cache(maxsize=1024)
def _is_temporary(path: str) -> bool:
    """Follows symbolic links last, because a volume can hang. The head has the image and the mounts of the ranks."""
    pod = read_json(Path(SECRET_DIR, POD_FILE))
    if "://" in path or is_persistent(pod, path):
        return False
    return not os.path.isabs(path) or not is_persistent(pod, os.path.realpath(path))
