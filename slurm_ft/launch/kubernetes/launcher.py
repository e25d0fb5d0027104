"""The Launcher for Kubernetes: turns a request for a job step into pod manifests."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.launch.base import Allocation, Request, Session, StepRequest
from slurm_ft.launch.keeper import KeeperRequest
from slurm_ft.launch.kubernetes.affinity import avoid_nodes, exclude_nodes
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import POD_FILE, RUN, Manifest, step_pod
from slurm_ft.launch.kubernetes.pods import PodCache
from slurm_ft.launch.kubernetes.step import KubernetesStep
from slurm_ft.util.files import read_json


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
        self._spec = spec
        self.run = session.job_id
        self.api = Api()
        self._template = read_json(Path(SECRET_DIR, POD_FILE))
        self.pods = PodCache(self.api, f"{RUN}={self.run}")
        self.note: Callable[[str], None] = print
        self.avoided_nodes: Callable[[], frozenset[str]] = frozenset
        self._without_room: set[tuple[str, ...]] = set()  # job steps, by their hosts, that found no other node

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        """Returns no job steps: pods cannot share memory, so each agent pod runs its own keeper."""
        return []

    def launch(self, request: Request) -> KubernetesStep:
        """Creates the pods off the avoided nodes. As on Slurm, a replica gets such a node if there is no other."""
        manifests = self._manifests(request)
        nodes = self.avoided_nodes()
        strict = request.hosts not in self._without_room
        self._without_room.discard(request.hosts)
        for manifest in manifests:
            (exclude_nodes if strict else avoid_nodes)(manifest, nodes)
        may_relax = nodes and strict and isinstance(request, StepRequest)
        on_no_room = partial(self._without_room.add, request.hosts) if may_relax else None
        return KubernetesStep(self.api, self.pods, manifests, self.note, new=True, on_no_room=on_no_room)

    def health_check_command(self, host: str, command: str) -> None:
        """Returns None: a spare's GPUs belong to its standby agent, which runs the health check itself."""

    def adopt(self, request: Request, pid: int) -> KubernetesStep:
        return KubernetesStep(self.api, self.pods, self._manifests(request), self.note, new=False)

    def _manifests(self, request: Request) -> list[Manifest]:
        return [
            step_pod(self._template, name, request.name, host, self._command(request, host), os.environ)
            for host, name in pod_names(self.run, request).items()
        ]

    def _command(self, request: Request, host: str) -> list[str]:
        agent = [*request.agent_argv(), f"--host={host}"]
        keeper_argv: list[str] = []
        if self._spec.replica.keeper != "off":
            keeper = KeeperRequest.of(request.paths, [host], 1, self._spec.policy.orphan_timeout)
            keeper_argv = ["--", *keeper.agent_argv(), f"--host={host}"]
        return [sys.executable, ENTRY, str(request.log), "--", *agent, *keeper_argv]
