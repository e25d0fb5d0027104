"""Submits the job of an allocation. Its client is either the submitting process, or a function in its batch step."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.errors import EXIT_LAUNCH, EXIT_TRY_AGAIN, LaunchError, RunFailed
from slurm_ft.launch.slurm.srun_command import NO_FABRIC, PROBE_OPTIONS, helper_argv, site_allocation, step_environment
from slurm_ft.mesh.allocation import Allocation
from slurm_ft.mesh.calls.runtime import Stopped
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE, await_ends, stop_meshes_of_job
from slurm_ft.mesh.lifetime.tether import Tether
from slurm_ft.mesh.program_parent import claim, claim_file
from slurm_ft.mesh.program_requeue import ProgramRequeue
from slurm_ft.mesh.successor import start_successors
from slurm_ft.observe.jobs import JobWatch
from slurm_ft.observe.text import plural
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, SubmittedJob
from slurm_ft.slurm.commands import SLURM_CONF_VARS
from slurm_ft.slurm.hostlist import expand
from slurm_ft.submit import slurm_job
from slurm_ft.submit.job_request import JobRequest
from slurm_ft.submit.placement import head_address
from slurm_ft.submit.submitted_run import after_submission
from slurm_ft.util import lookup, private, search_path, secrets
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_log, write_json
from slurm_ft.wire.peer_stream import address_towards

POLL_INTERVAL = 0.2
SRUN_TIMEOUT = 120.0
"""The first job step on a node may have to wait for its prolog."""
LOCAL_MINUTES = 365 * 24 * 60
"""The time limit of a local job, which submitit requires."""
MAX_ROUTES = 8
"""How many nodes to try in search of a route. The names of powered-down cloud nodes do not resolve."""


@dataclass(frozen=True)
class Hold:
    """The batch step of a job whose client is elsewhere. It leaves the job's environment in `environ_file`."""

    client: Client
    environ_file: str

    def __call__(self) -> None:
        _replace_submitits_handlers(signal.SIG_DFL)
        private.write(Path(self.environ_file), json.dumps(dict(os.environ)), sync=True)
        try:
            self.client.connect().close()
        except OSError as error:
            os.unlink(self.environ_file)
            endpoint = f"{self.client.address}, port {self.client.port}"
            print(f"{socket.gethostname()} cannot reach the client at {endpoint}: {error}", file=sys.stderr)
            raise SystemExit(EXIT_LAUNCH) from None
        holder.hold(self.client, os.environ["SLURM_JOB_ID"])
        await_ends(stop_meshes_of_job(EXIT_TRY_AGAIN, CLIENT_IS_GONE))


@dataclass(frozen=True)
class RunClient:
    """The batch step of a job that runs its own client. `local_nodes` is 0 in a Slurm job."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    runs: str
    placeholder: str = ""
    local_nodes: int = 0
    visible_gpus: str | None = None
    is_repeatable: bool = False

    def __getstate__(self) -> dict[str, Any]:
        """Prepares the job for the imports of `function`, which is unpickled after the first two entries."""
        return {
            "_search_path": search_path.AdoptedWhenUnpickled(),
            "_imported_first": sys.modules.get("slurm_ft.monarch.job"),  # before the program's actors import Monarch
            **vars(self),
        }

    def __call__(self) -> Any:
        _replace_submitits_handlers(raise_stopped)
        try:
            allocation = replace(self._allocation(), runs=self.runs, is_repeatable=self.is_repeatable)
            repeats = self.is_repeatable and not self.local_nodes
            with _repeating(allocation) if repeats else contextlib.nullcontext(), allocation:
                return self.function(allocation, *self.args)
        except Stopped:  # submitit records only an Exception as the job's result
            raise RunFailed("the job was cancelled or has reached its time limit") from None

    def _allocation(self) -> Allocation:
        """Returns the job's nodes. Starts a holder, unless the successors of a repeatable program take its place."""
        if self.local_nodes:
            del os.environ["CUDA_VISIBLE_DEVICES"]  # submitit hides all GPUs from a local job
            if self.visible_gpus is not None:
                os.environ["CUDA_VISIBLE_DEVICES"] = self.visible_gpus
            return Allocation.local(self.local_nodes)
        allocation = Allocation.here()
        self._remove_placeholder(allocation.job_id)
        if self.is_repeatable:  # lost nodes go last, among the spares
            lost = OwnJob(os.environ).lost(allocation.hosts)
            return replace(allocation, hosts=tuple(sorted(allocation.hosts, key=lambda host: host in lost)))
        if len(allocation.hosts) > 1:
            folder = Path(os.environ["SUBMITIT_FOLDER"])
            log = folder / f"{allocation.job_id}_holder.log"
            Tether(allocation.address, folder).start_holder(allocation.hosts[-1], os.environ, log)
        return allocation

    def _remove_placeholder(self, job_id: str) -> None:
        """Removes the folder that has stood in for the job's runs while it was queued."""
        placeholder = RunPaths(self.placeholder.replace("%j", job_id))
        with contextlib.suppress(OSError):
            placeholder.submitted.unlink()
            placeholder.root.rmdir()


