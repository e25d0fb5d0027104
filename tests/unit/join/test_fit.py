"""Which jobs are refused, and with which cause and hint."""

import asyncio
import copy
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from slurm_ft import __version__, env
from slurm_ft.cli import join as join_command
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.join import fit
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.paths import RunPaths
from tests.unit.join.nodes import CPU, GPU, peer

PYTHON = (sys.executable, "train.py")


@pytest.fixture
def paths(tmp_path):
    paths = RunPaths(tmp_path / "runs" / "llama")
    paths.create()
    return paths


# --- The owner and slurm-ft's version --------------------------------------------------------------------------------


def become_another_user(monkeypatch, files_of):
    """This process has another uid, and its new files belong to `files_of`."""
    system = SimpleNamespace(geteuid=lambda: os.getuid() + 1, fstat=lambda descriptor: SimpleNamespace(st_uid=files_of))
    monkeypatch.setattr(fit, "os", system)


def test_a_user_who_can_write_to_the_run_is_refused_like_root(paths, monkeypatch):
    fit.check_owner(paths)
    become_another_user(monkeypatch, files_of=os.getuid() + 1)
    monkeypatch.setattr(fit.pwd, "getpwuid", {}.__getitem__)
    with pytest.raises(UsageError, match=f"the run belongs to user {os.getuid()}") as error:
        fit.check_owner(paths)
    assert error.value.hint == "only its owner can join it"


def test_the_owner_may_join_where_the_file_system_maps_users(paths, monkeypatch):
    become_another_user(monkeypatch, files_of=os.getuid())
    fit.check_owner(paths)


def test_a_folder_that_another_user_has_prepared_has_no_owner_yet(tmp_path, monkeypatch):
    become_another_user(monkeypatch, files_of=os.getuid() + 1)
    fit.check_owner(RunPaths(tmp_path))


@pytest.mark.parametrize("by_name", [False, True])
def test_a_closed_folder_is_refused_at_once(paths, monkeypatch, by_name):
    stat = os.stat

    def closed(path, **options):
        if paths.root in Path(path).parents:
            raise PermissionError(13, "Permission denied")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", closed)
    monkeypatch.setattr(Path, "stat", closed)
    monkeypatch.setattr(join_command.runs, "_refuse_queued_job", lambda *arguments: None)
    with pytest.raises(UsageError, match=f"you may not open `{paths.root}`, which belongs to "):
        join_command._find("llama" if by_name else str(paths.root), str(paths.root.parent))


@pytest.mark.parametrize(
    ("session", "theirs"),
    [({"version": "9.0", "new_field": 1}, "slurm-ft 9.0"), ({}, "an earlier release of slurm-ft")],
)
def test_another_release_is_named_although_its_files_differ(paths, session, theirs):
    paths.session.write_text(json.dumps(session))
    with pytest.raises(UsageError, match=f"the run uses {theirs}, and this job {__version__}"):
        fit.check_version(paths)


# --- The program and its ranks ---------------------------------------------------------------------------------------


def check_job(command=PYTHON, ranks=1, theirs=0, ours=0, own_command=()):
    spec = RunSpec("run", ReplicaSpec(command, ranks_per_host=ranks), replicas=2)
    head = Session("head", "1", ("peer1",), gpus_per_host=theirs)
    return fit.check_job(spec, head, Session("own", "2", ("node1",), gpus_per_host=ours), own_command)


def test_a_job_with_its_own_command_must_run_the_same_program():
    assert check_job(own_command=("python", "/new/checkout/train.py")) is None
    error = check_job(own_command=("python", "eval.py")).error
    assert error == "the run trains with `train.py`, and this job with `eval.py`"


@pytest.mark.parametrize(
    ("command", "ranks", "theirs", "ours", "needed"),
    [
        (PYTHON, 4, 4, 4, None),
        (PYTHON, 4, 4, 8, None),
        (PYTHON, 4, 8, 4, None),  # --ranks-per-node leaves GPUs unused
        (PYTHON, 8, 4, 4, None),  # or lets ranks share them
        (PYTHON, 4, 8, 2, 4),
        (PYTHON, 4, 4, 0, 4),
        (PYTHON, 4, 0, 4, None),
        (("torchrun", "--nproc-per-node=gpu", "train.py"), 1, 4, 4, None),
        (("torchrun", "--nproc-per-node=gpu", "train.py"), 1, 4, 8, 4),
        (("torchrun", "--nproc_per_node", "4", "train.py"), 1, 4, 8, None),
        (("torchrun", "--nproc_per_node", "4", "train.py"), 1, 8, 2, 4),
        (("bash", "train.sh"), 1, 4, 8, 4),
        (("bash", "train.sh"), 4, 4, 8, None),
    ],
)
def test_a_job_needs_the_gpus_that_give_the_same_ranks(command, ranks, theirs, ours, needed):
    refusal = check_job(command, ranks, theirs, ours)
    assert (refusal and refusal.hint) == (needed and f"add #SBATCH --gpus-per-node={needed}")


