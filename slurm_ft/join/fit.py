"""Finds out whether this job fits a run, before any of its ranks can disturb the training.

A refusal costs the job its time in the queue. So what cannot be found out is no reason for one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import re
import shutil
import socket
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path

from slurm_ft import __version__, env
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.job_decisions import Refusal
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.head.head import print_status
from slurm_ft.health.software import rank_versions
from slurm_ft.join.probe import probe_nodes
from slurm_ft.join.probe_task import NodeReport
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.backend import allocation_of
from slurm_ft.node.rank_command import expand_titan, is_mesh_worker, needs_launcher_hook
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import compress
from slurm_ft.train.patches.versions import UNKNOWN
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry
from slurm_ft.wire.job_messages import JobTerms, Listener, NodeTraits, Peer

OWNER_HINT = "only its owner can join it"
ENVIRONMENT_HINT = "load the same modules and Python environment as in the run's own job"
NETWORK_HINT = "use a partition on the same network"
SLINGSHOT_HINT = (
    "Slurm gives each job its own VNI. Start the run with --env NCCL_NET=Socket, which is slower, or connect its "
    "replicas with gloo, or use a VNI for all jobs if your site has one; see `slurm-ft docs settings slingshot`"
)
GPU_KINDS = {"cuda": "NVIDIA GPUs", "rocm": "AMD GPUs", "": "no GPUs"}
LAUNCHER_RANKS = re.compile(r"--(?:nproc[-_]per[-_]node|num[-_]gpus)[= ](\d+)(?:\s|$)")
"""The options of torchrun and DeepSpeed that fix the number of ranks on a node."""


# --- Before this job contacts the controller -------------------------------------------------------------------------


def check_owner(paths: RunPaths) -> None:
    """Raises UsageError if the run is another user's, whose files this job's ranks would then share.

    The folder of its keys tells, because somebody else may have made the run folder for a whole project.
    """
    try:
        owner = paths.secret.stat().st_uid
    except PermissionError:
        closed = next(folder for folder in paths.secret.parents if os.path.exists(folder))
        name = _user_name(closed.stat().st_uid)
        raise UsageError(f"you may not open `{closed}`, which belongs to {name}", OWNER_HINT) from None
    except OSError:  # the run may yet be created
        return
    if owner != os.geteuid() and owner != _owner_of_new_files(paths.secret):
        raise UsageError(f"the run belongs to {_user_name(owner)}", OWNER_HINT)


def _owner_of_new_files(folder: Path) -> int | None:
    """SMB and NFS may show this user's files as another's. Returns None if this user cannot write there."""
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_uid
    return None


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # compute nodes may know only the job's user
        return f"user {uid}"


def check_version(paths: RunPaths) -> None:
    """Raises UsageError if this process might not understand the run's files and messages. It parses none of them."""
    version = retry(read_json, paths.session).get("version")
    if version != __version__:
        theirs = f"slurm-ft {version}" if version else "an earlier release of slurm-ft"
        raise UsageError(f"the run uses {theirs}, and this job {__version__}", "load the same version in this job")


def check_kind_of_run(spec: RunSpec) -> None:
    """Raises UsageError if no job can join this run."""
    if spec.cluster == "kubernetes":
        raise UsageError("the run is on Kubernetes, which replaces lost nodes itself", "only Slurm's jobs can join")
    if spec.roles or is_mesh_worker(spec.replica.command):
        raise UsageError("the run is a mesh, whose processes belong to its program's job", "give it spare nodes")
    if spec.policy.is_shared:
        raise UsageError("the run has --jobs, and consists of the tasks of its job array", "stop it, and submit more")
    if spec.replicas == 1:
        hint = "only programs with replicas train on in part; see `slurm-ft docs replicas`"
        raise UsageError("the run has one replica, which must lie within one job", hint)


def check_job(spec: RunSpec, head: Session, own: Session, command: Sequence[str]) -> Refusal | None:
    """Returns why this job would not run the same ranks as the head's. `command` is its own program, if it has one."""
    if command and program_of(command) != program_of(spec.replica.command):
        error = f"the run trains with `{program_of(spec.replica.command)}`, and this job with `{program_of(command)}`"
        return Refusal(error, "use the run's own script")
    if not head.gpus_per_host:  # Slurm may not manage its GPUs, so only the probe can compare them
        return None
    return _compare_gpu_counts(spec.replica, head.gpus_per_host, own.gpus_per_host, "this job")