@contextlib.contextmanager
def _repeating(allocation: Allocation) -> Iterator[None]:
    """Has the program in the block called again: after the loss of its node, or if a training needs another job.

    Use it in the main thread. Raises SystemExit, which leaves submitit no result, if the job is requeued.
    """
    folder = Path(os.environ["SUBMITIT_FOLDER"])
    tether = Tether(allocation.address, folder)
    succession = claim_file(folder, os.getppid())
    start_successors(allocation, tether.client, succession)
    if env.LOST_NODES in os.environ:
        await_ends(stop_meshes_of_job(EXIT_TRY_AGAIN, CLIENT_IS_GONE))
    requeue = ProgramRequeue(allocation)
    try:
        yield
    finally:
        requeue.on_program_ended()
        while not claim(succession):  # this node was only cut off, and its exit would end the successor's job
            signal.pause()
        if requeue.requeue_if_unfinished():
            raise SystemExit(EXIT_TRY_AGAIN)


def launch_locally(client: RunClient, nodes: int) -> Any:
    """Runs a client on this machine with simulated nodes, and returns submitit's Job."""
    import submitit

    Allocation.local(nodes)  # raises now if the number is invalid
    folder = Path(client.runs, ".submitit")
    folder.mkdir(0o700, parents=True, exist_ok=True)
    executor = submitit.LocalExecutor(folder)
    executor.update_parameters(timeout_min=LOCAL_MINUTES)
    return executor.submit(replace(client, local_nodes=nodes, visible_gpus=os.environ.get("CUDA_VISIBLE_DEVICES")))


def _replace_submitits_handlers(on_sigterm: Any) -> None:
    """Installs our signal handlers. submitit's ignore SIGTERM, and end the job at the warning of the time limit."""
    signal.signal(signal.SIGTERM, on_sigterm)
    signal.signal(signal.SIGUSR2, _on_time_limit_warning)


def _on_time_limit_warning(number: int, frame: object) -> None:
    if "SLURM_JOB_ID" in os.environ:
        why, code = SIGNALS[signal.SIGUSR2]
        stop_meshes_of_job(code, why)


def raise_stopped(number: int, frame: object) -> None:
    signal.signal(number, lambda *_: None)  # the cleanup must not be interrupted
    raise Stopped(128 + number)


def allocate(request: JobRequest, partition: str, notify: Callable[[str], None]) -> Allocation:
    """Submits a job, and waits until it has contacted this process. Any exception cancels the job."""
    tether = Tether(client_address(partition), request.folder)
    environ_file = request.folder / f"{secrets.token_hex(8)}_environ.json"
    with contextlib.ExitStack() as stack:
        stack.callback(tether.close)
        stack.callback(environ_file.unlink, missing_ok=True)
        job, _ = slurm_job.submit_callable(request, Hold(tether.client, str(environ_file)))
        slurm = SlurmClient(cluster=job.cluster)
        stack.callback(slurm.cancel, job.job_id)  # if Slurm is unreachable, the holders end the job
        with _cancelling_at_death(job):
            notify(f"submitted job {job.job_id} for {plural(request.spec.hosts, 'node')}")
            environ = _await_contact(request, job, tether, environ_file, notify)
        hosts = tuple(expand(environ["SLURM_JOB_NODELIST"]))
        _check_srun(hosts[-1], environ)
        runs = str(request.folder.parent)
        allocation = Allocation(hosts, "slurm", tether.client.address, job.job_id, environ, runs, is_remote=True)
        tether.on_disconnect = allocation.check_job
        if len(hosts) > 1:
            tether.start_holder(hosts[-1], environ, request.folder / f"{job.job_id}_holder.log")
        notify(f"job {job.job_id} has started on {environ['SLURM_JOB_NODELIST']}")
        allocation.resources.push(stack.pop_all())
    return allocation


