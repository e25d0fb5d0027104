"""Submits a run to Kubernetes and follows its output.

`submit` creates a Job for the head, and the run's Secret with the RunSpec, the keys and the pod manifests. Further
Secrets hold a copy of slurm-ft for images that lack it.
"""

from __future__ import annotations

import base64
import contextlib
import copy
import json
import math
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from importlib.resources import files as files_of
from pathlib import Path, PurePosixPath
from typing import Any

from slurm_ft import __version__
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.launch.kubernetes.head_pod import job_result
from slurm_ft.launch.kubernetes.manifests import (
    APP_NAME,
    HEAD,
    HEAD_FILE,
    POD_FILE,
    REQUIREMENTS_FILE,
    RUN,
    SECRET_UID,
    SPEC_FILE,
    STEP,
    Manifest,
    PodOptions,
    agent_pod,
    container,
    head_job,
    head_pod,
    mount_package,
    object_name,
    rbac_manifests,
    secret,
    set_owner_uid,
)
from slurm_ft.launch.kubernetes.package import package_parts, requirements
from slurm_ft.launch.kubernetes.status import (
    describe_head_failure,
    exit_status,
    final_condition,
    is_suspended,
    is_terminating,
    pending_reason,
    shorten,
    stop_code,
)
from slurm_ft.launch.kubernetes.template import find_type_error, without_nulls
from slurm_ft.launch.kubernetes.volumes import is_persistent
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets
from slurm_ft.util.installation import install_hint
from slurm_ft.util.text_files import read_text_file
from slurm_ft.wire.channel import make_keys

HEAD_SCRIPT = "kubernetes_head.sh"
POLL_INTERVAL = 1.0
GRACE_MARGIN = 30.0
"""Seconds that a terminating pod gets beyond the time to save a checkpoint and stop the ranks."""
EXIT_ON_SIGTERM = "trap 'exit 143' TERM"
"""The first line of the head's script. As PID 1, the shell would ignore the signal."""


@dataclass(frozen=True)
class ObjectRequest:
    """The objects to create for a run. `account` names an existing ServiceAccount, or is '' to create one."""

    run: str
    run_dir: str
    job: Manifest
    secret: Manifest
    account: str = ""
    package_secrets: tuple[Manifest, ...] = ()
    warnings: tuple[str, ...] = ()

    def manifests(self, namespace: str) -> list[Manifest]:
        """Returns all manifests for display. Of the Secrets' files, only the training pods' manifest is shown."""
        pod = json.loads(base64.b64decode(self.secret["data"][POD_FILE]))
        shown = _with_sizes_only(self.secret)
        del shown["data"][POD_FILE]
        shown["stringData"] = {POD_FILE: json.dumps(pod, indent=2)}
        rbac = [] if self.account else rbac_manifests(namespace)
        return [*rbac, shown, *map(_with_sizes_only, self.package_secrets), self.job]


def _with_sizes_only(manifest: Manifest) -> Manifest:
    sizes = {name: f"({len(base64.b64decode(text))} bytes)" for name, text in manifest["data"].items()}
    return {**manifest, "data": sizes}


def prepare(
    spec: RunSpec,
    options: PodOptions,
    runs: str,
    run_dir: str | None,
    setup: Sequence[str] = (),
    tail: str = "",
    account: str = "",
    verbose: bool = False,
) -> ObjectRequest:
    """Builds a run's Job and Secrets without contacting the cluster. Raises UsageError."""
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
    policy = spec.policy
    install_dir = folder.parent / ".slurm-ft" / __version__
    script = "\n".join(
        [EXIT_ON_SIGTERM, *setup, files_of("slurm_ft").joinpath("launch", "kubernetes", HEAD_SCRIPT).read_text()]
    )
    options = replace(options, hosts=spec.hosts, grace=math.ceil(policy.save_within + policy.stop_grace + GRACE_MARGIN))
    head_args = [str(folder), run, tail, *(["--verbose"] if verbose else [])]
    pod = agent_pod(options, run, account or APP_NAME)
    replacement = head_pod(options, run, account or APP_NAME)
    container(replacement)["args"] = head_args
    files = {
        SPEC_FILE: json.dumps(spec.to_json()).encode(),
        POD_FILE: json.dumps(pod).encode(),
        HEAD_FILE: json.dumps(replacement).encode(),
        HEAD_SCRIPT: script.encode(),
        REQUIREMENTS_FILE: requirements().encode(),
        **generate_keys(),
    }
    package_secrets = tuple(
        secret(run, {file_name: part}, suffix=f"-code-{number}")
        for number, (file_name, part) in enumerate(package_parts().items())
    )
    argv = ["/bin/sh", f"{SECRET_DIR}/{HEAD_SCRIPT}", __version__, str(install_dir), *head_args]
    job = head_job(options, run, account or APP_NAME, argv)
    mount_package(job["spec"]["template"], package_secrets)  # all other pods use what this one has installed
    return ObjectRequest(
        run=run,
        run_dir=str(folder),
        job=job,
        secret=secret(run, files),
        account=account,
        package_secrets=package_secrets,
        warnings=tuple(_warnings(options, pod)),
    )


