"""What a site's pod template gives to the training pods and to the head, and what `submit` says about it."""

import pytest
import yaml
from click.testing import CliRunner

from slurm_ft.cli.submit import submit_command
from slurm_ft.cli.templates import text
from slurm_ft.launch.kubernetes.job import without_nulls
from slurm_ft.launch.kubernetes.manifests import (
    IS_HEAD,
    PREFERRED,
    REQUIRED,
    PodOptions,
    agent_pod,
    container,
    head_pod,
    is_persistent,
)

NETWORKS = "k8s.v1.cni.cncf.io/networks"


@pytest.fixture
def template():
    return without_nulls(yaml.safe_load(text("kubernetes_amd.yaml")))


@pytest.fixture
def dry_run(template, tmp_path):
    def run(*options):
        (tmp_path / "pod.yaml").write_text(yaml.safe_dump(template))
        argv = ["--cluster=kubernetes", "--image=i", "--volume=runs:/runs", f"--pod-template={tmp_path}/pod.yaml"]
        result = CliRunner().invoke(submit_command, [*argv, *options, "--dry-run", "--", "python", "train.py"])
        assert result.exit_code == 0, result.output
        return result.stderr

    return run


@pytest.fixture(autouse=True)
def without_the_package(monkeypatch):
    monkeypatch.setattr("slurm_ft.launch.kubernetes.job.package_parts", dict)  # compressing it takes a second


def pod_of(template, build=agent_pod, **options):
    return build(PodOptions("i", (("runs", "/runs"),), template=template, **options), "a", "slurm-ft")


def test_shipped_template_needs_no_warning(dry_run):
    assert not dry_run()


def test_options_replace_the_resources_of_the_shipped_template(template):
    resources = container(pod_of(template, cpus=8, memory="64Gi", gpus=1))["resources"]
    assert resources["requests"] == {"cpu": "8", "memory": "64Gi"}
    assert resources["limits"] == resources["requests"] | {"amd.com/gpu": "1"}


@pytest.mark.parametrize("directory", ["", "/workspace", "/runs2", "/dev/shm"])
def test_working_directory_on_no_volume_is_kept_with_a_warning(template, dry_run, directory):
    container(template)["workingDir"] = directory
    assert "output to a relative path is deleted with its pod" in dry_run()
    assert container(pod_of(template))["workingDir"] == directory


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("out/step-1", True),
        ("../out", False),
        ("/runs/scratch/out", False),
        ("/runs/scratch2", True),
        ("/lustre/out", True),
        ("/bare/out", False),
    ],
)
def test_innermost_mount_decides_whether_a_path_lasts(template, path, expected):
    sources = {"/runs/scratch": {"emptyDir": {}}, "/lustre/": {"hostPath": {"path": "/lustre"}}, "/bare": {}}
    template["spec"]["volumes"] = [{"name": name, **source} for name, source in sources.items()]
    container(template)["volumeMounts"] = [{"name": name, "mountPath": name} for name in sources]
    assert is_persistent(pod_of(template), path) == expected


@pytest.mark.parametrize("field", ["serviceAccountName", "serviceAccount"])
def test_replaced_service_account_is_named(template, dry_run, field):
    template["spec"][field] = "storage"
    assert "--service-account storage" in dry_run()
    assert not dry_run("--service-account=storage")


def test_head_reserves_no_node_and_no_rdma_network(template):
    rule = lambda: {"labelSelector": {"matchLabels": {"app": "train"}}}  # noqa: E731
    template["metadata"] = {"labels": {"app": "train"}, "annotations": {NETWORKS: "rail", "team": "nlp"}}
    template["spec"]["affinity"] = {
        "podAntiAffinity": {REQUIRED: [rule()]},
        "podAffinity": {PREFERRED: [{"podAffinityTerm": rule()}]},
    }
    template["spec"]["topologySpreadConstraints"] = [rule()]
    container(template)["ports"] = [{"containerPort": 80, "hostPort": 80}]

    head = pod_of(template, head_pod)
    assert head["metadata"]["annotations"] == {"team": "nlp"}
    assert head["metadata"]["labels"].keys() >= {"app", IS_HEAD}
    assert "labelSelector" not in str(head) and "hostPort" not in str(head)

    agent = pod_of(template)
    assert NETWORKS in agent["metadata"]["annotations"] and "hostPort" in str(agent)
    assert str(agent).count(str({"key": IS_HEAD, "operator": "DoesNotExist"})) == 3
    assert agent["spec"]["automountServiceAccountToken"], "an agent starts the head of a failover"
