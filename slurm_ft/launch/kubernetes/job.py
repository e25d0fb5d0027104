"""Submits a run to Kubernetes.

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
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from importlib.resources import files as files_of
from pathlib import Path, PurePosixPath
from typing import Any

from slurm_ft import __version__
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.launch.kubernetes.api import Api, RequestRefused
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import (
    APP_NAME,
    HEAD_FILE,
    POD_FILE,
    PREFERRED,
    REQUIRED,
    REQUIREMENTS_FILE,
    SECRET_UID,
    SPEC_FILE,
    Manifest,
    PodOptions,
    agent_pod,
    container,
    head_job,
    head_pod,
    is_persistent,
    mount_package,
    object_name,
    rbac_manifests,
    secret,
    set_owner_uid,
)
from slurm_ft.launch.kubernetes.package import package_parts, requirements
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets
from slurm_ft.util.installation import install_hint
from slurm_ft.util.text_files import read_text_file
from slurm_ft.wire.channel import make_keys

HEAD_SCRIPT = "kubernetes_head.sh"
GRACE_MARGIN = 30.0
"""Seconds that a terminating pod gets beyond the time to save a checkpoint and stop the ranks."""
EXIT_ON_SIGTERM = "trap 'exit 143' TERM"
"""The first line of the head's script. As PID 1, the shell would ignore the signal."""
PLACEMENT_RULE: dict[str, Any] = {"labelSelector": {"matchExpressions": [{}]}}
POD_AFFINITY = {REQUIRED: [PLACEMENT_RULE], PREFERRED: [{"podAffinityTerm": PLACEMENT_RULE}]}
RESOURCES: dict[str, Any] = {"limits": {}, "requests": {}}
TEMPLATE_SCHEMA: dict[str, Any] = {
    "metadata": {"labels": {}, "annotations": {}},
    "spec": {
        "volumes": [{"emptyDir": {}}],
        "tolerations": [{}],
        "affinity": {
            "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchFields": [{}]}]}, PREFERRED: [{}]},
            "podAffinity": POD_AFFINITY,
            "podAntiAffinity": POD_AFFINITY,
        },
        "topologySpreadConstraints": [PLACEMENT_RULE],
        "initContainers": [{"ports": [{}], "resources": RESOURCES}],
        "containers": [{"workingDir": "", "env": [{}], "volumeMounts": [{"mountPath": ""}], "resources": RESOURCES}],
    },
}
TYPE_NAMES: dict[type, str] = {list: "list", dict: "mapping", str: "string"}
REQUIRED_KEYS = {"volumes": ("name",), "volumeMounts": ("name", "mountPath")}
"""The keys that every item of these lists must have."""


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
    folder = _run_folder(options, runs, run_dir, run)
    policy = spec.policy
    install_dir = folder.parent / ".slurm-ft" / __version__
    script = "\n".join(
        [EXIT_ON_SIGTERM, *setup, files_of("slurm_ft").joinpath("launch", "kubernetes", HEAD_SCRIPT).read_text()]
    )
    options = replace(options, hosts=spec.hosts, grace=math.ceil(policy.save_within + policy.stop_grace + GRACE_MARGIN))
    head_args = [str(folder), run, tail]
    if verbose:
        head_args.append("--verbose")
    pod_account = account or APP_NAME
    pod = agent_pod(options, run, pod_account)
    replacement = head_pod(options, run, pod_account)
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
    job = head_job(options, run, pod_account, argv)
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


def _run_folder(options: PodOptions, runs: str, run_dir: str | None, run: str) -> PurePosixPath:
    """Returns the run folder, by default on the first volume. Raises UsageError if it is on no volume."""
    mounts = [PurePosixPath(path) for _, path in options.volumes]
    if not mounts:
        raise UsageError(
            "no volume is specified for the run folder", "pass --volume CLAIM:/PATH, a ReadWriteMany claim"
        )
    if run_dir:
        folder = PurePosixPath(run_dir)
    elif runs == "runs":  # the default of --runs
        folder = mounts[0] / run
    else:
        folder = mounts[0] / runs / run
    if not any(folder.is_relative_to(mount) for mount in mounts):
        raise UsageError(
            f"the run folder {folder} is on none of the volumes", f"choose one below {mounts[0]}, as {mounts[0] / run}"
        )
    return folder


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
    if problem := _find_type_error(documents[0]):
        raise UsageError(f"{path}: {problem}", "`kubectl explain pod.spec` shows the schema of a Pod")
    return dict(documents[0])


def without_nulls(node: Any) -> Any:
    """Removes null values recursively, because Kubernetes treats them as absent."""
    if isinstance(node, dict):
        return {key: without_nulls(value) for key, value in node.items() if value is not None}
    return [without_nulls(item) for item in node if item is not None] if isinstance(node, list) else node


def _find_type_error(node: Any, schema: Any = TEMPLATE_SCHEMA, path: str = "") -> str | None:
    """Describes the first field that is missing or has the wrong type. Returns None if all are valid."""
    if not isinstance(node, type(schema)):
        return f"`{path}` is {node!r} and must be a {TYPE_NAMES[type(schema)]}"
    if isinstance(schema, str):
        return None
    if isinstance(schema, list):
        for key in REQUIRED_KEYS.get(path.rpartition(".")[2], ()):
            if any(isinstance(item, dict) and key not in item for item in node):
                return f"an item of `{path}` has no `{key}`"
        parts = [(item, schema[0], f"{path}[{index}]") for index, item in enumerate(node)]
    else:
        parts = [(node[key], child, f"{path}.{key}".lstrip(".")) for key, child in schema.items() if key in node]
    for part in parts:
        if error := _find_type_error(*part):
            return error
    return None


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
