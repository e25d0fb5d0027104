"""Network partitions and stragglers on a real Slurm, with one network namespace per node."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from slurm_ft.core import events
from slurm_ft.core.events import Kind
from slurm_ft.errors import UsageError
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.observe import report
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from slurm_ft.wire.channel import Server, make_keys
from tests.clusters.slurm.jobs import PROGRAMS, Job
from tests.support.networks import bare_network
from tests.support.requirements import needs_torchft
from tests.support.waiting import STARTUP, WaitTimeout, wait_until

TIMEOUTS = "600,600,5"
"""The collective timeout of each replica in seconds. Those of the survivors exceed the test's duration, while the
isolated replica soon requests a new quorum."""


@pytest.fixture(scope="module")
def cluster(slurm_programs: None) -> Iterator[DevCluster]:
    """Four nodes, each in its own network namespace."""
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    with DevCluster(hosts=4, node_timeout=60, folder=parent / "c", die_with=os.getpid(), netns=True) as cluster:
        yield cluster
    left = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True).stdout
    assert devcluster_network.cluster_id(cluster.folder) not in left
    shutil.rmtree(parent)


@pytest.fixture
def job(cluster: DevCluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Job]:
    timeouts, work, *options = getattr(request, "param", (TIMEOUTS, "0"))
    program = ("python", str(PROGRAMS / "user_steps.py"), "100000", timeouts, str(tmp_path), work)
    reboot_stuck_nodes(cluster)
    job = Job(cluster, tmp_path, "--replicas", "3", "--spares", "1", *options, "--", *program)
    yield job
    for host in cluster.hosts:
        cluster.heal(host)
    subprocess.run(["scancel", "--full", "--user", "root"], env=job.environ, timeout=30)
    job.output()


def reboot_stuck_nodes(cluster: DevCluster) -> None:
    """A slurmstepd that was cancelled during a partition can hang for a minute, after which Slurm drains its node."""
    with contextlib.suppress(WaitTimeout):
        wait_until(lambda: set(cluster.states().values()) == {"idle"}, 10)
    for host, state in cluster.states().items():
        if state != "idle":
            cluster.kill_host(host)
            cluster.revive_host(host)


def commits(job: Job, replica: int, attempt: int = 1) -> list[events.Event]:
    recorded = job.events(Kind.COMMIT, replica)
    return [event for event in recorded if event.data["committed"] and event.data["attempt"] == attempt]


def ranks_on(cluster: DevCluster, host: str) -> list[int]:
    """Returns the pids of the training processes on a node."""
    return [p.pid for p in cluster.processes(host) if b"user_steps.py" in cmdline(p.pid)]


def cmdline(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def is_reachable(cluster: DevCluster, host: str) -> bool:
    """Connects to a closed port. A refusal proves that packets travel in both directions."""
    address = (cluster.network.address(cluster.shape.subnet, host), 1)
    try:
        socket.create_connection(address, timeout=0.5).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return True


def ip(cluster: DevCluster, host: str, command: str) -> str:
    return subprocess.check_output(["ip", "-n", cluster.network.namespace(host), *command.split()], text=True)


@pytest.fixture
def two_networks(cluster: DevCluster) -> Iterator[tuple[str, ...]]:
    """Adds a link `hsn0` between node1 and node2. Yields the options for a run on them."""
    ip(cluster, "node1", f"link add hsn0 type veth peer name hsn0 netns {cluster.network.namespace('node2')}")
    for number in (1, 2):
        ip(cluster, f"node{number}", f"address add 198.19.0.{number}/24 dev hsn0")
        ip(cluster, f"node{number}", "link set hsn0 up")
    yield "--replicas=2", "--min-replicas=2", "--sbatch-arg=--nodelist=node1,node2"
    ip(cluster, "node1", "link delete hsn0")


def test_state_travels_over_the_fast_network(cluster: DevCluster, two_networks, tmp_path: Path) -> None:
    program = "python", str(PROGRAMS / "large_state.py")
    job = Job(cluster, tmp_path, *two_networks, "--keeper=snapshot", "--copies=2", "--", *program)
    job.finish(0)
    (link,) = json.loads(ip(cluster, "node2", "-json -stats link show hsn0"))
    assert link["stats64"]["rx"]["bytes"] > 40e6, "the state and gloo's all-reduce"
    (transfer,) = report.of_run(RunPaths(job.run)).transfers
    assert transfer.addresses == {"198.19.0.2"} and transfer.bytes >= 20e6
    assert KeeperRegistry(RunPaths(job.run)).find("node2").address == "198.19.0.2"


def test_fast_network_that_does_not_connect_is_avoided(cluster: DevCluster, two_networks, tmp_path: Path) -> None:
    ip(cluster, "node1", "route add blackhole 198.19.0.2/32")
    try:
        program = "sh", "-c", 'test -z "$SLURM_FT_STATE_ADDRESS$GLOO_SOCKET_IFNAME"'
        job = Job(cluster, tmp_path, *two_networks, "--env=NCCL_SOCKET_IFNAME=hsn", "--", *program)
        job.finish(0)
    finally:
        ip(cluster, "node1", "route delete blackhole 198.19.0.2/32")
    assert sum("no other node answers on hsn0" in event.data["text"] for event in job.events(Kind.NOTE)) == 1


def test_node_has_its_own_address_and_can_be_cut_healed_and_slowed(cluster: DevCluster) -> None:
    script = "hostname; getent hosts node4; ip -o -4 addr show eth0"
    for host in ("node2", "node3"):
        argv = cluster.network.inside(host, ["sh", "-c", script])
        fields = subprocess.run(argv, capture_output=True, text=True, timeout=20, check=True).stdout.split()
        assert fields[:3] == [host, cluster.network.address(cluster.shape.subnet, "node4"), "node4"]
        assert f"{cluster.network.address(cluster.shape.subnet, host)}/24" in fields
    assert is_reachable(cluster, "node3")
    cluster.cut("node3")
    assert cluster.is_cut("node3") and not cluster.is_cut("node2")
    assert not is_reachable(cluster, "node3")
    assert is_reachable(cluster, "node2")
    cluster.heal("node3")
    assert is_reachable(cluster, "node3")
    cluster.slow("node3", rate="10mbit")
    assert is_reachable(cluster, "node3")
    try:
        cluster.slow("node3", delay="10ms")
    except UsageError as error:
        assert "netem" in error.message, "the error must name the missing kernel feature"
    cluster.heal("node3")
    with pytest.raises(UsageError, match="no delay or rate"):
        cluster.slow("node3")
    with pytest.raises(UsageError, match="unknown node 'node9'"):
        cluster.cut("node9")


def test_cut_leaves_the_other_nodes_connected_to_slurmctld(cluster: DevCluster) -> None:
    for victim in cluster.hosts:
        other = next(host for host in cluster.hosts if host != victim)
        ping = partial(subprocess.run, cluster.network.inside(other, ["scontrol", "ping"]), capture_output=True)
        assert b"is UP" in ping(env=cluster.environ, timeout=60).stdout  # fills the node's ARP cache
        cluster.cut(victim)
        try:
            assert b"is UP" in ping(env=cluster.environ, timeout=60).stdout, (
                f"{other} lost slurmctld when {victim} was cut"
            )
        finally:
            cluster.heal(victim)


def test_sweep_removes_only_stale_networks(cluster: DevCluster, tmp_path: Path) -> None:
    with bare_network(tmp_path, ("node1",), fast_links=1) as (left, _):
        assert devcluster_network.sweep(lambda folder: folder != tmp_path) == [left.id]
        names = subprocess.run(["ip", "-brief", "link"], capture_output=True, text=True, timeout=20).stdout
    assert left.bridge not in names and cluster.network.bridge in names
    assert is_reachable(cluster, "node1")


AGENT = """
import sys, zmq
from slurm_ft.wire.channel import Keys, agent_socket
from slurm_ft.run_folder.paths import RunPaths
from zmq.utils.monitor import parse_monitor_message

