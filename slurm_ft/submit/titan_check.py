"""Checks a `titan` command before its job is queued."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import EXIT_USAGE, UsageError
from slurm_ft.node.rank_command import expand_titan
from slurm_ft.submit.program_checks import missing_titan
from slurm_ft.submit.scripts import prologue
from slurm_ft.submit.scripts.shell import commands
from slurm_ft.train import titan
from slurm_ft.train.patches.versions import find_version, newer_titan, titan_conflict, untested_warning
from slurm_ft.train.titan.options import MissingData, UnavailableHere

TIMEOUT = 120.0
"""The check's timeout in seconds. Importing torch from a shared file system can be slow."""
PROVIDES_NO_DATA = re.compile(
    r"\s*($|#(?!SBATCH.*(--chdir|-D))|\w+=\S*\s*$|(source|\.|module|conda|export|set|echo) |.*slurm-ft )"
)
"""A shell command that is not expected to create files or to change the directory."""
MISSING_DATA_HINT = "correct the path. If only compute nodes have it, add `test -e PATH` to --setup or to the script"


def check_titan_versions(
    replica: ReplicaSpec, sbatch_options: Mapping[str, str], setup: Sequence[str] = (), is_dry_run: bool = False
) -> None:
    """Raises UsageError if `titan` cannot run on this Python's packages, and nothing in the job can select others."""
    if replica.command[:1] != ("titan",):
        return
    is_missing = not is_dry_run and importlib.util.find_spec("torchtitan") is None
    conflict = missing_titan() if is_missing else titan_conflict()
    if conflict and _uses_these_packages(replica, sbatch_options, "\n".join(setup)):
        raise UsageError(*conflict)


def _uses_these_packages(replica: ReplicaSpec, sbatch_options: Mapping[str, str], shell: str) -> bool:
    has_own_packages = replica.image or any(map(prologue.SEARCH_PATHS.match, replica.environment))
    return not has_own_packages and prologue.keeps_packages(sbatch_options, commands(shell), shell)


def check_titan(
    replica: ReplicaSpec,
    replicas: int,
    shell: str = "",
    sbatch_options: Mapping[str, str] | None = None,
    run_dir: str | Path | None = None,
) -> None:
    """Raises UsageError if `titan` would refuse its options or its config on these replicas.

    A config that cannot be built here only causes a warning: it may need the job's environment or a GPU. So does
    missing data, if the job's `shell` commands may provide it. A torchtitan that is newer than the supported ones gets
    a warning, and is refused only if the check fails because of it. A run in `run_dir` keeps its choice of data.
    """
    if replica.command[:1] != ("titan",):
        return
    needs_check = _check_options(replica, shell)
    if replica.image:
        return
    if conflict := titan_conflict():  # the job may load another torch; see check_titan_versions
        print(f"warning: {'; '.join(conflict)}", file=sys.stderr)
    if newer := newer_titan():
        print(f"warning: {untested_warning('torchtitan', find_version('torchtitan'))}", file=sys.stderr)
    if conflict:
        return
    if not needs_check and not newer:
        return
    try:
        result = _run_check(replica, replicas, run_dir)
    except subprocess.TimeoutExpired:
        print(f"warning: the titan config is unchecked: no result after {TIMEOUT:.0f} s", file=sys.stderr)
        return
    for warning in re.findall(r"^slurm-ft: (warning: .*)", result.stderr, re.MULTILINE):
        is_shown_above = newer and newer in warning
        if not is_shown_above:
            print(warning, file=sys.stderr)
    _, has_error, error = f"\n{result.stderr}".rpartition("\nerror: ")
    message, _, hint = error.strip().partition("\nhint: ")
    if result.returncode == EXIT_USAGE:
        raise UsageError(message if has_error else f"torchtitan rejects the options:\n{message}", hint)
    fails_for_version = newer and message.startswith(newer)
    if fails_for_version and _uses_these_packages(replica, sbatch_options or {}, shell):
        raise UsageError(message, hint)
    if result.returncode:
        _warn_unchecked(message.rpartition("\n")[2] or f"exit code {result.returncode}", hint)


def _check_options(replica: ReplicaSpec, shell: str) -> bool:
    """Checks what needs no config. Returns whether `titan --check` has more to judge. Raises UsageError."""
    try:
        return titan.needs_check(replica.command[1:])
    except UnavailableHere as failure:
        if replica.image:
            return False
        if isinstance(failure, MissingData) and not _may_provide_data(shell):
            raise UsageError(failure.message, MISSING_DATA_HINT) from None
        _warn_unchecked(failure.message)
        return False


def _run_check(replica: ReplicaSpec, replicas: int, run_dir: str | Path | None) -> subprocess.CompletedProcess[str]:
    """Runs `titan --check` as the first rank of the first replica. Raises TimeoutExpired."""
    rank = {
        "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(replica.ranks), "TORCHFT_LIGHTHOUSE": "unused",
        env.REPLICA_GROUP_ID: "0", env.NUM_REPLICA_GROUPS: str(replicas), env.REPLICA: "0", env.ATTEMPT: "1",
    }  # fmt: skip
    if run_dir and os.path.isdir(run_dir):
        rank[env.RUN] = os.path.abspath(run_dir)
    return subprocess.run(
        expand_titan(("titan", "--check", *replica.command[1:]), sys.executable),
        env={**os.environ, **rank, **replica.environment},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=TIMEOUT,
    )  # fmt: skip


def _may_provide_data(shell: str) -> bool:
    code = re.sub(r"\\\n|(?<!\S)#(?!SBATCH).*", " ", shell)
    return not all(map(PROVIDES_NO_DATA.match, re.split(r"\n|;|&&", code)))


def _warn_unchecked(cause: str, hint: str = "") -> None:
    advice = f"; {hint}" if hint else ""
    print(f"warning: the titan config is unchecked, because it fails on this node: {cause}{advice}", file=sys.stderr)