def _warnings(options: PodOptions, pod: Manifest) -> Iterator[str]:
    """Yields what may surprise the user about the training pod."""
    if not is_persistent(pod, "."):  # it is not changed, because the command may rely on it
        directory = container(pod).get("workingDir")
        problem = f"{directory} is on no" if directory else "is the image's, which is usually on no"
        _, mount_path = options.volumes[0]
        yield (
            f"the working directory {problem} persistent volume, so output to a relative path is deleted with its pod: "
            f"write below {mount_path}, or set `workingDir: {mount_path}` for the container in --pod-template"
        )
    template_spec = (options.template or {}).get("spec", {})
    given = template_spec.get("serviceAccountName") or template_spec.get("serviceAccount")
    used = pod["spec"]["serviceAccountName"]
    if given and given != used:
        yield (
            f"the pods use the service account `{used}`, not the template's `{given}`: to keep it, pass "
            f"--service-account {given} and let it manage pods, as in `slurm-ft docs kubernetes permissions`"
        )


def as_yaml(manifests: Sequence[Manifest]) -> str:
    """Formats manifests for `kubectl apply -f`."""
    yaml = _import_yaml()
    dumper: Any = type("BlockDumper", (yaml.SafeDumper,), {})  # a subclass, because representers are global to a class
    dumper.add_representer(str, _represent_text)
    return str(yaml.dump_all(manifests, Dumper=dumper, explicit_start=True, sort_keys=False, width=120))


def _represent_text(dumper: Any, text: str) -> Any:
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else None)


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
        hint = install_hint("kubernetes")
        raise UsageError("the Kubernetes client is not installed", hint) from None
    return yaml


def generate_keys() -> dict[str, bytes]:
    """Generates the run's keys and returns them by file name."""
    with tempfile.TemporaryDirectory() as folder:
        paths = RunPaths(folder)
        paths.secret.mkdir()
        make_keys(paths)
        return {path.name: path.read_bytes() for path in paths.secret.iterdir()}


def submit(request: ObjectRequest, api: Api) -> None:
    """Creates the run's objects, and deletes them again if that fails. Raises RequestRefused or Busy."""
    if not request.account:
        _create_rbac(api)
    job = copy.deepcopy(request.job)
    set_owner_uid(job["spec"]["template"], SECRET_UID, api.create(request.secret)["metadata"]["uid"])
    secret_names = [manifest["metadata"]["name"] for manifest in (request.secret, *request.package_secrets)]
    try:
        for manifest in request.package_secrets:
            api.create(manifest)
        uid = api.create(job)["metadata"]["uid"]
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": request.run, "uid": uid}
        for name in secret_names:
            api.patch("Secret", name, {"metadata": {"ownerReferences": [owner]}})
    except (SlurmFTError, KeyboardInterrupt):
        with contextlib.suppress(SlurmFTError):
            api.delete("Job", request.run)
        for name in secret_names:
            with contextlib.suppress(SlurmFTError):
                api.delete("Secret", name)
        raise


def _create_rbac(api: Api) -> None:
    """Creates the namespace's shared ServiceAccount, Role and RoleBinding, unless they exist."""
    for manifest in rbac_manifests(api.namespace):
        try:
            api.create(manifest)
        except RequestRefused as error:
            if error.status == HTTPStatus.CONFLICT:  # it exists
                if manifest["kind"] == "Role":
                    _extend_role(api, manifest)
                continue
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            if _exists(api, manifest):
                continue
            hint = "ask the namespace's administrator to apply the output of `--dry-run`, or pass --service-account"
            raise RequestRefused(error.status, error.message, hint) from None


