"""Submits a run to Kubernetes and follows its output.

`submit` creates a Job for the head and a Secret. The Secret holds the RunSpec, the run's keys, the pod manifests, and a
copy of slurm-ft for images that lack it.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import io
import json
import re
import secrets
import tarfile
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from importlib import metadata
from importlib.resources import files as files_of
from pathlib import Path, PurePosixPath
from typing import Any

import slurm_ft
from slurm_ft import __version__
from slurm_ft.channel import make_keys
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.launch.kubernetes.api import Api, Busy, Refused
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import (
    APP_NAME,
    HEAD,
    HEAD_FILE,
    KILLED_EXIT_CODES,
    PACKAGE_FILE,
    POD_FILE,
    REQUIREMENTS_FILE,
    RUN,
    SPEC_FILE,
    STEP,
    Manifest,
    PodOptions,
    agent_pod,
    base_pod,
    head_job,
    object_name,
    rbac_manifests,
    secret,
)
from slurm_ft.launch.kubernetes.status import describe_head_failure, exit_status, pending_reason
from slurm_ft.launch.kubernetes.template import find_type_error, without_nulls
from slurm_ft.paths import RunPaths
from slurm_ft.text_files import read_text_file

HEAD_SCRIPT = "kubernetes_head.sh"
LAUNCH_TIMEOUT = 900.0
"""Seconds for a job step's agents to connect. A node may have to pull a large image first."""
POLL_INTERVAL = 1.0
FINAL_CONDITIONS = {"Complete", "Failed"}
"""The condition types of a finished Job."""


@dataclass(frozen=True)
class Request:
    """The objects to create for a run. `account` names an existing ServiceAccount, or is '' to create one."""

    run: str
    run_dir: str
    job: Manifest
    secret: Manifest
    account: str = ""

    def manifests(self, namespace: str) -> list[Manifest]:
        """Returns all manifests for display, with the Secret's contents replaced by their sizes."""
        data = {name: f"({len(text) * 3 // 4} bytes)" for name, text in self.secret["data"].items()}
        return [*([] if self.account else rbac_manifests(namespace)), {**self.secret, "data": data}, self.job]


def prepare(
    spec: RunSpec,
    options: PodOptions,
    runs: str,
    run_dir: str | None,
    setup: Sequence[str] = (),
    tail: str = "",
    account: str = "",
    verbose: bool = False,
) -> Request:
    """Builds a run's Job and Secret without contacting the cluster. Raises UsageError."""
    run = f"{object_name(spec.name)}-{secrets.token_hex(3)}"
    mounts = [PurePosixPath(path) for _, path in options.volumes]
    if not mounts:
        raise UsageError(
            "no volume is specified for the run folder", "pass --volume CLAIM:/PATH, a ReadWriteMany claim"
        )
    folder = PurePosixPath(run_dir) if run_dir else mounts[0] / PurePosixPath(runs if runs != "runs" else "") / run
    if not any(folder.is_relative_to(mount) for mount in mounts):
        raise UsageError(
            f"the run folder {folder} is on none of the volumes", f"choose one below {mounts[0]}, as {mounts[0] / run}"
        )
    policy = replace(spec.policy, launch_timeout=LAUNCH_TIMEOUT, orphan_timeout=2 * LAUNCH_TIMEOUT, requeue=False)
    spec = replace(spec, policy=policy)
    install_dir = folder.parent / ".slurm-ft" / __version__
    script = "\n".join([*setup, files_of("slurm_ft").joinpath("submit", HEAD_SCRIPT).read_text()])
    files = {
        SPEC_FILE: json.dumps(spec.to_json()).encode(),
        POD_FILE: json.dumps(agent_pod(options, run, account or APP_NAME)).encode(),
        HEAD_FILE: json.dumps(base_pod(options, run, account or APP_NAME)).encode(),
        HEAD_SCRIPT: script.encode(),
        PACKAGE_FILE: package_archive(),
        REQUIREMENTS_FILE: requirements().encode(),
        **generate_keys(),
    }
    encoded = {name: base64.b64encode(content).decode() for name, content in files.items()}
    argv = ["/bin/sh", f"{SECRET_DIR}/{HEAD_SCRIPT}", __version__, str(install_dir), str(folder), run, tail]
    argv += ["--verbose"] if verbose else []
    job = head_job(options, run, account or APP_NAME, argv)
    return Request(run, str(folder), job, secret(run, encoded), account)


def as_yaml(manifests: Sequence[Manifest]) -> str:
    """Formats manifests for `kubectl apply -f`."""
    yaml = _import_yaml()
    return "".join(f"---\n{yaml.safe_dump(item, sort_keys=False, width=120)}" for item in manifests)


def read_template(path: str) -> Manifest:
    """Reads a YAML file that contains exactly one Pod. Raises UsageError."""
    yaml = _import_yaml()
    hint = "the template must be exactly one Pod with a `spec`"
    try:
        documents = without_nulls(list(yaml.safe_load_all(read_text_file(Path(path)))))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"{path}, line {mark.line + 1}," if mark else path
        raise UsageError(f"{where} is not valid YAML: {getattr(error, 'problem', None) or error}", hint) from None
    kinds = [item.get("kind") if isinstance(item, dict) else type(item).__name__ for item in documents]
    if kinds != ["Pod"] or not isinstance(documents[0].get("spec"), dict):
        raise UsageError(f"{path} contains {', '.join(map(str, kinds)) or 'nothing'}", hint)
    if problem := find_type_error(documents[0]):
        raise UsageError(f"{path}: {problem}", "`kubectl explain pod.spec` shows the schema of a Pod")
    return dict(documents[0])