# --- With the controller's terms -------------------------------------------------------------------------------------


class Check:
    """Runs `check_peers`. Each round of `probes` maps the nodes that report to their differences from a fit node."""

    def __init__(self, paths, monkeypatch):
        self.paths = paths
        self.probed = []
        monkeypatch.setattr(fit, "probe_nodes", self._probe)
        monkeypatch.setattr(os, "environ", {**os.environ})

    async def _probe(self, paths, allocation, hosts, entries):
        changes = self.probes[min(len(self.probed), len(self.probes) - 1)]
        self.probed.append((hosts, entries))
        healthy = {"traits": GPU, "errors": {}}
        return {host: copy.deepcopy({"host": host, **healthy, **changes[host]}) for host in hosts if host in changes}

    def __call__(self, *probes, hosts=("node1",), cluster="slurm", replica=None, **terms):
        self.probes = probes

        async def next_terms():
            return {"versions": {}, "peers": [peer()], "uses_gloo": False, **terms}

        spec = RunSpec("run", replica or ReplicaSpec(PYTHON, ranks_per_host=4), replicas=2, cluster=cluster)
        return asyncio.run(fit.check_peers(self.paths, spec, Session("own", "2", hosts), next_terms))


@pytest.fixture
def check(paths, monkeypatch):
    return Check(paths, monkeypatch)


def cut(*entries):
    return {"errors": dict.fromkeys(entries, "timed out")}


def test_a_job_that_fits_needs_one_job_step(check):
    assert check({"node1": {}, "node2": {}}, hosts=("node1", "node2")) is None
    assert check.probed == [(("node1", "node2"), ["peer1/eth0", "peer1/hsn0", "peer1/ib0"])]
    assert env.STATE_INTERFACE not in os.environ


def test_a_local_job_is_not_probed(check):
    assert check(cluster="local") is None
    assert check.probed == []


def test_the_program_must_be_on_the_ranks_path(check, tmp_path):
    (tmp_path / "trainer").touch(0o755)
    assert check({"node1": {}}, replica=ReplicaSpec(("trainer",))).error == "this job has no program `trainer`"
    assert check({"node1": {}}, replica=ReplicaSpec(("trainer",), environment={"PATH": str(tmp_path)})) is None
    assert check({"node1": {}}, replica=ReplicaSpec(("trainer",), image="docker://trainer")) is None


@pytest.mark.parametrize(
    ("theirs", "ours", "has"),
    [("0.2.0", "0.2.0", None), ("0.2.0", "0.3.1", "0.3.1"), ("0.2.0", None, "none"), ("0.2.0", "unknown", None),
     ("unknown", "0.3.1", None), (None, "0.3.1", None)],
)  # fmt: skip
def test_known_versions_must_be_equal(check, monkeypatch, theirs, ours, has):
    monkeypatch.setattr(fit, "rank_versions", lambda replica, packages: dict.fromkeys(packages, ours))
    refusal = check({"node1": {}}, versions={"torchft": theirs})
    assert (refusal and refusal.error) == (has and f"the run trains with torchft 0.2.0, and this job has {has}")


def test_a_cut_link_is_refused_with_its_node_and_network(check):
    refusal = check({"node1": {}, "node2": cut("peer1/hsn0")}, hosts=("node1", "node2"))
    assert refusal.error == "node2 cannot reach peer1 on hsn0, which the run uses: timed out"
    assert refusal.hint == "the job's other nodes fit: add #SBATCH --exclude=node2"
    assert check({"node1": cut("peer1/hsn0")}).hint.startswith("use a partition on the same network")


def test_a_peer_with_a_bad_link_is_not_the_jobs_fault(check):
    peers = [peer("peer1"), peer("peer2")]
    assert check({"node1": cut("peer1/hsn0")}, peers=peers) is None
    assert check({"node1": cut("peer1/hsn0", "peer2/hsn0")}, peers=peers) is not None