paths = RunPaths(sys.argv[1])
agent = agent_socket(zmq.Context(), Keys.load(paths), b"1.0.1", paths.endpoint.read_text())
monitor = agent.get_monitor_socket()
while True:
    agent.send(b"{}")
    while monitor.poll(1000):
        print(parse_monitor_message(monitor.recv_multipart())["event"].name, flush=True)
"""


def test_agent_reconnects_promptly_after_a_partition(cluster: DevCluster, tmp_path: Path) -> None:
    """TCP's own retransmission backoff would grow to two minutes."""
    paths = RunPaths(tmp_path / "run")
    paths.create()
    make_keys(paths)
    server = Server(paths, f"{devcluster_network.BLOCK}.{cluster.shape.subnet}.1")
    argv = cluster.network.inside("node2", [sys.executable, "-c", AGENT, str(paths.root)])
    log = tmp_path / "said"
    with open(log, "w") as output, subprocess.Popen(argv, stdout=output) as agent:
        try:
            wait_until(lambda: "HANDSHAKE_SUCCEEDED" in log.read_text(), STARTUP, "the agent connects")
            cluster.cut("node2")
            wait_until(lambda: "DISCONNECTED" in log.read_text(), 20, "the agent disconnects")
            cluster.heal("node2")
            wait_until(lambda: log.read_text().count("HANDSHAKE_SUCCEEDED") == 2, 20, "the agent reconnects")
        finally:
            cluster.heal("node2")
            agent.kill()
            server.close()


