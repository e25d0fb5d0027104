"""A run on Kubernetes: what `submit` creates there, how it is followed, and its head.

`submit` makes a Job for the head and a Secret with the run's description, its keys, the pod of its agents and this
slurm-ft, for images without it. The head is `python -m slurm_ft.submit.kubernetes RUN-DIR RUN`.

Where the head's process or pod dies, its Job makes another. Where its node dies, Kubernetes may keep the pod for as
long as the node is on its list, so an agent takes over, as on Slurm. A head that comes while somebody looks after the
run waits for its end, since the Job ends with the run's exit code.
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
"""Seconds until a step's agents must have reported: a node may have to pull a large image first."""
POLL_INTERVAL = 1.0
FINAL_CONDITIONS = {"Complete", "Failed"}
"""What a Job that has ended says of itself."""


@dataclass(frozen=True)
class Request:
    """What to create. `account` is a ServiceAccount that is there already, or ''."""

    run: str
    run_dir: str
    job: Manifest
    secret: Manifest
    account: str = ""

    def manifests(self, namespace: str) -> list[Manifest]:
        """All of it, with the sizes of files in place of their content."""
        data = {name: f"({len(text) * 3 // 4} bytes)" for name, text in self.secret["data"].items()}
        return [*([] if self.account else rbac_manifests(namespace)), {**self.secret, "data": data}, self.job]


def prepare(
    spec: RunSpec,
    wanted: PodOptions,
    runs: str,
    run_dir: str | None,
    setup: Sequence[str] = (),
    tail: str = "",
    account: str = "",
    verbose: bool = False,
) -> Request:
    """The objects of a run. Raises UsageError."""
    run = f"{object_name(spec.name)}-{secrets.token_hex(3)}"
    places = [PurePosixPath(path) for _, path in wanted.volumes]
    if not places:
        raise UsageError("no volume is named for the run folder", "give --volume CLAIM:/PATH, a ReadWriteMany claim")
    folder = PurePosixPath(run_dir) if run_dir else places[0] / PurePosixPath(runs if runs != "runs" else "") / run
    if not any(folder.is_relative_to(place) for place in places):
        raise UsageError(
            f"the run folder {folder} is on none of the volumes", f"choose one below {places[0]}, as {places[0] / run}"
        )
    patient = replace(spec.policy, launch_timeout=LAUNCH_TIMEOUT, orphan_timeout=2 * LAUNCH_TIMEOUT, requeue=False)
    spec = replace(spec, policy=patient)
    place = folder.parent / ".slurm-ft" / __version__
    script = "\n".join([*setup, files_of("slurm_ft").joinpath("submit", HEAD_SCRIPT).read_text()])
    files = {
        SPEC_FILE: json.dumps(spec.to_json()).encode(),
        POD_FILE: json.dumps(agent_pod(wanted, run, account or APP_NAME)).encode(),
        HEAD_FILE: json.dumps(base_pod(wanted, run, account or APP_NAME)).encode(),
        HEAD_SCRIPT: script.encode(),
        PACKAGE_FILE: package_archive(),
        REQUIREMENTS_FILE: requirements().encode(),
        **generate_keys(),
    }
    encoded = {name: base64.b64encode(content).decode() for name, content in files.items()}
    argv = ["/bin/sh", f"{SECRET_DIR}/{HEAD_SCRIPT}", __version__, str(place), str(folder), run, tail]
    argv += ["--verbose"] if verbose else []
    job = head_job(wanted, run, account or APP_NAME, argv)
    return Request(run, str(folder), job, secret(run, encoded), account)


def as_yaml(manifests: Sequence[Manifest]) -> str:
    """The manifests as `kubectl apply -f` reads them."""
    yaml = _import_yaml()
    return "".join(f"---\n{yaml.safe_dump(each, sort_keys=False, width=120)}" for each in manifests)


def read_template(path: str) -> Manifest:
    """The pod in this file. Raises UsageError."""
    yaml = _import_yaml()
    hint = "write one Pod, with its `spec`"
    try:
        found = without_nulls(list(yaml.safe_load_all(read_text_file(Path(path)))))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"{path}, line {mark.line + 1}," if mark else path
        raise UsageError(f"{where} is no YAML: {getattr(error, 'problem', None) or error}", hint) from None
    kinds = [each.get("kind") if isinstance(each, dict) else type(each).__name__ for each in found]
    if kinds != ["Pod"] or not isinstance(found[0].get("spec"), dict):
        raise UsageError(f"{path} holds {', '.join(map(str, kinds)) or 'nothing'}", hint)
    if wrong := find_type_error(found[0]):
        raise UsageError(f"{path}: {wrong}", "`kubectl explain pod.spec` shows the form of a Pod")
    return dict(found[0])


def _import_yaml() -> Any:
    try:
        import yaml
    except ImportError:
        hint = "pip install 'slurm-ft[kubernetes]'"
        raise UsageError("the client for Kubernetes is not installed here", hint) from None
    return yaml