def _extend_role(api: Api, role: Manifest) -> None:
    """Adds the rules that the Role of an earlier release lacks. If that is not allowed, the run warns about them."""
    with contextlib.suppress(RequestRefused):
        rules = (api.get("Role", APP_NAME) or {}).get("rules") or []
        if missing := [rule for rule in role["rules"] if rule not in rules]:
            api.patch("Role", APP_NAME, {"rules": rules + missing})


def _exists(api: Api, manifest: Manifest) -> bool:
    """Returns whether an object exists. An administrator may have created one that the user cannot create."""
    with contextlib.suppress(RequestRefused):
        return api.get(manifest["kind"], manifest["metadata"]["name"]) is not None
    return True  # not allowed to check; the head reports it if the object is missing


def follow(api: Api, run: str, show: Callable[[str], None], warn: Callable[[str], None]) -> int:
    """Shows the head pods' output until the run ends, and returns the run's exit code."""
    last_warnings: dict[str, str] = {}
    shown: dict[str, int] = {}

    def warn_once(message: str, subject: str = run) -> None:
        if message and message != last_warnings.get(subject):
            warn(message)
        last_warnings[subject] = message

    while True:
        try:
            job = api.get("Job", run)  # first, so that the pods are at least as recent as its conditions
            pods, _ = api.pods(f"{RUN}={run},{STEP}={HEAD}")
            for pod in sorted(pods, key=lambda item: item["metadata"]["creationTimestamp"]):
                if pod["status"].get("phase", "Pending") == "Pending":
                    name = pod["metadata"]["name"]
                    warn_once(pending_reason(pod) or _kubelet_warning(api, name), name)
                else:
                    _show_log(api, pod, shown, show)
            if is_suspended(job):
                warn_once(f"the Job {run} is suspended; the run continues when it is resumed")
            else:
                warn_once("" if pods else _head_creation_error(api, run))
            if job is None:
                raise SlurmFTError(f"the Job {run} was deleted, which ended the run")
            if code := next(filter(None, map(stop_code, pods)), None):
                return code
            if result := _result(job, pods):
                code, cause = result
                if code:  # the log may be empty, because the head can be killed before it prints anything
                    warn(f"the Job {run} has failed: {cause}; log: `kubectl -n {api.namespace} logs job/{run}`")
                return code
        except Busy as error:
            warn_once(error.message)
        time.sleep(POLL_INTERVAL)


def _result(job: Manifest, heads: Sequence[Manifest]) -> tuple[int, str] | None:
    """Returns the exit code and its cause, or None if the Job goes on. Does not wait for the head's sidecars."""
    if result := job_result(heads):
        return result
    if condition := final_condition(job):
        causes = [ended.what for pod in heads if (ended := exit_status(pod)) and ended.code]
        code = 0 if condition["type"] == "Complete" else 1
        cause = causes[-1] if causes else condition.get("message", "")
        return code, cause
    return None


def _kubelet_warning(api: Api, name: str) -> str:
    """Returns a pending pod's last warning, or ''. Its status does not show a volume or a network that fails."""
    with contextlib.suppress(RequestRefused):
        events = (item for item in api.events(name) if item.get("reason", "").startswith("Failed"))
        messages = [item["message"] for item in events if item["reason"] != "FailedScheduling"]
        return f"pod {name} has not started: {shorten(messages[-1])}" if messages else ""
    return ""


def _head_creation_error(api: Api, run: str) -> str:
    """Returns why the Job cannot create the head pod, or '' if no such event is visible."""
    with contextlib.suppress(RequestRefused):
        failed = [item["message"] for item in api.events(run) if item.get("reason") == "FailedCreate"]
        return describe_head_failure(failed[-1], api.namespace) if failed else ""
    return ""


def _show_log(api: Api, pod: Manifest, shown: dict[str, int], show: Callable[[str], None]) -> None:
    """Streams a pod's log until the pod exits, skipping the lines that were already shown."""
    name = pod["metadata"]["name"]
    try:
        for number, line in enumerate(api.log(name, follow=True), 1):
            if number > shown.get(name, 0):
                shown[name] = number
                show(line.decode(errors="replace"))
    except Busy:  # an earlier head on a lost node must not hide the current one
        if not is_terminating(pod) and exit_status(pod) is None:
            raise
    except FileNotFoundError:  # the pod has just been deleted
        return
    except RequestRefused as error:
        if error.status != 400:  # 400: its container never started, or is already removed
            raise