def _compare_gpu_counts(replica: ReplicaSpec, theirs: int, ours: int, who: str) -> Refusal | None:
    """`theirs` and `ours` are GPUs per node. `who` has ours."""
    ranks = _fixed_ranks(replica)
    if ranks is None and ours != theirs:
        error = f"the run has {theirs} GPUs on each node, for which its command may start a rank each"
        return Refusal(f"{error}, and {who} has {ours}", f"add #SBATCH --gpus-per-node={theirs}")
    needed = min(theirs, ranks or theirs)
    if ours < needed:
        error = f"the run's ranks need {needed} GPUs on each node, and {who} has {ours}"
        return Refusal(error, f"add #SBATCH --gpus-per-node={needed}")
    return None


def _fixed_ranks(replica: ReplicaSpec) -> int | None:
    """Returns the ranks on each node, or None if a launcher may count the GPUs."""
    if replica.ranks_per_host > 1 or not needs_launcher_hook(replica.command):
        return replica.ranks_per_host
    option = LAUNCHER_RANKS.search(" ".join(replica.command))
    return int(option[1]) if option else None


# --- With the controller's terms -------------------------------------------------------------------------------------


async def check_peers(
    paths: RunPaths, spec: RunSpec, own: Session, next_terms: Callable[[], Awaitable[JobTerms]]
) -> Refusal | None:
    """Returns why this job's ranks could not train with the run's. Call it in the run's working directory.

    It may set a variable that makes this job's agents follow their peers' choice of a network.
    """
    terms = await next_terms()
    if refusal := await asyncio.to_thread(_check_program, spec.replica, terms["versions"]):
        return refusal
    if backend_of(spec.cluster).is_one_machine:
        return None

    reports = await _probe(paths, spec, own, terms)
    verdicts = _judge_nodes(spec.replica, terms, reports)
    if len(verdicts) < len(own.hosts) or any(verdicts.values()):
        terms = await next_terms()  # a peer or the controller may have just restarted
        reports = await _probe(paths, spec, own, terms)
        verdicts |= _judge_nodes(spec.replica, terms, reports)
    if refusal := _refusal_of_job(verdicts):
        return refusal
    if unchecked := [host for host in own.hosts if host not in verdicts]:
        print_status(f"Slurm has not run the check of {compress(unchecked)}; joining without it")
    if any(_would_pick_lone_network(report, terms["peers"]) for report in reports.values()):
        os.environ[env.STATE_INTERFACE] = "none"
    return None


def _check_program(replica: ReplicaSpec, versions: Mapping[str, str | None]) -> Refusal | None:
    """A missing script is no reason: the ranks run its pinned copy."""
    program = expand_titan(replica.command, sys.executable)[0]
    if not replica.image and not shutil.which(program, path=replica.environment.get("PATH")):
        return Refusal(f"this job has no program `{program}`", ENVIRONMENT_HINT)
    own = rank_versions(replica, tuple(versions)) if versions else {}
    for package, ours in own.items():
        theirs = versions[package]
        if theirs not in (None, UNKNOWN) and ours not in (theirs, UNKNOWN):
            error = f"the run trains with {package} {theirs}, and this job has {ours or 'none'}"
            return Refusal(error, f"{ENVIRONMENT_HINT}; after an upgrade, stop and resume the run")
    return None


async def _probe(paths: RunPaths, spec: RunSpec, own: Session, terms: JobTerms) -> dict[str, NodeReport]:
    allocation = allocation_of(spec, own)
    entries = [listener["entry"] for peer in terms["peers"] for listener in _used_listeners(peer, terms)]
    reports = await probe_nodes(paths, allocation, own.hosts, entries)
    has_vni = any(report["traits"]["vni"] for report in reports.values() if "traits" in report)
    if has_vni and spec.replica.hosts == 1 and len(own.hosts) > 1:  # a job step of one node may get none
        alone = await probe_nodes(paths, allocation, own.hosts[:1], ())
        vni = next((report["traits"]["vni"] for report in alone.values() if "traits" in report), "")
        for report in reports.values():
            if "traits" in report:
                report["traits"]["vni"] = vni
    return reports


def _uses_nccl(peer: Peer, terms: JobTerms) -> bool:
    """Whether NCCL or RCCL connects the replicas. That is the default on GPUs."""
    return bool(peer["traits"]["platform"]) and not terms["uses_gloo"]