@contextlib.contextmanager
def _cancelling_at_death(job: SubmittedJob) -> Iterator[None]:
    """Cancels the job if this process dies within the block.

    A job that waits in the queue has no holder yet. So a shell cancels it if its input ends without a line.
    """
    scancel = ["scancel", *([f"--clusters={job.cluster}"] if job.cluster else []), job.job_id]
    argv = ["/bin/sh", "-c", 'read -r line || exec "$@"', "sh", *scancel]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True) as shell:
        try:
            yield
        finally:
            shell.communicate(b"\n")


def _check_srun(host: str, environ: Mapping[str, str]) -> None:
    """Raises LaunchError unless this machine can start a job step on `host`.

    The nodes connect to each srun of this machine, on other ports than the holder's.
    """
    options = ("--gres=none", NO_FABRIC, "--exact", *PROBE_OPTIONS)
    argv = helper_argv(site_allocation(environ), "sft-probe", [host], ["true"], *options)
    try:
        result = subprocess.run(argv, env=step_environment(environ, ""), capture_output=True, timeout=SRUN_TIMEOUT)
        problem = result.stderr.decode(errors="replace").strip() if result.returncode else ""
    except subprocess.TimeoutExpired:
        problem = f"srun has not finished within {SRUN_TIMEOUT:g} s"
    if problem:
        raise LaunchError(
            f"this machine cannot start a job step on {host}: {problem.splitlines()[-1]}",
            "the nodes must be able to connect to srun here (SrunPortRange); if they cannot, use Cluster.launch",
        )


def launch(request: JobRequest, client: RunClient) -> Any:
    """Submits a job that runs `client`, and returns submitit's Job.

    Until the job starts, a folder stands in for its runs, so that the commands find it.
    """
    client = replace(client, placeholder=request.run_dir)
    job, handle = slurm_job.submit_callable(request, client, "slurm_ft.mesh.program_parent")
    paths = RunPaths(request.run_dir.replace("%j", job.job_id))
    with after_submission([job]):
        paths.root.mkdir(exist_ok=True)
        write_json(paths.submitted, {"name": request.spec.name, "job_id": job.job_id})
    return handle


def client_address(partition: str) -> str:
    """Returns this machine's address on the route to the compute nodes, which a login node's name may not be."""
    if not os.environ.get(env.ADDRESS):
        for node in SlurmClient().node_addresses(partition)[:MAX_ROUTES]:
            with contextlib.suppress(OSError):
                return address_towards(f"udp://[{node}]:9" if ":" in node else f"udp://{node}:9")
    return head_address(socket.gethostname().split(".")[0], os.environ)


def _await_contact(
    request: JobRequest, job: SubmittedJob, tether: Tether, environ_file: Path, notify: Callable[[str], None]
) -> dict[str, str]:
    """Waits until the job has contacted this process. Raises LaunchError if it ends first.

    Returns the environment for job steps: the job's, with what its `setup` lines have changed.
    """
    has_ended = JobWatch(RunPaths(request.folder), job.job_id, notify, cluster=job.cluster)
    while not (tether.was_contacted and lookup.exists(refreshed(environ_file))):
        time.sleep(POLL_INTERVAL)
        if has_ended():
            raise _why_no_contact(request.folder / f"{job.job_id}_0_log.err", job)
    with private.open_checked(environ_file) as file:
        environ: dict[str, str] = json.load(file)
    environ_file.unlink()  # it may contain secrets
    # Without slurm.conf files, the nodes have a path to their cached configuration that does not exist here.
    from_job = {name: value for name, value in environ.items() if name not in SLURM_CONF_VARS}
    return from_job | {name: os.environ[name] for name in SLURM_CONF_VARS if name in os.environ}


def _why_no_contact(log: Path, job: SubmittedJob) -> LaunchError:
    last_line = "".join(read_log(log, -4096).strip().splitlines()[-1:])
    if "cannot reach the client" in last_line:
        return LaunchError(
            f"the nodes of job {job.job_id} cannot reach this process: {last_line}",
            f"set {env.ADDRESS} to an address of this machine that they can reach, or use Cluster.launch",
        )
    view = SlurmClient(cluster=job.cluster).job(job.job_id)
    reasons = [view.state.description, view.end_reason] if isinstance(view, JobView) else []
    why = "; ".join(filter(None, [*reasons, last_line]))
    return LaunchError(f"job {job.job_id} ended before it contacted this process: {why}", f"see {log}")
