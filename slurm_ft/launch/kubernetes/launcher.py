"""The Launcher for Kubernetes: turns a request for a job step into pod manifests."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.files import read_json
from slurm_ft.launch.base import Allocation, Request, Session
from slurm_ft.launch.keeper import KeeperRequest
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import POD_FILE, RUN, Manifest, owner, step_pod
from slurm_ft.launch.kubernetes.pods import PodCache
from slurm_ft.launch.kubernetes.step import KubernetesStep


def hosts(count: int) -> list[str]:
    return [f"pod{index}" for index in range(count)]


def pod_names(run: str, request: Request) -> dict[str, str]:
    """Maps each node of a job step to the name of its pod."""
    step = f"{run}-{request.name.removeprefix('sft-')}"
    return {host: step if len(request.hosts) == 1 else f"{step}-{index}" for index, host in enumerate(request.hosts)}


class KubernetesLauncher:
    allocation: Allocation | None = None
    can_probe_hosts = False  # a pod's address disappears with it, and the API server reports its exit

    def __init__(self, spec: RunSpec, session: Session) -> None:
        self._spec, self._run = spec, session.job_id
        self._api = Api()
        self._template = read_json(Path(SECRET_DIR, POD_FILE))
        self._pods = PodCache(self._api, f"{RUN}={self._run}")
        self.note: Callable[[str], None] = print

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        """Returns no job steps: pods cannot share memory, so each agent pod runs its own keeper."""
        return []

    def launch(self, request: Request) -> KubernetesStep:
        return KubernetesStep(self._api, self._pods, self._manifests(request), self.note, new=True)

    def health_check_command(self, host: str, command: str) -> None:
        """Returns None: a spare's GPUs belong to its standby agent, which runs the health check itself."""

    def adopt(self, request: Request, pid: int) -> KubernetesStep:
        return KubernetesStep(self._api, self._pods, self._manifests(request), self.note, new=False)

    def _manifests(self, request: Request) -> list[Manifest]:
        job = owner(self._run, os.environ)
        return [
            step_pod(self._template, name, request.name, host, self._command(request, host), job)
            for host, name in pod_names(self._run, request).items()
        ]

    def _command(self, request: Request, host: str) -> list[str]:
        agent = [*request.agent_argv(), f"--host={host}"]
        keeper_argv: list[str] = []
        if self._spec.replica.keeper != "off":
            keeper = KeeperRequest.of(request.paths, [host], 1, self._spec.policy.orphan_timeout)
            keeper_argv = ["--", *keeper.agent_argv(), f"--host={host}"]
        return [sys.executable, ENTRY, str(request.log), "--", *agent, *keeper_argv]
