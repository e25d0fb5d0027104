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
import os
import re
import secrets
import sys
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
from slurm_ft import __version__, env
from slurm_ft import lease as leases
from slurm_ft.channel import make_keys
from slurm_ft.controller.head import HeadPlace, look_after, open_run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.launch import Session
from slurm_ft.launch.kubernetes import hosts
from slurm_ft.launch.kubernetes.api import Api, Busy, Refused
from slurm_ft.launch.kubernetes.entry import KEYS, MOUNTED
from slurm_ft.launch.kubernetes.head_pod import finish_job
from slurm_ft.launch.kubernetes.manifests import (
    ENDED,
    HEAD,
    HEAD_FILE,
    NEEDS,
    OURS,
    PACKAGE,
    POD_FILE,
    RUN,
    SPEC_FILE,
    STEP,
    Manifest,
    Wanted,
    agent_pod,
    base_pod,
    head_job,
    object_name,
    rights,
    secret,
)
from slurm_ft.launch.kubernetes.template import misshapen, without_nulls
from slurm_ft.launch.kubernetes.words import end, no_head, trouble
from slurm_ft.lease import RENEW
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths, read, read_json
from slurm_ft.submit.batch_step import telling
from slurm_ft.submit.takeover import take_over

HEAD_SCRIPT = "kubernetes_head.sh"
LAUNCH_TIMEOUT = 900.0
"""Seconds until a step's agents must have reported: a node may have to pull a large image first."""
LOOK_EVERY = 1.0
OVER = {"Complete", "Failed"}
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
        return [*([] if self.account else rights(namespace)), {**self.secret, "data": data}, self.job]


def prepare(
    spec: RunSpec,
    wanted: Wanted,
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
        POD_FILE: json.dumps(agent_pod(wanted, run, account or OURS)).encode(),
        HEAD_FILE: json.dumps(base_pod(wanted, run, account or OURS)).encode(),
        HEAD_SCRIPT: script.encode(),
        PACKAGE: package(),
        NEEDS: requirements().encode(),
        **keys(),
    }
    encoded = {name: base64.b64encode(content).decode() for name, content in files.items()}
    argv = ["/bin/sh", f"{MOUNTED}/{HEAD_SCRIPT}", __version__, str(place), str(folder), run, tail]
    argv += ["--verbose"] if verbose else []
    job = head_job(wanted, run, account or OURS, argv)
    return Request(run, str(folder), job, secret(run, encoded), account)


def as_yaml(manifests: Sequence[Manifest]) -> str:
    """The manifests as `kubectl apply -f` reads them."""
    yaml = _yaml()
    return "".join(f"---\n{yaml.safe_dump(each, sort_keys=False, width=120)}" for each in manifests)


def read_template(path: str) -> Manifest:
    """The pod in this file. Raises UsageError."""
    yaml = _yaml()
    hint = "write one Pod, with its `spec`"
    try:
        found = without_nulls(list(yaml.safe_load_all(read(Path(path)))))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"{path}, line {mark.line + 1}," if mark else path
        raise UsageError(f"{where} is no YAML: {getattr(error, 'problem', None) or error}", hint) from None
    kinds = [each.get("kind") if isinstance(each, dict) else type(each).__name__ for each in found]
    if kinds != ["Pod"] or not isinstance(found[0].get("spec"), dict):
        raise UsageError(f"{path} holds {', '.join(map(str, kinds)) or 'nothing'}", hint)
    if wrong := misshapen(found[0]):
        raise UsageError(f"{path}: {wrong}", "`kubectl explain pod.spec` shows the form of a Pod")
    return dict(found[0])


def _yaml() -> Any:
    try:
        import yaml
    except ImportError:
        hint = "pip install 'slurm-ft[kubernetes]'"
        raise UsageError("the client for Kubernetes is not installed here", hint) from None
    return yaml


@functools.cache
def package() -> bytes:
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


def keys() -> dict[str, bytes]:
    """The run's keys, each with the name of its file."""
    with tempfile.TemporaryDirectory() as folder:
        paths = RunPaths(folder)
        paths.secret.mkdir()
        make_keys(paths)
        return {path.name: path.read_bytes() for path in paths.secret.iterdir()}


# --- creating it, and watching it from outside -----------------------------------------------------------------------


def submit(request: Request, api: Api) -> None:
    """Create the objects of a run; those that a failure leaves are taken back. Raises Refused and Busy."""
    if not request.account:
        _give_rights(api)
    job = api.create(request.job)
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": request.run, "uid": job["metadata"]["uid"]}
    manifest = {**request.secret, "metadata": {**request.secret["metadata"], "ownerReferences": [owner]}}
    try:
        api.create(manifest)  # the head's pod waits for it
    except SlurmFTError:
        api.delete("Job", request.run)
        raise


