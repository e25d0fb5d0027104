"""The Launcher for Kubernetes: turns a request for a job step into pod manifests."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.launch.base import (
    KeeperStepRequest,
    Launchable,
    Launcher,
    Service,
    Session,
    StandbyRequest,
    StepRequest,
    StopRequests,
    SupervisorView,
)
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import POD_FILE, RUN, Manifest, step_pod
from slurm_ft.launch.kubernetes.node_affinity import avoid_nodes, exclude_nodes
from slurm_ft.launch.kubernetes.pods import PodCache, pod_names
from slurm_ft.launch.kubernetes.step import KubernetesStep
from slurm_ft.launch.kubernetes.watch import KubernetesWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.own_python import own_python


def hosts(count: int) -> list[str]:
    """Returns the names that stand for a run's nodes. A name stays the same when its pod is replaced."""
    return [f"pod{index}" for index in range(count)]


class KubernetesLauncher(Launcher):
    """Launches each job step as a group of pods, one for each agent.

    Keepers get no job step of their own: pods cannot share memory, so each agent's pod also runs its keeper.
    """

    can_probe_hosts = False  # a pod's address disappears with it, and the API server reports its exit

    def __init__(self, spec: RunSpec, session: Session) -> None:
        super().__init__()
        self._spec = spec
        self.run = session.job_id
        self.api = Api()
        self._template = read_json(Path(SECRET_DIR, POD_FILE))
        self.pods = PodCache(self.api, f"{RUN}={self.run}")
        self._watch: KubernetesWatch | None = None
        # The hosts of each job step whose pods could not be scheduled, because the avoided nodes were excluded.
        self._unschedulable: set[tuple[str, ...]] = set()

    def watch(self, paths: RunPaths, supervisor: SupervisorView, stopper: StopRequests, epoch: int) -> list[Service]:
        self._watch = KubernetesWatch(paths, self._spec, self, supervisor, stopper, epoch)
        return [self._watch.run]

    def is_usable(self, standby: StandbyRequest) -> bool:
        return self._watch is None or self._watch.is_usable(standby)

    def launch(self, request: Launchable) -> KubernetesStep:
        """Creates the pods of a job step, and keeps them off the nodes that the run avoids.

        Those nodes are normally excluded. If a replica's pods then cannot be scheduled, its next launch only prefers
        other nodes. So as on Slurm, a replica gets an avoided node if there is no other.
        """
        manifests = self._manifests(request)
        avoided = self._watch.avoided_nodes() if self._watch else frozenset()
        on_no_room = None
        if request.hosts in self._unschedulable:
            self._unschedulable.remove(request.hosts)  # only this launch may use an avoided node
            for manifest in manifests:
                avoid_nodes(manifest, avoided)
        else:
            for manifest in manifests:
                exclude_nodes(manifest, avoided)
            if avoided and isinstance(request, StepRequest):
                on_no_room = partial(self._unschedulable.add, request.hosts)
        return KubernetesStep(self.api, self.pods, manifests, self.note, new=True, on_no_room=on_no_room)

    def health_check_command(self, host: str, command: str) -> None:
        """Returns None: a spare's GPUs belong to its standby agent, which runs the health check itself."""

    def adopt(self, request: Launchable, pid: int) -> KubernetesStep:
        return KubernetesStep(self.api, self.pods, self._manifests(request), self.note, new=False)

    def _manifests(self, request: Launchable) -> list[Manifest]:
        return [
            step_pod(self._template, name, request.name, host, self._command(request, host), os.environ)
            for host, name in pod_names(self.run, request).items()
        ]

    def _command(self, request: Launchable, host: str) -> list[str]:
        """Returns a pod's command: the entry point, followed by the commands of the agent and, if any, the keeper."""
        agent = [*request.agent_argv(), f"--host={host}"]
        keeper_argv: list[str] = []
        if self._spec.replica.keeper != "off":
            keeper = KeeperStepRequest(request.paths, (host,), 1, self._spec.policy.orphan_timeout)
            keeper_argv = ["--", *keeper.agent_argv(), f"--host={host}"]
        return [*own_python(), "-m", ENTRY, str(request.log), "--", *agent, *keeper_argv]