@pytest.mark.compares
@needs_torchft
def test_isolated_node_is_replaced_and_rejoins_without_harm(cluster: DevCluster, job: Job, tmp_path: Path) -> None:
    hold = tmp_path / "hold-2"
    for replica in range(3):
        job.until(Kind.COMMIT, replica, lambda e: e.data["committed"])
    # All traffic must use the nodes' addresses, because loopback does not reach other nodes.
    joined = {r: job.events(Kind.AGENT_JOINED, r)[-1].data for r in range(3)}
    assert len({agent["address"] for agent in joined.values()}) == 3
    assert all(agent["address"].startswith(devcluster_network.BLOCK) for agent in joined.values())
    assert devcluster_network.BLOCK in job.events(Kind.CONTROLLER_STARTED)[-1].data["endpoint"]

    victim = joined[2]["host"]
    assert ranks_on(cluster, victim)
    hold.touch()
    job.wait_until((tmp_path / "held").exists, "its peers wait for it in their collective")
    cluster.cut(victim)
    hold.unlink()
    lost = job.until(Kind.AGENT_LOST, 2)
    assert lost.data["what"].startswith(f"{victim} has been unreachable"), (
        "the TCP probe must detect the loss before the heartbeat timeout"
    )
    notified = job.until(Kind.SURVIVORS_TOLD, 2)
    assert notified.data["told"] == [0, 1]
    earlier = [commit for commit in commits(job, 0) if commit.t < notified.t]  # they may have gone on by now
    assert earlier[-1].t < lost.t - 1, "the survivors block until they are notified"
    for replica in (0, 1):
        job.until(Kind.COMMIT, replica, lambda e: e.data["committed"] and e.t > notified.t)
    replaced = job.until(Kind.HOST_REPLACED, 2)
    assert replaced.data == {"bad": victim, "spare": job.events(Kind.RUN_STARTED)[0].data["spares"][0]}
    rejoined = job.until(Kind.COMMIT, 2, lambda e: e.data["committed"] and e.data["attempt"] == 2)

    assert ranks_on(cluster, victim), "the isolated ranks are still running"
    cluster.heal(victim)
    wait_until(lambda: not ranks_on(cluster, victim), 30, "the stale agent and its ranks exit")
    job.until(Kind.HOST_RETURNED, None, lambda e: e.data["host"] == victim)
    for replica, attempt in ((0, 1), (1, 1), (2, 2)):
        last = commits(job, replica, attempt)[-1]
        job.until(Kind.COMMIT, replica, lambda e, last=last: e.data["step"] > last.data["step"] + 5)
    # The stale rank's commits and requests have no effect, and no survivor restarts.
    assert [e for e in job.events(Kind.COMMIT, 2) if e.t > lost.t and e.data["attempt"] == 1] == []
    assert not job.events(Kind.RANK_FAILED)
    assert {e.data["attempt"] for r in (0, 1) for e in job.events(Kind.RANKS_STARTED, r)} == {1}
    quorums = {e.data["quorum_id"] for e in job.events(Kind.QUORUM) if e.t > rejoined.t + 1}
    assert quorums == set(), "the stale rank was in no quorum"
    for replica in range(3):
        steps = [e.data["step"] for e in job.events(Kind.COMMIT, replica) if e.data["committed"]]
        assert steps == sorted(set(steps))
    job.slurm_ft("stop", str(job.run))
    job.finish(143)


