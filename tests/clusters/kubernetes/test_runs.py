"""Training on a real Kubernetes, with the shipped pod template: without root, with `fsGroup`, and under faults."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.error import HTTPError

import pytest

from slurm_ft import Run
from slurm_ft.core.events import Kind
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.following import follow
from slurm_ft.launch.kubernetes.manifests import REQUIRED, container, prefer_node
from tests.clusters.kubernetes.kubecluster import KubeCluster
from tests.clusters.kubernetes.pod_template import amd_template
from tests.processes.train import narrow_llama
from tests.support.images import CHECKOUT, IMAGE
from tests.support.waiting import STARTUP, wait_until
from tests.support.watched_run import WatchedRun

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
PROGRAM = Path(__file__).parents[2] / "clusters" / "slurm" / "programs" / "user_steps.py"
COUNTER = Path(__file__).with_name("counter.py")


class Job(WatchedRun):
    """A submitted run and its events."""

    def __init__(self, cluster, *options, source=PROGRAM, run_dir="", template=None, command=()):
        self._cluster = cluster
        self._run_dir = run_dir
        shutil.copy(source, cluster.runs)
        template_file = cluster.folder.with_name("pod.yaml")
        template_file.write_text(json.dumps(template or amd_template()))
        options += (f"--pod-template={template_file}",)
        options += (f"--run-dir=/runs/{run_dir}",) if run_dir else ()
        argv = ["submit", "--cluster=kubernetes", f"--image={IMAGE}", "--volume=runs:/runs", "--parsable", *options]
        command = command or ("python", source.name, "100000", "10,10,10", "/runs")
        self.name = self.slurm_ft(*argv, "--", *command).strip()

    def slurm_ft(self, *argv: str) -> str:
        result = subprocess.run(
            [SLURM_FT, *argv], env=self._cluster.environ, capture_output=True, text=True, timeout=STARTUP, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    @property
    def folder(self) -> Path:
        return self._cluster.runs / (self._run_dir or self.name)

    @property
    def event_log(self) -> Path:
        return self.folder / "events.jsonl"

    def exited(self) -> bool:
        """A suspension counts too, so a test that resumes its run must wait without this class."""
        return bool(self.events(Kind.RUN_ENDED))

    def pods(self, *labels: str) -> list[dict[str, object]]:
        selector = ",".join((f"slurm-ft/run={self.name}", *labels))
        matching: list[dict[str, object]] = self._cluster.api(
            f"/api/v1/namespaces/default/pods?labelSelector={selector}"
        )["items"]
        return matching

    def preempt(self, *labels):
        """Sends the two requests with which Kueue preempts pods."""
        condition = {"type": "TerminationTarget", "status": "True", "reason": "WorkloadEvictedDueToPreempted"}
        for pod in self.pods(*labels):
            name = pod["metadata"]["name"]
            patch = json.dumps({"status": {"conditions": [condition]}})
            kubectl(self._cluster, "patch", "pod", name, "--subresource=status", f"--patch={patch}")
            kubectl(self._cluster, "delete", "pod", name, "--wait=false")

    def secrets(self) -> list[str]:
        path = f"/api/v1/namespaces/default/secrets?labelSelector=slurm-ft/run={self.name}"
        return [item["metadata"]["name"] for item in self._cluster.api(path)["items"]]

    def status(self) -> dict[str, object]:
        status: dict[str, object] = self._cluster.api(f"/apis/batch/v1/namespaces/default/jobs/{self.name}")["status"]
        return status


@pytest.fixture
def submit(kubernetes: KubeCluster, tmp_path: Path) -> Iterator[Callable[..., Job]]:
    """Submits runs. Those of a failed test are copied to `tmp_path` (tests/support/plugins/diagnostics.py)."""
    jobs: list[Job] = []

    def start(*options: str, **more) -> Job:
        jobs.append(Job(kubernetes, *options, **more))
        return jobs[-1]

    yield start
    for job in jobs:
        print(job.slurm_ft("explain", str(job.folder)))
        path = f"/apis/batch/v1/namespaces/default/jobs/{job.name}?propagationPolicy=Background"
        kubernetes.api(path, method="DELETE")
        wait_until(lambda job=job: not job.pods(), STARTUP, "its pods are gone")  # type: ignore[misc]
        wait_until(lambda job=job: not job.secrets(), STARTUP, "its Secrets are gone")  # type: ignore[misc]


def test_service_account_without_a_role_is_forbidden(kubernetes: KubeCluster) -> None:
    """Otherwise, the runs below would not show that their role suffices."""
    with pytest.raises(HTTPError) as raised:
        kubernetes.request("/api/v1/namespaces/default/pods", user="system:serviceaccount:default:default").close()
    raised.value.close()  # it holds the connection
    assert raised.value.code == 403


def test_rank_agent_and_pod_failures_recover_while_peers_commit(
    kubernetes: KubeCluster, submit: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    job = submit("--replicas=3", "--min-replicas=1", "--gpus-per-node=1")
    for replica in range(3):
        job.until(Kind.COMMIT, replica)
    job.slurm_ft("inject", str(job.folder), "--replica=0", "--kind=kill")
    recovered = job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == 2)
    assert job.events(Kind.RANKS_STARTED, 0)[-1].data["rung"] == "in place"
    job.slurm_ft("inject", str(job.folder), "--replica=1", "--kind=agent")
    job.until(Kind.PROGRESSED, 1, lambda event: event.data["attempt"] == 2)
    kubernetes.api(f"/api/v1/namespaces/default/pods/{job.name}-r2-s1", method="DELETE")
    job.until(Kind.PROGRESSED, 2, lambda event: event.data["attempt"] == 2)
    for replica in (1, 2):
        assert [event.data["step"] for event in job.events(Kind.STEP_LAUNCHED, replica)] == [1, 2]
        outage = job.events(Kind.STEP_EXITED, replica)[0].t, job.events(Kind.PROGRESSED, replica)[-1].t
        assert any(outage[0] < e.t < outage[1] for e in job.events(Kind.COMMIT, 0))
    assert recovered.t < job.events(Kind.STEP_EXITED, 1)[0].t
    assert "incidents: 3" in job.slurm_ft("report", str(job.folder))
    job.slurm_ft("stop", str(job.folder))
    wait_until(lambda: job.status().get("failed"), STARTUP, "the Job ends with the run")
    monkeypatch.setenv("KUBECONFIG", kubernetes.settings["KUBECONFIG"])
    assert follow(Api(), job.name, print, warn=pytest.fail) == 143


@pytest.mark.long
def test_run_survives_the_loss_of_the_heads_node(kubernetes: KubeCluster, submit: Callable[..., Job]) -> None:
    job = submit("--replicas=2", "--min-replicas=1", "--gpus-per-node=3")  # one on each node
    for replica in range(2):
        job.until(Kind.COMMIT, replica)
    (head,) = job.pods("slurm-ft/step=head")
    node = head["spec"]["nodeName"]  # type: ignore[index]
    kubernetes.kill_node(node)
    try:
        failover = job.until(Kind.HEAD_STARTED, None, lambda event: event.data["before"] == node)
        job.until(Kind.COMMIT, None, lambda event: event.t > failover.t)
        assert f"the head on {node} was lost" in job.slurm_ft("report", str(job.folder))
        job.slurm_ft("stop", str(job.folder))
        wait_until(lambda: job.status().get("failed"), STARTUP, "the Job ends despite the lost node")
        lost = next(each for each in Run.attach(job.folder).report().incidents if each.cause == "head lost")
        assert lost.recovery_seconds >= failover.data["silence"]
    finally:
        kubernetes.revive_node(node)


def test_an_image_without_slurm_ft_gets_it_and_keeps_its_own_packages(
    kubernetes: KubeCluster, submit: Callable[..., Job]
) -> None:
    """The image has a virtual environment with torch. The pod template hides slurm-ft from it."""
    template = amd_template()
    container(template)["env"].append({"name": "PYTHONPATH", "value": "/nothing"})
    container(template)["volumeMounts"] = [{"name": "nothing", "mountPath": str(CHECKOUT / "slurm_ft")}]
    template["spec"]["volumes"] = [{"name": "nothing", "emptyDir": {}}]
    job = submit(template=template)
    assert f"{job.name}-code-1" in job.secrets(), "the head must have several parts to join"
    job.until(Kind.COMMIT, 0)
    (program,) = kubernetes.runs.glob(".slurm-ft/*/bin/slurm-ft")
    assert "slurm-ft" in subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout


def kubectl(cluster: KubeCluster, *argv: str) -> None:
    subprocess.run(["kubectl", *argv], env=cluster.environ, check=True, timeout=300)


@pytest.mark.long
@pytest.mark.compares
def test_run_resumes_after_a_drain_a_suspension_and_a_second_submit(kubernetes, submit):
    job = submit(source=COUNTER, run_dir="$(HOME)-$(JOB_UID)")

    def wait_for_attempt(number):
        wait_until(lambda: len(job.events(Kind.PROGRESSED)) == number, STARTUP, f"attempt {number} trains")

    wait_for_attempt(1)
    node = job.until(Kind.HOST_PLACED, None).data["node"]
    try:
        kubectl(kubernetes, "drain", node, "--delete-emptydir-data", "--pod-selector=slurm-ft/host=pod0")
        wait_for_attempt(2)
    finally:
        kubectl(kubernetes, "uncordon", node)
    assert job.events(Kind.STEP_EXITED)[0].data["node"] == node != job.events(Kind.HOST_PLACED)[-1].data["node"]

    kubectl(kubernetes, "patch", "job", job.name, '--patch={"spec": {"suspend": true}}')
    wait_until(lambda: not job.pods(), STARTUP, "the suspended Job has released its pods")
    kubectl(kubernetes, "patch", "job", job.name, '--patch={"spec": {"suspend": false}}')
    wait_for_attempt(3)

    job.slurm_ft("stop", str(job.folder))
    wait_until(lambda: job.status().get("failed"), STARTUP, "the stopped Job has ended")
    (job.folder / "finish").touch()
    second = submit(source=COUNTER, run_dir=job.folder.name)
    wait_until(lambda: second.status().get("succeeded"), STARTUP, "the second Job has finished")
    saved = [event.data["step"] for event in job.events(Kind.SAVE_ENDED)]
    assert len(saved) == 3 and list(map(int, (job.folder / "starts").read_text().split())) == [0, *saved]


@pytest.mark.long
def test_spare_avoids_the_bad_node_and_a_sidecar_does_not_keep_the_job(kubernetes, submit, tmp_path):
    sidecar = {"name": "exporter", "image": IMAGE, "command": ["sleep", "infinity"]}
    template = amd_template()
    template["spec"]["containers"].append(container(template) | sidecar | {"workingDir": "/"})
    prefer_node(template, "node1")
    (tmp_path / "empty.py").touch()
    options = "--spares=1", "--health-check=test $RUN_NODE_NAME != node1"
    job = submit(*options, source=tmp_path / "empty.py", template=template)
    wait_until(lambda: job.status().get("succeeded"), STARTUP, "the Job has finished", lambda: "failed" in job.status())
    placed = [(event.data["host"], event.data["node"]) for event in job.events(Kind.HOST_PLACED)]
    assert placed[:2] == [("pod0", "node1"), ("pod1", "node2")]
    assert "kubectl cordon node1" in job.slurm_ft("report", str(job.folder))


def test_preempted_run_saves_and_resumes_without_a_restart_budget(kubernetes, submit):
    import torch

    from tests.clusters.kubernetes import linear

    job = submit("--restarts-in-place=0", "--restarts-by-step=0", source=Path(linear.__file__))
    job.until(Kind.PROGRESSED)
    job.preempt("slurm-ft/host=pod0")
    job.until(Kind.PROGRESSED, count=2)
    (head,) = job.pods("slurm-ft/step=head")
    kubectl(kubernetes, "delete", "pod", head["metadata"]["name"])
    job.preempt("slurm-ft/host=pod0")  # the next head has to ask for the checkpoint
    job.until(Kind.PROGRESSED, count=3)
    (job.folder / "finish").touch()
    wait_until(lambda: job.status().get("succeeded"), STARTUP, "the Job has finished")

    first, second = (event.data["step"] for event in job.events(Kind.SAVE_ENDED))
    assert (kubernetes.runs / "linear.starts").read_text().split() == ["0", str(first), str(second)]
    assert (kubernetes.runs / f"linear/step-{first}/.metadata").stat().st_mode & 0o020, "fsGroup has had no effect"
    steps, weights = torch.load(kubernetes.runs / "linear.pt")
    model, optimizer = linear.build()
    for step in range(steps):
        linear.train_step(model, optimizer, step)
    torch.testing.assert_close(weights, model.state_dict())


def test_checkpoint_counts_if_the_head_is_preempted_too_and_all_new_pods_queue(kubernetes, submit):
    template = amd_template()
    template["spec"]["schedulingGates"] = [{"name": "example.com/queue"}]
    job = submit("--env=SAVE_SECONDS=15", source=COUNTER, template=template)

    def admit_until_attempt(number):
        for pod in job.pods():
            if "schedulingGates" in pod["spec"]:
                path = f"/api/v1/namespaces/default/pods/{pod['metadata']['name']}"
                kubernetes.api(path, {"spec": {"schedulingGates": None}}, "PATCH")
        return len(job.events(Kind.PROGRESSED)) == number

    job.wait_until(lambda: admit_until_attempt(1))
    job.preempt()
    job.wait_until(lambda: not any("nodeName" in pod["spec"] for pod in job.pods()), "the run holds no node")
    job.wait_until(lambda: admit_until_attempt(2))
    (saved,) = job.events(Kind.SAVE_ENDED)
    assert saved.data["complete"]
    assert (job.folder / "starts").read_text().split() == ["0", str(saved.data["step"])]


@pytest.mark.long
@pytest.mark.parametrize("name", ["train_trainer.py", "train_lightning.py"])
def test_output_directory_in_the_pod_gets_a_warning_and_is_no_protection(submit, name):
    command = ("sh", "-c", f"cd /tmp && python /runs/{name}")
    job = submit(source=CHECKOUT / "sbatch_templates" / name, command=command)
    warning = job.until(Kind.NOTE, None, lambda event: event.data["text"].startswith("warning: /tmp/"))
    assert "is on no persistent volume" in warning.data["text"]
    assert not job.until(Kind.PROTECTION).data["protected"]


def test_checkpoint_in_the_pod_is_no_protection(submit):
    template = amd_template()
    container(template)["workingDir"] = "/tmp"
    command = ("python", f"/runs/{COUNTER.name}")
    job = submit("--require-protection", "--save-every=20", source=COUNTER, template=template, command=command)
    assert job.until(Kind.RUN_ENDED).data["code"] == 93
    job.noted("warning: /tmp is on no persistent volume")
    statements = [(event.data["protected"], event.data["lost_job"]) for event in job.events(Kind.PROTECTION)]
    assert statements == [(False, "unknown"), (False, "everything")]


def test_head_leaves_every_node_to_a_training_pod(submit):
    template = amd_template()
    template["metadata"]["labels"] = {"app": "train"}
    apart = {"labelSelector": {"matchLabels": {"app": "train"}}, "topologyKey": "kubernetes.io/hostname"}
    template["spec"]["affinity"] = {"podAntiAffinity": {REQUIRED: [apart]}}
    job = submit("--nodes-per-replica=2", source=COUNTER, template=template)
    job.until(Kind.PROGRESSED)
    assert {event.data["node"] for event in job.events(Kind.HOST_PLACED)} == {"node1", "node2"}


@pytest.mark.long
@pytest.mark.compares
@pytest.mark.timeout(1200)
def test_titan_with_diloco_has_the_weights_of_plain_pytorch_after_faults(submit, monkeypatch):
    steps = 200
    sync_steps = 4
    template = amd_template()
    container(template)["env"].append({"name": "PYTHONPATH", "value": f"{CHECKOUT}:{narrow_llama.FOLDER}"})
    titan = ("titan", "--config=paced_titan:llama", "--mode=diloco", f"--steps={steps}", f"--sync-steps={sync_steps}")
    shape = "--replicas=3", "--min-replicas=2", "--gpus-per-node=1"
    job = submit(*shape, source=COUNTER.with_name("paced_titan.py"), template=template, command=titan)

    def await_recoveries(count):
        outcomes = lambda: [each.outcome for each in Run.attach(job.folder).report().incidents]  # noqa: E731
        job.wait_until(lambda: outcomes() == ["healed"] * count, f"{count} incidents are over")

    for replica in range(3):
        job.until(Kind.COMMIT, replica)
    for replica, kind in enumerate(("segv", "comm-abort", "agent")):
        job.slurm_ft("inject", str(job.folder), f"--replica={replica}", f"--kind={kind}")
        await_recoveries(replica + 1)
    job.preempt("slurm-ft/host=pod0")
    await_recoveries(4)
    (job.folder / "finish").touch()
    assert job.until(Kind.RUN_ENDED).data["code"] == 0

    print(job.slurm_ft("report", str(job.folder)))
    monkeypatch.syspath_prepend(narrow_llama.FOLDER)
    import diloco_judge

    judge = diloco_judge.judge(job.folder, steps, sync_steps)
    assert {0, 2} <= {replica for sync in judge.syncs for replica in sync.healed}
    assert {1, 2} in [sync.contributors for sync in judge.syncs]