def test_a_failure_that_does_not_repeat_is_no_refusal(check):
    assert check({"node1": cut("peer1/eth0")}, {"node1": {}}) is None


def test_a_refusal_stands_if_slurm_does_not_repeat_the_probe(check):
    assert "on eth0" in check({"node1": cut("peer1/eth0")}, {}).error


def test_a_probe_that_slurm_does_not_run_blames_no_network(check, monkeypatch):
    said = []
    monkeypatch.setattr(fit, "print_status", said.append)
    assert check({"node1": {}}, hosts=("node1", "node2")) is None
    assert said == ["Slurm has not run the check of node2; joining without it"]
    assert len(check.probed) == 2


def test_nccls_network_counts_only_for_nccl(check):
    assert "on ib0" in check({"node1": cut("peer1/ib0")}).error
    assert check({"node1": cut("peer1/ib0")}, uses_gloo=True) is None


@pytest.mark.parametrize(
    ("node", "error"),
    [
        ({"controller_error": "head:5: timed out"}, "node1 cannot reach the run's controller at head:5: timed out"),
        ({"unreadable": "there is no `run.json`"}, "node1 cannot read the run folder: there is no `run.json`"),
        ({"traits": {**GPU, "platform": "rocm"}}, "the run's nodes have NVIDIA GPUs, and node1 has AMD GPUs"),
        ({"traits": CPU}, "the run's nodes have NVIDIA GPUs, and node1 has no GPUs"),
        ({"traits": {**GPU, "gpus": 3}}, "the run's ranks need 4 GPUs on each node, and node1 has 3"),
    ],
)  # fmt: skip
def test_an_unfit_node_is_named(check, node, error):
    assert check({"node1": node}).error == error


def test_gpus_do_not_matter_to_a_torch_for_cpus(check, monkeypatch):
    monkeypatch.setattr(fit, "rank_versions", lambda replica, packages: {})
    peers = [peer(traits=CPU)]
    assert check({"node1": {}}, peers=peers, versions={"torch": "2.13.0+cpu"}) is None
    assert "node1 has NVIDIA GPUs" in check({"node1": {}}, peers=peers, versions={"torch": "2.13.0"}).error


def slingshot(vni, uses_tcp=False):
    return {**GPU, "vni": vni, "nccl_uses_tcp": uses_tcp}


@pytest.mark.parametrize(
    ("theirs", "ours", "uses_gloo", "cause"),
    [
        (slingshot("1024"), slingshot("1030"), False, "on Slingshot (the run: 1024, node1: 1030)"),
        (slingshot("1024"), slingshot(""), False, "node1: none"),
        (slingshot("1"), slingshot("1"), False, None),  # the site's
        (slingshot(""), slingshot(""), False, None),  # no switch plugin
        (slingshot("1024"), slingshot("1030"), True, None),
        (slingshot("1024", True), slingshot("1030", True), False, None),
        (slingshot("1024", True), slingshot("1030"), False, "those of node1 would use RDMA"),
        (slingshot(""), slingshot("", True), False, "those of node1 would use TCP"),
    ],
)  # fmt: skip
def test_collectives_need_one_fabric_unless_they_use_tcp(check, theirs, ours, uses_gloo, cause):
    refusal = check({"node1": {"traits": ours}}, peers=[peer(traits=theirs)], uses_gloo=uses_gloo)
    assert cause in refusal.error if cause else refusal is None
    if cause and "1024" in cause:
        assert "--env NCCL_NET=Socket" in refusal.hint


def test_replicas_of_one_node_are_judged_by_a_job_step_of_one_node(check):
    together = {host: {"traits": slingshot("1030")} for host in ("node1", "node2")}
    assert check(together, {"node1": {}}, hosts=("node1", "node2")) is None
    assert check.probed[1][0] == ("node1",)


@pytest.mark.parametrize(
    ("theirs", "interface"),
    [({"addresses": ["10.0.0.1"]}, "none"), ({"addresses": ["10.9.0.1"]}, None), ({"state_address": "10.8.0.1"}, None)],
)
def test_a_job_avoids_a_fast_network_that_its_peers_lack(check, theirs, interface):
    assert check({"node1": {"fast_subnet": "10.9.0.0/24"}}, peers=[peer(**theirs)]) is None
    assert os.environ.get(env.STATE_INTERFACE) == interface