# After a failover, a replica may miss the announcement of a quorum that includes it. Its peers then wait until their
# process group times out. Replica 0, on the head node, soon requests a quorum from the old Lighthouse.
@pytest.mark.parametrize("job", [("5,20,20", "0")], indirect=True)
@pytest.mark.long
@pytest.mark.compares
def test_isolated_head_fails_over_and_rejoins_without_harm(cluster: DevCluster, job: Job, tmp_path: Path) -> None:
    for replica in range(3):
        job.until(Kind.COMMIT, replica, lambda e: e.data["committed"])
    victim = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    joined = {r: job.events(Kind.AGENT_JOINED, r)[-1].data["host"] for r in range(3)}
    others = [replica for replica, host in joined.items() if host != victim]
    assert others == [1, 2]
    participants = tmp_path / "participants-0"
    job.wait_until(lambda: participants.exists() and participants.read_text() == "3", "all train together")
    cluster.cut(victim)
    job.until(Kind.HEAD_STARTED, None, lambda e: e.epoch == 2)
    new = job.until(Kind.CONTROLLER_STARTED, None, lambda e: e.epoch == 2)
    assert new.data["host"] != victim
    for replica in others:
        job.until(Kind.COMMIT, replica, lambda e: e.epoch == 2 and e.data["committed"])

    def controllers() -> list[int]:
        return [p.pid for p in cluster.processes(victim) if b"slurm_ft.controller.main" in cmdline(p.pid)]

    # The old controller can still read the run folder, where it sees that it has lost the lease.
    wait_until(lambda: not controllers(), 30, "the old controller exits")
    assert participants.read_text() == "3", "the isolated replica committed nothing alone"
    cluster.heal(victim)
    for replica in others:
        last = commits(job, replica)[-1]
        job.until(Kind.COMMIT, replica, lambda e, last=last: e.data["step"] > last.data["step"] + 5)
        assert len(job.events(Kind.RANKS_STARTED, replica)) == 1
        steps = [event.data["step"] for event in commits(job, replica)]
        assert steps == sorted(set(steps))
    assert [event.epoch for event in job.events(Kind.HEAD_STARTED)] == [1, 2]
    job.slurm_ft("stop", str(job.run))
    job.until(Kind.RUN_ENDED, None, lambda e: e.epoch == 2)


@pytest.mark.serial  # load from other tests would make healthy hosts stragglers
@pytest.mark.parametrize("job", [(TIMEOUTS, "0.02", "--slow-after", "4", "--replace-slow")], indirect=True)
def test_cpu_straggler_is_replaced_and_network_straggler_is_reported(cluster: DevCluster, job: Job) -> None:
    for replica in range(3):
        job.until(Kind.COMMIT, replica, lambda e: e.data["committed"])
    hosts = {r: job.events(Kind.AGENT_JOINED, r)[-1].data["host"] for r in range(3)}
    head = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    first, second = [replica for replica, host in hosts.items() if host != head]

    cluster.slow(hosts[first], cpus=0.05)
    slow = job.until(Kind.HOST_SLOW, first)
    assert slow.data["host"] == hosts[first] and "for its part of a training step" in slow.data["what"]
    assert job.until(Kind.HOST_REPLACED, first).data["bad"] == hosts[first]
    job.until(Kind.COMMIT, first, lambda e: e.data["committed"] and e.data["attempt"] == 2)

    cluster.slow(hosts[second], rate="500kbit")
    slow = job.until(Kind.HOST_SLOW, second)
    assert slow.data["host"] == hosts[second] and slow.data["what"].startswith("the network of")
    assert {event.replica for event in job.events(Kind.HOST_SLOW)} == {first, second}, "no healthy node is reported"
    for command in ("status", "explain", "report"):  # `status` reads a file that is written once a second
        output_of = partial(job.slurm_ft, command, str(job.run))
        job.wait_until(
            lambda output_of=output_of: f"the network of {hosts[second]} takes" in output_of(),
            f"{command} reports it",
        )
    job.slurm_ft("stop", str(job.run))
    job.finish(143)
