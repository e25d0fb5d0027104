"""The ordinary run whose ranks are the processes of a training mesh. All methods block."""

from __future__ import annotations

import os
import site
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, LaunchError, TryAgain
from slurm_ft.head.session import open_run
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.detached import detach_srun, start_detached
from slurm_ft.launch.slurm.srun_command import allocation_from, head_argv, step_environment
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime.own_job import OwnJob, with_job_variables
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE, await_ends, stop_mesh_in
from slurm_ft.mesh.values import log
from slurm_ft.node.rank_command import IMAGE_PYTHON
from slurm_ft.observe.liveness import session_start
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_settings
from slurm_ft.util import secrets
from slurm_ft.util.files import read_log, write_json
from slurm_ft.util.own_python import own_python
from slurm_ft.wire.channel import make_keys

POLL_INTERVAL = 0.05


class TrainingRun:
    """A mesh's run: its folder, its spec and its head.

    `environ` is the job's environment. `exit_code` and `ended` are set once the run is over, or lacks nodes to start.
    """

    def __init__(self, paths: RunPaths, spec: RunSpec, hosts: Sequence[str], environ: Mapping[str, str]) -> None:
        settings = config.load()
        if spec.roles and settings.defaults().get("image"):
            log.warning("SlurmFTJob ignores the setting `image`: its actors run in the environment of its program")
            settings = settings.without(("image",))
        self.paths = paths
        self.spec = with_settings(spec, settings, environ).validate()
        if self.spec.replica.image:
            command = (IMAGE_PYTHON, *spec.replica.command[1:])
            self.spec = replace(self.spec, replica=replace(self.spec.replica, command=command))
        self.hosts = list(hosts)
        self.exit_code: int | None = None
        self.ended = threading.Event()
        self._uses_slurm = backend_of(spec.cluster).uses_slurm
        network = settings.variables() if self._uses_slurm else {}
        self._environ = {**network, **environ, env.MESH_ID: secrets.token_hex(4)}
        self.files = paths.mesh_files(self._environ)

    def prepare(self) -> None:
        """Creates the folders, and stops a mesh that this program's predecessor in the job has left running there.

        Raises RunFolderError, or TryAgain if the job has lost too many nodes.
        """
        open_run(self.paths, self.spec)
        if self._uses_slurm:
            self._leave_out_lost_nodes()
            job_record.add_run(self.paths.root, self._environ)
        # Without a job record, the program's successor has not been able to find this run before.
        is_successor = env.LOST_NODES in self._environ
        if is_successor and stop_mesh_in(self.paths, self._environ["SLURM_JOB_ID"], EXIT_TRY_AGAIN, CLIENT_IS_GONE):
            await_ends([self.paths])
        self.files.secret.mkdir(parents=True)
        make_keys(self.files)

    def _leave_out_lost_nodes(self) -> None:
        """Removes the job's lost nodes from `hosts`, at the cost of a spare each. Raises TryAgain if too few remain."""
        lost = OwnJob(self._environ).lost(self.hosts)
        if len(lost) > self.spec.spares:
            raise TryAgain(f"the job has lost {', '.join(lost)}, and no spare node is left", "continue in a new job")
        self.hosts = [host for host in self.hosts if host not in lost]
        self.spec = replace(self.spec, spares=self.spec.spares - len(lost))

    def start(self, client: Client, worker_config: Mapping[str, Any]) -> int:
        """Starts the head, and returns the offset of its first event. Raises LaunchError with the head's output."""
        paths = self.paths
        worker = {**worker_config, "python": sys.version_info[:2]}
        if self.spec.replica.image:  # it has its own packages
            installed = tuple(f"{prefix}/lib" for prefix in (sys.prefix, sys.base_prefix, site.getuserbase()))
            first, last = worker["sys_path"]
            worker["sys_path"] = first, [path for path in last if not path.startswith(installed)]
        content = {"client": client, "worker": worker, "spec": self.spec.to_json(), "hosts": self.hosts}
        write_json(self.files.mesh, content, 0o600)
        earlier_events = log_size(paths.events)
        earlier_output = log_size(paths.head_log)
        head = start_detached(*self._head_command(), paths.head_log)
        threading.Thread(target=head.wait, name="slurm-ft head", daemon=True).start()
        try:
            while (offset := session_start(paths, earlier_events)) is None:
                if head.returncode is not None:
                    output = read_log(paths.head_log, earlier_output).strip().removeprefix("error: ")
                    why = output.partition("\nsrun: ")[0] or f"exit code {head.returncode}"
                    raise LaunchError(f"the mesh did not start: {why}", f"see {paths.head_log}")
                time.sleep(POLL_INTERVAL)
        except BaseException:
            head.terminate()
            raise
        if self._uses_slurm and head.returncode is None:  # the head must be able to save after this process is gone
            detach_srun(head.pid)
        return offset

    def _head_command(self) -> tuple[list[str], dict[str, str]]:
        argv = [*own_python(), "-m", "slurm_ft.mesh.training.run_head", str(self.paths.root)]
        if not self._uses_slurm:
            return argv, self._environ
        host = self.hosts[0]
        environ = step_environment(self._environ, str(self.paths.root))
        if os.environ.get("SLURMD_NODENAME") != host:  # it is the address of this machine
            environ.pop(env.ADDRESS, None)
        job = allocation_from(self._environ, self.spec.host.srun_args)
        return head_argv(host, 0, job, with_job_variables(argv, self._environ)), environ

    def end(self, code: int) -> None:
        """Records that the run is over, and wakes the threads that wait for that."""
        self.exit_code = code
        self.ended.set()

    @property
    def needs_another_job(self) -> bool:
        return self.exit_code == EXIT_TRY_AGAIN
