"""Kubernetes manifests, status messages, and the lifecycle of a job step's pods."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import re
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from slurm_ft.cli.submit import submit_command
from slurm_ft.errors import EXIT_LAUNCH, SlurmFTError, UsageError
from slurm_ft.launch.base import Ended, StepRequest
from slurm_ft.launch.kubernetes import pods
from slurm_ft.launch.kubernetes.api import Api, Busy, default_namespace
from slurm_ft.launch.kubernetes.following import follow
from slurm_ft.launch.kubernetes.head_pod import replacement_pod
from slurm_ft.launch.kubernetes.job import prepare, read_template, submit
from slurm_ft.launch.kubernetes.launcher import KubernetesStep, step_result
from slurm_ft.launch.kubernetes.manifests import (
    HEAD,
    HEAD_FILE,
    JOB_UID,
    NODE_NAME,
    REQUIRED,
    RUN,
    SECRET_UID,
    STEP,
    Manifest,
    PodOptions,
    agent_pod,
    container,
    exclude_nodes,
    head_job,
    memory_quantity,
    parse_volume,
    rbac_manifests,
    step_pod,
)
from slurm_ft.launch.kubernetes.pods import PodCache, pod_names
from slurm_ft.launch.kubernetes.status import describe_refusal, exit_status, is_evicted, pending_reason
from slurm_ft.run_folder.lease import Claim
from slurm_ft.run_folder.paths import RunPaths
from tests.support.kubernetes_api import PODS, KubernetesApi
from tests.support.waiting import run, until
from tests.unit.launch.kubernetes_samples import OPTIONS, SPEC

RELEASES = ("1.31", "1.34", "1.37")


@pytest.mark.parametrize("release", RELEASES)
def test_every_manifest_is_valid(release: str) -> None:
    validate = pytest.importorskip("kubernetes_validate").validate
    request = prepare(SPEC, OPTIONS, "runs", None)
    job = {JOB_UID: "0b4c", SECRET_UID: "77aa"}
    pod = step_pod(agent_pod(OPTIONS, request.run, "slurm-ft"), "llama-r0-s1", "sft-r0-s1", "pod0", ["agent"], job)
    exclude_nodes(pod, {"gpu1", "gpu2"})
    assert [owner["kind"] for owner in pod["metadata"]["ownerReferences"] if owner.get("controller")] == ["Secret"]
    for manifest in [*request.manifests("team"), pod]:
        validate(manifest, release, strict=True)


def test_pod_combines_template_and_options() -> None:
    template = {
        "kind": "Pod",
        "metadata": {"labels": {"team": "nlp"}},
        "spec": {
            "nodeSelector": {"gpu": "mi300x"},
            "containers": [
                {"name": "proxy", "image": "proxy:1"},
                {"name": "slurm-ft", "env": [{"name": "HF_HOME", "value": "/runs/hf"}]},
            ],
        },
    }
    pod = agent_pod(PodOptions("rocm/pytorch", (("runs", "/runs"),), gpus=8, template=template), "llama-1", "slurm-ft")
    assert pod["metadata"]["labels"]["team"] == "nlp"
    assert pod["spec"]["nodeSelector"] == {"gpu": "mi300x"}
    assert pod["spec"]["containers"][0] == {"name": "proxy", "image": "proxy:1"}
    main = container(pod)
    assert main["image"] == "rocm/pytorch"
    assert main["resources"] == {"limits": {"amd.com/gpu": "8"}}
    assert {"name": "HF_HOME", "value": "/runs/hf"} in main["env"]
    assert "/runs" in [mount["mountPath"] for mount in main["volumeMounts"]]
    assert "team" in template["metadata"]["labels"] and "image" not in template["spec"]["containers"][1]


def test_a_head_needs_no_gpu_and_a_finished_run_ends_its_job() -> None:
    gpus = {"resources": {"limits": {"nvidia.com/gpu": 8, "rdma/ib": 1}}}
    template = json.loads(json.dumps({"spec": {"containers": [gpus, {"name": "exporter"}], "initContainers": [gpus]}}))
    job = head_job(replace(OPTIONS, template=template, head_memory="2Gi"), "llama-1", "slurm-ft", ["head"])
    spec = job["spec"]["template"]["spec"]
    assert [item["resources"] for item in spec["containers"] + spec["initContainers"]] == [
        {"requests": {"cpu": "252m", "memory": "2Gi"}, "limits": {"cpu": "2", "memory": "2Gi"}},
        {"limits": {}},
    ]
    rule = job["spec"]["podFailurePolicy"]["rules"][0]
    assert rule["action"] == "FailJob" and rule["onExitCodes"]["values"] == [137, 143]


def test_memory_uses_sbatch_units() -> None:
    given = {"64000": "64000Mi", "64G": "64Gi", "64gb": "64Gi", "512Gi": "512Gi", "8K": "8Ki"}
    assert {text: memory_quantity(text) for text in given} == given
    with pytest.raises(UsageError, match="`much` is not a size"):
        memory_quantity("much")


@pytest.mark.parametrize("text", ["runs", "runs:", ":/runs", "runs:here"])
def test_volume_needs_a_claim_and_a_path(text: str) -> None:
    with pytest.raises(UsageError, match="invalid --volume"):
        parse_volume(text)


def test_long_run_name_fits_in_pod_names() -> None:
    run = prepare(replace(SPEC, name="Übung_7B." * 20), OPTIONS, "runs", None).run
    assert re.fullmatch(r"[a-z0-9-]+", run) and len(f"{run}-spare-pod1000-137a3e") <= 63


def test_the_run_folder_is_on_a_volume() -> None:
    assert prepare(SPEC, OPTIONS, "runs", None).run_dir.startswith("/runs/llama-")
    assert prepare(SPEC, OPTIONS, "team", None).run_dir.startswith("/runs/team/llama-")
    with pytest.raises(UsageError, match="on none of the volumes"):
        prepare(SPEC, OPTIONS, "/scratch", None)
    with pytest.raises(UsageError, match="no volume"):
        prepare(SPEC, PodOptions("rocm/pytorch"), "runs", None)


@pytest.mark.parametrize("option", ["--copies=2", "--time=1:00:00", "--stage=/tmp", "--chain=2"])
def test_slurm_only_options_are_rejected(option: str) -> None:
    argv = ["--cluster=kubernetes", "--image=i", "--volume=runs:/runs", option, "--dry-run", "--", "python", "t.py"]
    result = CliRunner().invoke(submit_command, argv)
    assert result.exit_code == 2 and f"{option.partition('=')[0]} is for Slurm" in result.output


def test_dry_run_shows_the_training_pod_but_no_secrets() -> None:
    argv = "--cluster=kubernetes --image=i --volume=runs:/runs --gpus-per-node=8 --env=TOKEN=hunter2 --dry-run -- true"
    output = CliRunner().invoke(submit_command, argv.split()).stdout
    secret, *parts = [item for item in yaml.safe_load_all(output) if item["kind"] == "Secret"]
    pod = json.loads(secret["stringData"]["pod.json"])
    assert int(pod["spec"]["containers"][0]["resources"]["limits"]["amd.com/gpu"]) == 8
    assert "pod.json: |" in output and "hunter2" not in output
    assert all(value.endswith(" bytes)") for item in (secret, *parts) for value in item["data"].values())
    assert parts


def _pod(name: str = "p", phase: str = "Pending", **status: object) -> Manifest:
    return {"metadata": {"name": name}, "spec": {"nodeName": "gpu7"}, "status": {"phase": phase, **status}}


def _exited(code: int, name: str = "p", **more: object) -> Manifest:
    state = {"terminated": {"exitCode": code, **more}}
    phase = "Failed" if code else "Succeeded"
    return _pod(name, phase, containerStatuses=[{"name": "slurm-ft", "image": "i", "state": state}])


def _waiting(reason: str, message: str) -> Manifest:
    state = {"waiting": {"reason": reason, "message": message}}
    return _pod(containerStatuses=[{"name": "slurm-ft", "image": "rocm:typo", "state": state}])


def _unscheduled(message: str) -> Manifest:
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    return _pod(conditions=[condition])


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        (_pod(), None),
        (_pod(phase="Running"), None),
        (_waiting("ContainerCreating", ""), None),
        (
            _waiting("ImagePullBackOff", "not found"),
            "the image `rocm:typo` of pod p cannot be pulled: not found",
        ),
        (_waiting("CreateContainerConfigError", 'secret "x" not found'), 'pod p cannot start: secret "x" not found'),
        (
            _unscheduled("0/3 nodes are available: 3 Insufficient amd.com/gpu."),
            "pod p cannot be scheduled: 0/3 nodes are available: 3 Insufficient amd.com/gpu.",
        ),
        (
            _unscheduled('persistentvolumeclaim "runs" not found'),
            "pod p is pending: the claim `runs` does not exist; `kubectl get pvc` shows the claims",
        ),
        (
            _unscheduled("pod has unbound immediate PersistentVolumeClaims"),
            "pod p is pending: its claim is not bound to a volume; `kubectl get pvc` shows the claims",
        ),
    ],
)
def test_pending_reason(pod: Manifest, expected: str | None) -> None:
    assert pending_reason(pod) == expected


def test_exit_status() -> None:
    assert exit_status(_pod(phase="Running")) is None
    with_sidecar = _pod(phase="Running", containerStatuses=_exited(0)["status"]["containerStatuses"])
    assert exit_status(_exited(0)) == exit_status(with_sidecar) == (0, "pod p on gpu7 exited with code 0")
    assert exit_status(_exited(137, reason="OOMKilled")) == (137, "pod p on gpu7 exited with code 137 (OOMKilled)")
    evicted = _pod(phase="Failed", reason="Evicted", message="The node was low on resource: memory.")
    assert exit_status(evicted) == (1, "pod p on gpu7 has ended: Evicted: The node was low on resource: memory.")


def test_refusal_names_the_quota_or_permission() -> None:
    message = 'pods "x" is forbidden: exceeded quota: gpus, requested: requests.amd.com/gpu=8, used: 8, limited: 8'
    assert describe_refusal(403, message, "create pods", "team")[0].startswith(
        "the quota of namespace team is full: gpus"
    )
    what, hint = describe_refusal(403, 'User "ann" cannot create resource "pods"', "create pods", "team")
    assert what == "no permission to create pods in namespace team" and "kubectl auth can-i create pods -n team" in hint


def test_step_ends_when_one_pod_fails() -> None:
    running = _pod("b", "Running")
    assert step_result({"a": _pod("a", "Running"), "b": running}, False) is None
    assert step_result({"a": _exited(0, "a"), "b": running}, False) is None
    assert step_result({"a": _exited(137, "a"), "b": running}, False) == Ended(
        137, "pod a on gpu7 exited with code 137"
    )
    assert step_result({"a": None, "b": running}, False) == Ended(None, "pod a was deleted")
    assert step_result({"a": None, "b": running}, True) == Ended(None, "the job step was cancelled")
    both = step_result({"a": _exited(0, "a"), "b": _exited(0, "b")}, False)
    assert both == Ended(0, "pod a on gpu7 exited with code 0")


def test_pods_are_named_after_their_step(tmp_path: Path) -> None:
    one, two = (StepRequest(RunPaths(tmp_path), 1, 3, hosts) for hosts in (("pod4",), ("pod4", "pod5")))
    assert pod_names("llama-1", one) == {"pod4": "llama-1-r1-s3"}
    assert pod_names("llama-1", two) == {"pod4": "llama-1-r1-s3-0", "pod5": "llama-1-r1-s3-1"}


# --- Job steps against a fake API server ------------------------------------------------------------------------------


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KubernetesApi]:
    """A fake API server, with a KUBECONFIG that points to it."""
    with KubernetesApi() as api:
        config = {
            "clusters": [{"name": "c", "cluster": {"server": api.url}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "users": [{"name": "u", "user": {"token": "secret"}}],
            "current-context": "c",
        }
        (tmp_path / "config").write_text(json.dumps(config))
        monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
        yield api


def _manifest(name: str) -> Manifest:
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": []}}


def _step(names: str, notes: list[str] | None = None, new: bool = True) -> KubernetesStep:
    api = Api()
    note = print if notes is None else notes.append
    return KubernetesStep(api, PodCache(api, ""), [_manifest(name) for name in names], note, new)


def test_failed_pod_causes_the_others_to_be_deleted(cluster: KubernetesApi) -> None:
    async def scenario() -> None:
        result = asyncio.ensure_future(_step("ab").wait())
        await until(lambda: len(cluster.objects) == 2)
        cluster.become("a", "running")
        cluster.end_watches()
        cluster.become("a", "killed")
        assert (await result).code == 137
        assert not cluster.objects

    run(scenario())


def test_expired_watch_restarts(cluster: KubernetesApi) -> None:
    async def scenario() -> None:
        result = asyncio.ensure_future(_step("a").wait())
        await until(lambda: cluster.objects and ("WATCH", PODS) in cluster.asked)
        cluster.forget()
        cluster.become("a", "succeeded")
        assert (await result).code == 0

    run(scenario())


def test_busy_error_has_retry_after(cluster: KubernetesApi) -> None:
    cluster.refuse("busy")
    with pytest.raises(Busy, match="Too many requests") as caught:
        Api().create(_manifest("a"))
    assert caught.value.retry_after == 1.0


def test_exceeded_quota_is_reported_once_and_retried(cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.QUOTA_RETRY_DELAY", 0.01)
    cluster.refuse("quota", times=3)

    async def scenario() -> None:
        notes: list[str] = []
        step = _step("a", notes)
        result = asyncio.ensure_future(step.wait())
        await until(lambda: cluster.objects)
        assert len(notes) == 1 and "the quota of namespace default is full" in notes[0]
        await step.kill()
        assert await result == Ended(None, "the job step was cancelled")

    run(scenario())


def test_immediately_closed_watch_is_retried_after_a_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    paused = threading.Event()
    over = threading.Event()
    pauses = list[float]()
    watches = list[str]()

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        paused.set()
        over.wait(10)

    def watch(selector: str, version: str) -> Iterator[None]:
        watches.append(version)
        return iter(())

    monkeypatch.setattr(pods, "time", SimpleNamespace(monotonic=time.monotonic, sleep=sleep))
    api: Any = SimpleNamespace(pods=lambda selector: ([], "7"), watch=watch)

    async def scenario() -> None:
        pods.PodCache(api, "run=a")
        assert await asyncio.to_thread(paused.wait, 10)

    run(scenario())
    over.set()
    assert watches == ["7"]
    assert 0 < pauses[0] <= pods.RETRY_DELAY


def test_lost_create_response_is_not_treated_as_deletion(
    cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = Api.create

    def lost(self: Api, manifest: Manifest) -> Manifest:
        monkeypatch.setattr(Api, "create", create)
        create(self, manifest)
        raise Busy("the connection broke")

    silent = threading.Event()
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.RETRY_DELAY", 0.01)
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.DELETE_TIMEOUT", 0.01)
    monkeypatch.setattr(Api, "create", lost)
    monkeypatch.setattr(Api, "watch", lambda *_: silent.wait(10) and iter(()))

    async def scenario() -> None:
        step = _step("a")
        await step._pods.get("b")  # wait for the initial list, which lacks the pod
        result = asyncio.ensure_future(step.wait())
        await until(lambda: ("GET", f"{PODS}/a") in cluster.asked or result.done())
        await step.kill(unreachable=True)
        silent.set()
        assert await result == Ended(None, "the job step was cancelled")

    run(scenario())


def test_forbidden_step_reports_the_reason(cluster: KubernetesApi) -> None:
    cluster.refuse("forbidden")

    async def scenario() -> None:
        assert await _step("a").wait() == Ended(EXIT_LAUNCH, "no permission to create pods in namespace default")

    run(scenario())


def test_new_controller_adopts_existing_pods(cluster: KubernetesApi) -> None:
    Api().create(_manifest("a"))

    async def scenario() -> None:
        result = asyncio.ensure_future(_step("a", new=False).wait())
        cluster.become("a", "succeeded")
        assert (await result).code == 0
        assert await _step("b", new=False).wait() == Ended(None, "pod b was deleted", evicted=True)

    run(scenario())


def test_pod_on_a_lost_node_is_force_deleted(cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.DELETE_TIMEOUT", 0.01)

    async def scenario() -> None:
        step = _step("a")
        result = asyncio.ensure_future(step.wait())
        await until(lambda: cluster.objects)
        cluster.become("a", "node-lost")
        await until(lambda: step._eviction)
        await step.kill()
        assert await result == Ended(None, "pod a was evicted from node2", evicted=True, node="node2")
        assert not cluster.objects

    run(scenario())


# --- User input and messages ------------------------------------------------------------------------------------------

QUOTA = 'Error creating: pods "train-1-" is forbidden: exceeded quota: small, requested: pods=1, used: pods=4'
ACCOUNT = 'Error creating: pods "train-1-" is forbidden: error looking up service account team/x: "x" not found'


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: [b", "line 2, is not valid YAML: expected"),
        ("kind: Deployment", "contains Deployment"),
        ("", "contains nothing"),
        ("kind: Pod\nspec: {containers: mine}", "`spec.containers` is 'mine' and must be a list"),
        ("kind: Pod\nspec: {containers: [{env: {A: b}}]}", r"`spec.containers\[0\].env` is .* must be a list"),
        ("kind: Pod\nspec: {containers: [{workingDir: 7}]}", "workingDir` is 7 and must be a string"),
        ("kind: Pod\nspec: {containers: [{volumeMounts: [{name: a}]}]}", "volumeMounts` has no `mountPath`"),
        ("kind: Pod\nmetadata: x\nspec: {}", "`metadata` is 'x' and must be a mapping"),
    ],
)
def test_invalid_template_is_rejected(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "pod.yaml").write_text(text)
    with pytest.raises(UsageError, match=expected) as caught:
        read_template(str(tmp_path / "pod.yaml"))
    assert caught.value.hint


def test_null_template_fields_are_ignored(tmp_path: Path) -> None:
    text = "kind: Pod\nmetadata:\nspec: {volumes: , containers: [{image: a, env: , resources: {limits: }}]}"
    (tmp_path / "pod.yaml").write_text(text)
    template = read_template(str(tmp_path / "pod.yaml"))
    assert template["spec"] == {"containers": [{"image": "a", "resources": {}}]}
    agent_pod(PodOptions(volumes=(("runs", "/runs"),), gpus=1, template=template), "train-1", "slurm-ft")


@pytest.mark.parametrize(
    ("message", "expected"), [(QUOTA, "the quota of namespace"), (ACCOUNT, 'cannot create the head pod: .*"x" not')]
)
def test_follow_reports_why_the_head_pod_is_not_created(cluster: KubernetesApi, message: str, expected: str) -> None:
    api = Api()
    api.create({"kind": "Event", "metadata": {"name": "train-1.1"}, "reason": "FailedCreate", "message": message})
    warned: list[str] = []
    with pytest.raises(SlurmFTError, match="was deleted"):
        follow(api, "train-1", print, warned.append)
    assert len(warned) == 1 and re.search(expected, warned[0])


def test_follow_reports_why_the_head_pod_does_not_start(cluster):
    api = Api()
    api.create(_manifest("p") | {"metadata": {"name": "p", "labels": {RUN: "train-1", STEP: HEAD}}})
    api.create(
        {"kind": "Event", "metadata": {"name": "p.1"}, "reason": "FailedMount", "message": "mount.nfs: timed out"}
    )
    api.create({"kind": "Event", "metadata": {"name": "p.2"}, "reason": "MissingClusterDNS", "message": "harmless"})
    warned = []
    with pytest.raises(SlurmFTError, match="was deleted"):
        follow(api, "train-1", print, warned.append)
    assert warned == ["pod p has not started: mount.nfs: timed out"]


def test_follow_returns_the_exit_code_of_a_stop_without_a_warning(cluster):
    api = Api()
    api.create({"kind": "Job", "metadata": {"name": "train-1"}, "status": {}})
    metadata = {"name": "p", "labels": {RUN: "train-1", STEP: HEAD}}
    api.create(_exited(1, message="143") | {"kind": "Pod", "metadata": metadata})
    assert follow(api, "train-1", print, pytest.fail) == 143


@pytest.mark.parametrize("is_own", [True, False])
def test_only_a_deletion_by_somebody_else_is_a_preemption(cluster, is_own):
    api = Api()
    api.create(_manifest("a"))
    api.patch("Pod", "a", {"metadata": {"deletionTimestamp": "soon", "deletionGracePeriodSeconds": 30}})

    async def terminate():
        await _step("a", new=False).terminate()

    if is_own:
        run(terminate())
    assert is_evicted(api.get("Pod", "a")) != is_own


def test_default_namespace_comes_from_kubeconfig(
    cluster: KubernetesApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = json.loads(Path(os.environ["KUBECONFIG"]).read_text())
    config["contexts"][0]["context"]["namespace"] = "team"
    (tmp_path / "team").write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "team"))
    assert default_namespace() == "team"
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    assert default_namespace() == "default"


def test_missing_namespace_gets_a_hint(cluster: KubernetesApi) -> None:
    cluster.refuse("unknown")  # creating anything in a missing namespace returns 404
    with pytest.raises(UsageError) as caught:
        submit(prepare(SPEC, OPTIONS, "runs", None), Api("nowhere"))
    assert caught.value.hint == "check that the namespace `nowhere` exists"


def test_quota_conflict_is_retried(cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    message = 'Operation cannot be fulfilled on resourcequotas "q": the object has been modified'
    conflicts = [(409, {}, {"reason": "Conflict", "message": message})] * 3
    post = cluster._post
    monkeypatch.setattr(cluster, "_post", lambda *request: conflicts.pop() if conflicts else post(*request))
    monkeypatch.setattr("slurm_ft.launch.kubernetes.api.CONFLICT_DELAYS", (0.0,))
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.RETRY_DELAY", 0.01)

    async def scenario() -> None:
        result = asyncio.ensure_future(_step("a").wait())
        await until(lambda: cluster.objects or result.done())
        cluster.become("a", "succeeded")
        assert (await result).code == 0

    run(scenario())


def test_step_without_room_gives_up_its_exclusions(cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.EXCLUSION_TIMEOUT", 0.02)
    monkeypatch.setattr("slurm_ft.launch.kubernetes.launcher.RETRY_DELAY", 0.01)

    async def scenario() -> None:
        api = Api()
        relaxed = asyncio.Event()
        step = KubernetesStep(api, PodCache(api, ""), [_manifest("a")], print, True, relaxed.set)
        await until(lambda: cluster.objects)
        cluster.become("a", "unschedulable")
        assert (await step.wait()).unanswered and relaxed.is_set() and not cluster.objects

    run(scenario())


def test_exclusion_applies_to_every_alternative_of_the_template() -> None:
    terms: list[Manifest] = [{"matchExpressions": ["zone a"]}, {"matchExpressions": ["zone b"]}]
    exclude_nodes({"spec": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}}}, ["gpu1"])
    exclusion = {"key": "metadata.name", "operator": "NotIn", "values": ["gpu1"]}
    assert [term["matchFields"] for term in terms] == [[exclusion], [exclusion]]


def test_replacement_head_has_the_same_literal_arguments() -> None:
    request = prepare(SPEC, OPTIONS, "runs", "/runs/$(HOME)$$", tail="0/1", verbose=True)
    template = json.loads(base64.b64decode(request.secret["data"][HEAD_FILE]))
    pod = replacement_pod(template, Claim(2, "pod0", job_id=request.run), {NODE_NAME: "gpu1"})
    expected = ["/runs/$$(HOME)$$$$", request.run, "0/1", "--verbose"]
    assert container(request.job["spec"]["template"])["command"][-4:] == container(pod)["command"][-5:-1] == expected


def test_job_owns_all_secrets(cluster: KubernetesApi) -> None:
    api = Api()
    request = prepare(SPEC, OPTIONS, "runs", None)
    submit(request, api)
    secrets = [item for item in cluster.objects.values() if item["kind"] == "Secret"]
    assert len(secrets) == 1 + len(request.package_secrets)
    for secret in secrets:
        (owner,) = secret["metadata"]["ownerReferences"]
        assert owner["uid"] == api.get("Job", request.run)["metadata"]["uid"]


@pytest.mark.parametrize("error", [Busy("the connection broke"), KeyboardInterrupt()], ids=["lost reply", "Ctrl-C"])
@pytest.mark.parametrize(("method", "calls"), [("create", 2), ("create", 3), ("create", 4), ("patch", 1), ("patch", 3)])
def test_failed_submit_deletes_its_own_objects(
    cluster: KubernetesApi, monkeypatch: pytest.MonkeyPatch, method: str, calls: int, error: BaseException
) -> None:
    api = Api()
    submit(prepare(SPEC, OPTIONS, "runs", "/runs/same"), api)
    earlier = set(cluster.objects)
    original = getattr(api, method)
    replies = []

    def failing(*arguments: Any) -> Any:
        replies.append(original(*arguments))
        if len(replies) == calls:
            raise error
        return replies[-1]

    monkeypatch.setattr(api, method, failing)
    with pytest.raises(type(error)):
        submit(prepare(SPEC, OPTIONS, "runs", "/runs/same", account="slurm-ft"), api)
    assert set(cluster.objects) == earlier


def test_role_of_an_earlier_release_is_extended(cluster: KubernetesApi) -> None:
    api = Api()
    role = rbac_manifests("default")[1]
    api.create({**role, "rules": role["rules"][:2]})
    submit(prepare(SPEC, OPTIONS, "runs", None), api)
    assert api.get("Role", "slurm-ft")["rules"] == role["rules"]


@pytest.mark.parametrize(
    ("spec", "seconds"), [({}, 1800), ({"containers": [{}, {}]}, 120), ({"terminationGracePeriodSeconds": 600}, 600)]
)
def test_grace_period(spec: Manifest, seconds: int) -> None:
    pod = agent_pod(replace(OPTIONS, template={"spec": spec}), "a", "slurm-ft")
    assert pod["spec"]["terminationGracePeriodSeconds"] == seconds