def _give_rights(api: Api) -> None:
    """The ServiceAccount of all heads and agents in the namespace, with its Role, unless they are there."""
    for manifest in rights(api.namespace):
        try:
            api.create(manifest)
        except Refused as error:
            if error.status == 409 or (error.status == 403 and _is_there(api, manifest)):
                continue
            if error.status != 403:
                raise
            hint = "whoever administers the namespace can apply what `--dry-run` prints, or name a --service-account"
            raise Refused(error.status, error.message, hint) from None


def _is_there(api: Api, manifest: Manifest) -> bool:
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
                if words := trouble(pod):
                    once(words)
                elif pod["status"].get("phase", "Pending") != "Pending":
                    _show_log(api, pod["metadata"]["name"], shown, show)
            if not pods:
                once(_why_no_head(api, run))
            job = api.get("Job", run)
            if job is None:
                raise SlurmFTError(f"the Job {run} was deleted, and its run with it")
            holds = {each["type"] for each in job["status"].get("conditions") or () if each["status"] == "True"}
            if holds & OVER:
                codes = [ended[0] for pod in pods if (ended := end(pod)) and ended[0] not in ENDED]
                if "Complete" not in holds:
                    warn(_failure(job, pods, api.namespace))
                return codes[-1] if codes else int("Complete" not in holds)
        except Busy as error:
            once(error.message)
        time.sleep(LOOK_EVERY)


def _failure(job: Manifest, pods: Sequence[Any], namespace: str) -> str:
    """Why a Job has failed. Its log alone may not say: the head can be killed before it prints anything."""
    name = job["metadata"]["name"]
    causes = [ended[1] for pod in pods if (ended := end(pod))]
    causes = causes or [each.get("message") or each["type"] for each in job["status"]["conditions"]]
    return f"the Job {name} has failed: {causes[-1]}; log: `kubectl -n {namespace} logs job/{name}`"


def _why_no_head(api: Api, run: str) -> str:
    """What keeps the run's Job from making a pod; '' where nothing does, or we may not know."""
    with contextlib.suppress(Refused):
        failed = [each["message"] for each in api.events(run) if each.get("reason") == "FailedCreate"]
        return no_head(failed[-1], api.namespace) if failed else ""
    return ""


def _show_log(api: Api, pod: str, shown: dict[str, int], show: Callable[[str], None]) -> None:
    """Show what this pod prints until it ends, from the line after those that were shown."""
    for number, line in enumerate(api.log(pod, follow=True), 1):
        if number > shown.get(pod, 0):
            shown[pod] = number
            show(line.decode(errors="replace"))


# --- the head, in its pod --------------------------------------------------------------------------------------------


def main() -> None:
    """The Job's head, or with an epoch and a host as further words the one that an agent has started."""
    verbose = "--verbose" in sys.argv
    run_dir, run, tail, *claimed = (arg for arg in sys.argv[1:] if arg != "--verbose")
    paths = RunPaths(run_dir)
    try:
        spec = RunSpec.from_json(read_json(Path(MOUNTED, SPEC_FILE)))
        open_run(paths, spec)
        for name in os.listdir(KEYS):
            with contextlib.suppress(FileExistsError):
                (paths.secret / name).symlink_to(Path(KEYS, name))  # so the keys are on no volume
        address = os.environ[env.ADDRESS]
        with telling(paths, tail, verbose):
            if claimed:
                code = take_over(paths, int(claimed[0]), claimed[1], address)
            else:
                code = _until_its_end(paths, HeadPlace(run, tuple(hosts(spec.hosts)), "head", address), spec)
        print(*exit_summary(paths, code), sep="\n", flush=True)
        if claimed:
            finish_job(Api(), run)
    except SlurmFTError as error:
        error.show()
        code = error.exit_code
    sys.exit(code if code < 128 else 1)  # the Job takes the others for the end of its pod, and makes a new one


def _until_its_end(paths: RunPaths, place: HeadPlace, spec: RunSpec) -> int:
    """Be the run's head, or wait for its end while another is; gives the run's exit code."""
    while True:
        claim = leases.newest(paths.lease)
        same_job = paths.session.exists() and Session.read(paths).job_id == place.job_id
        if same_job and claim is not None and claim.ended is not None:
            return claim.ended
        try:
            return look_after(paths, place, goes_on=same_job, spec=spec)
        except leases.Held:
            time.sleep(RENEW)


if __name__ == "__main__":
    main()