@functools.cache
def package_archive() -> bytes:
    """This slurm-ft, for images that have none. Native libraries are another platform's perhaps, and stay here."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        archive.add(
            Path(slurm_ft.__file__).parent,
            "slurm_ft",
            filter=lambda item: None if re.search(r"__pycache__|\.so$", item.name) else item,
        )
    return packed.getvalue()


def requirements() -> str:
    """What pip has to install beside it."""
    needs = metadata.requires("slurm-ft") or []
    return "\n".join([*(line for line in needs if "extra ==" not in line), "kubernetes"])


def generate_keys() -> dict[str, bytes]:
    """The run's keys, each with the name of its file."""
    with tempfile.TemporaryDirectory() as folder:
        paths = RunPaths(folder)
        paths.secret.mkdir()
        make_keys(paths)
        return {path.name: path.read_bytes() for path in paths.secret.iterdir()}


def submit(request: Request, api: Api) -> None:
    """Create the objects of a run; those that a failure leaves are taken back. Raises Refused and Busy."""
    if not request.account:
        _create_rbac(api)
    job = api.create(request.job)
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": request.run, "uid": job["metadata"]["uid"]}
    manifest = {**request.secret, "metadata": {**request.secret["metadata"], "ownerReferences": [owner]}}
    try:
        api.create(manifest)  # the head's pod waits for it
    except SlurmFTError:
        api.delete("Job", request.run)
        raise


def _create_rbac(api: Api) -> None:
    """The ServiceAccount of all heads and agents in the namespace, with its Role, unless they are there."""
    for manifest in rbac_manifests(api.namespace):
        try:
            api.create(manifest)
        except Refused as error:
            if error.status == 409 or (error.status == 403 and _exists(api, manifest)):
                continue
            if error.status != 403:
                raise
            hint = "whoever administers the namespace can apply what `--dry-run` prints, or name a --service-account"
            raise Refused(error.status, error.message, hint) from None


def _exists(api: Api, manifest: Manifest) -> bool:
    """An administrator may have made what the user may not."""
    with contextlib.suppress(Refused):
        return api.get(manifest["kind"], manifest["metadata"]["name"]) is not None
    return True  # the head will tell


def follow(api: Api, run: str, show: Callable[[str], None], warn: Callable[[str], None]) -> int:
    """Show what the run's heads print until its Job has ended; gives the run's exit code."""
    said = ""
    shown: dict[str, int] = {}

    def once(words: str) -> None:
        nonlocal said
        if words and words != said:
            warn(words)
        said = words

    while True:
        try:
            pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
            for pod in sorted(pods, key=lambda each: each["metadata"]["creationTimestamp"]):
                if words := pending_reason(pod):
                    once(words)
                elif pod["status"].get("phase", "Pending") != "Pending":
                    _show_log(api, pod["metadata"]["name"], shown, show)
            if not pods:
                once(_head_creation_error(api, run))
            job = api.get("Job", run)
            if job is None:
                raise SlurmFTError(f"the Job {run} was deleted, and its run with it")
            holds = {each["type"] for each in job["status"].get("conditions") or () if each["status"] == "True"}
            if holds & FINAL_CONDITIONS:
                codes = [ended[0] for pod in pods if (ended := exit_status(pod)) and ended[0] not in KILLED_EXIT_CODES]
                if "Complete" not in holds:
                    warn(_describe_failure(job, pods, api.namespace))
                return codes[-1] if codes else int("Complete" not in holds)
        except Busy as error:
            once(error.message)
        time.sleep(POLL_INTERVAL)


def _describe_failure(job: Manifest, pods: Sequence[Any], namespace: str) -> str:
    """Why a Job has failed. Its log alone may not say: the head can be killed before it prints anything."""
    name = job["metadata"]["name"]
    causes = [ended[1] for pod in pods if (ended := exit_status(pod))]
    causes = causes or [each.get("message") or each["type"] for each in job["status"]["conditions"]]
    return f"the Job {name} has failed: {causes[-1]}; log: `kubectl -n {namespace} logs job/{name}`"


def _head_creation_error(api: Api, run: str) -> str:
    """What keeps the run's Job from making a pod; '' where nothing does, or we may not know."""
    with contextlib.suppress(Refused):
        failed = [each["message"] for each in api.events(run) if each.get("reason") == "FailedCreate"]
        return describe_head_failure(failed[-1], api.namespace) if failed else ""
    return ""


def _show_log(api: Api, pod: str, shown: dict[str, int], show: Callable[[str], None]) -> None:
    """Show what this pod prints until it ends, from the line after those that were shown."""
    for number, line in enumerate(api.log(pod, follow=True), 1):
        if number > shown.get(pod, 0):
            shown[pod] = number
            show(line.decode(errors="replace"))