def _used_listeners(peer: Peer, terms: JobTerms) -> list[Listener]:
    return [listener for listener in peer["listeners"] if _uses_nccl(peer, terms) or not listener["is_for_nccl"]]


def _judge_nodes(replica: ReplicaSpec, terms: JobTerms, reports: Mapping[str, NodeReport]) -> dict[str, Refusal | None]:
    return {host: _judge_node(replica, terms, report) for host, report in reports.items()}


def _refusal_of_job(verdicts: Mapping[str, Refusal | None]) -> Refusal | None:
    """Returns the first node's refusal. If other nodes fit, its hint is to leave out those that do not."""
    refusals = {host: refusal for host, refusal in verdicts.items() if refusal}
    if not refusals:
        return None
    first = refusals[min(refusals)]
    if len(refusals) == len(verdicts):
        return first
    return Refusal(first.error, f"the job's other nodes fit: add #SBATCH --exclude={compress(sorted(refusals))}")


def _judge_node(replica: ReplicaSpec, terms: JobTerms, report: NodeReport) -> Refusal | None:
    host = report["host"]
    if "unreadable" in report:
        return Refusal(f"{host} cannot read the run folder: {report['unreadable']}", "use nodes that mount it")
    if "controller_error" in report:
        return Refusal(f"{host} cannot reach the run's controller at {report['controller_error']}", NETWORK_HINT)
    # The peers train together, so a node that fits one of them fits. Another may be the one with a bad link.
    refusals = [_compare_with_peer(replica, terms, report, peer) for peer in terms["peers"]]
    return refusals[0] if refusals and all(refusals) else None


def _compare_with_peer(replica: ReplicaSpec, terms: JobTerms, report: NodeReport, peer: Peer) -> Refusal | None:
    host = report["host"]
    for listener in _used_listeners(peer, terms):
        if error := report["errors"].get(listener["entry"]):
            network = listener["network"]
            hint = f"{NETWORK_HINT}, or start the run with a --state-interface that both jobs have"
            return Refusal(f"{host} cannot reach {peer['host']} on {network}, which the run uses: {error}", hint)
    if refusal := _compare_gpus(replica, terms, peer["traits"], report["traits"], host):
        return refusal
    return _compare_nccl(peer["traits"], report["traits"], host) if _uses_nccl(peer, terms) else None


def _compare_gpus(
    replica: ReplicaSpec, terms: JobTerms, theirs: NodeTraits, ours: NodeTraits, host: str
) -> Refusal | None:
    if (terms["versions"].get("torch") or "").endswith("+cpu"):  # that build sees no GPU
        return None
    if ours["platform"] == theirs["platform"]:
        return _compare_gpu_counts(replica, theirs["gpus"], ours["gpus"], host)
    error = f"the run's nodes have {GPU_KINDS[theirs['platform']]}, and {host} has {GPU_KINDS[ours['platform']]}"
    return Refusal(error, "use the same kind of nodes")


def _compare_nccl(theirs: NodeTraits, ours: NodeTraits, host: str) -> Refusal | None:
    """Heals need no VNI, because their transport falls back to TCP."""
    if theirs["nccl_uses_tcp"] and ours["nccl_uses_tcp"]:
        return None
    if theirs["nccl_uses_tcp"]:
        error = f"the run's collectives use TCP, and those of {host} would use RDMA"
        return Refusal(error, "add `export NCCL_NET=Socket` to this job")
    if theirs["vni"] != ours["vni"]:
        vnis = f"the run: {theirs['vni'] or 'none'}, {host}: {ours['vni'] or 'none'}"
        return Refusal(f"this job shares no VNI with the run on Slingshot ({vnis})", SLINGSHOT_HINT)
    if ours["nccl_uses_tcp"]:
        error = f"the run's collectives use RDMA, and those of {host} would use TCP"
        return Refusal(error, "use nodes on the same fabric, with the same network plugin and NCCL_ variables")
    return None


def _would_pick_lone_network(report: NodeReport, peers: Sequence[Peer]) -> bool:
    """An agent takes the fastest network on which any node answers, which may be only those of its own job."""
    if "fast_subnet" not in report or not peers or any(peer["state_address"] for peer in peers):
        return False
    subnet = ip_network(report["fast_subnet"])
    return not any(ip_address(address) in subnet for peer in peers for address in peer["addresses"])


def no_route_to_head(paths: RunPaths) -> Refusal:
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    return Refusal(f"{host} cannot reach the run's controller at {linked_files.read(paths.endpoint)}", NETWORK_HINT)