def _import_yaml() -> Any:
    try:
        import yaml
    except ImportError:
        hint = "pip install 'slurm-ft[kubernetes]'"
        raise UsageError("the Kubernetes client is not installed", hint) from None
    return yaml


@functools.cache
def package_archive() -> bytes:
    """Returns this slurm-ft package as a tar.gz.

    Native libraries are omitted, since the image's platform may differ.
    """
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        archive.add(
            Path(slurm_ft.__file__).parent,
            "slurm_ft",
            filter=lambda item: None if re.search(r"__pycache__|\.so$", item.name) else item,
        )
    return packed.getvalue()


def requirements() -> str:
    """Returns the requirements.txt that installs slurm-ft's dependencies in an image."""
    dependencies = metadata.requires("slurm-ft") or []
    return "\n".join([*(line for line in dependencies if "extra ==" not in line), "kubernetes"])


def generate_keys() -> dict[str, bytes]:
    """Generates the run's keys and returns them by file name."""
    with tempfile.TemporaryDirectory() as folder:
        paths = RunPaths(folder)
        paths.secret.mkdir()
        make_keys(paths)
        return {path.name: path.read_bytes() for path in paths.secret.iterdir()}


def submit(request: Request, api: Api) -> None:
    """Creates the run's objects, and deletes the Job again if the Secret fails. Raises Refused or Busy."""
    if not request.account:
        _create_rbac(api)
    job = api.create(request.job)
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": request.run, "uid": job["metadata"]["uid"]}
    manifest = {**request.secret, "metadata": {**request.secret["metadata"], "ownerReferences": [owner]}}
    try:
        api.create(manifest)  # the head pod stays pending until the Secret exists
    except SlurmFTError:
        api.delete("Job", request.run)
        raise


def _create_rbac(api: Api) -> None:
    """Creates the namespace's shared ServiceAccount, Role and RoleBinding, unless they exist."""
    for manifest in rbac_manifests(api.namespace):
        try:
            api.create(manifest)
        except Refused as error:
            if error.status == 409 or (error.status == 403 and _exists(api, manifest)):
                continue
            if error.status != 403:
                raise
            hint = "ask the namespace's administrator to apply the output of `--dry-run`, or pass --service-account"
            raise Refused(error.status, error.message, hint) from None


def _exists(api: Api, manifest: Manifest) -> bool:
    """Returns whether an object exists. An administrator may have created one that the user cannot create."""
    with contextlib.suppress(Refused):
        return api.get(manifest["kind"], manifest["metadata"]["name"]) is not None
    return True  # not allowed to check; the head reports it if the object is missing


def follow(api: Api, run: str, show: Callable[[str], None], warn: Callable[[str], None]) -> int:
    """Shows the head pods' output until the Job finishes, and returns the run's exit code."""
    last_warning = ""
    shown: dict[str, int] = {}

    def warn_once(message: str) -> None:
        nonlocal last_warning
        if message and message != last_warning:
            warn(message)
        last_warning = message

    while True:
        try:
            pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
            for pod in sorted(pods, key=lambda item: item["metadata"]["creationTimestamp"]):
                if message := pending_reason(pod):
                    warn_once(message)
                elif pod["status"].get("phase", "Pending") != "Pending":
                    _show_log(api, pod["metadata"]["name"], shown, show)
            if not pods:
                warn_once(_head_creation_error(api, run))
            job = api.get("Job", run)
            if job is None:
                raise SlurmFTError(f"the Job {run} was deleted, which ended the run")
            conditions = {item["type"] for item in job["status"].get("conditions") or () if item["status"] == "True"}
            if conditions & FINAL_CONDITIONS:
                codes = [ended[0] for pod in pods if (ended := exit_status(pod)) and ended[0] not in KILLED_EXIT_CODES]
                if "Complete" not in conditions:
                    warn(_describe_failure(job, pods, api.namespace))
                return codes[-1] if codes else int("Complete" not in conditions)
        except Busy as error:
            warn_once(error.message)
        time.sleep(POLL_INTERVAL)


def _describe_failure(job: Manifest, pods: Sequence[Any], namespace: str) -> str:
    """Explains why a Job failed. Its log may be empty, because the head can be killed before it prints anything."""
    name = job["metadata"]["name"]
    causes = [ended[1] for pod in pods if (ended := exit_status(pod))]
    causes = causes or [item.get("message") or item["type"] for item in job["status"]["conditions"]]
    return f"the Job {name} has failed: {causes[-1]}; log: `kubectl -n {namespace} logs job/{name}`"


def _head_creation_error(api: Api, run: str) -> str:
    """Returns why the Job cannot create the head pod, or '' if no such event is visible."""
    with contextlib.suppress(Refused):
        failed = [item["message"] for item in api.events(run) if item.get("reason") == "FailedCreate"]
        return describe_head_failure(failed[-1], api.namespace) if failed else ""
    return ""


def _show_log(api: Api, pod: str, shown: dict[str, int], show: Callable[[str], None]) -> None:
    """Streams a pod's log until the pod exits, skipping the lines that were already shown."""
    for number, line in enumerate(api.log(pod, follow=True), 1):
        if number > shown.get(pod, 0):
            shown[pod] = number
            show(line.decode(errors="replace"))
