"""Health checks on a real Slurm: unhealthy nodes and spares, `check --hosts`, and the sample prolog and epilog."""

from __future__ import annotations

import subprocess
from functools import partial
from pathlib import Path

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.host_check import check
from tests.clusters.slurm.jobs import ENDLESS
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until

SAMPLES = Path(__file__).resolve().parents[3] / "scripts" / "centre"


def test_unhealthy_nodes_are_replaced_by_healthy_spares(submit, tmp_path: Path, monkeypatch) -> None:  # type: ignore[no-untyped-def]
    """One node fails its check before the first attempt, one spare fails it temporarily, and one node fails it before a
    restart."""
    markers = tmp_path / "ill"
    markers.mkdir()
    for host in ("node2", "node3"):
        (markers / host).touch()
    # Replica 1 would get node3 if its own check failed before that of the spare.
    spare_checked = tmp_path / "spare-checked"
    gate = f"until test $SLURMD_NODENAME != node2 || test -e {spare_checked}; do sleep 0.2; done"
    check = f"{gate}; test ! -e {markers}/$SLURMD_NODENAME || {{ echo ERROR: $SLURMD_NODENAME is ill; exit 1; }}"
    monkeypatch.setenv("SLURM_FT_SPARE_CHECK", "1")
    job = submit("--replicas", "2", "--spares", "2", "--health-check", check, "--", *ENDLESS)
    job.until(Kind.HOST_UNFIT, None, lambda e: e.data["host"] == "node3")
    spare_checked.touch()
    unhealthy = job.until(Kind.HOST_UNFIT, 1)
    job.until(Kind.PROGRESSED, 1)
    job.until(Kind.PROGRESSED, 0)
    assert (unhealthy.data["host"], unhealthy.data["what"]) == ("node2", "node2 is ill")
    assert job.events(Kind.HOST_REPLACED, 1)[-1].data == {"bad": "node2", "spare": "node4"}
    assert [e.data["host"] for e in job.events(Kind.HOST_UNFIT) if e.replica is None] == ["node3"]

    (markers / "node3").unlink()
    job.until(Kind.HOST_FIT, None)
    (markers / "node1").touch()
    job.kill_rank(0)
    job.until(Kind.PROGRESSED, 0, lambda e: e.data["attempt"] == 2)
    assert job.events(Kind.HOST_REPLACED, 0)[-1].data == {"bad": "node1", "spare": "node3"}
    assert len(job.events(Kind.RANKS_STARTED, 1)) == 1
    drain = "scontrol update NodeName=node1 State=DRAIN Reason='slurm-ft: node1 is ill'"
    job.wait_until(lambda: drain in job.slurm_ft("explain", str(job.run), "0"), what="explain suggests draining node1")
    assert "node2 failed its health check: node2 is ill" in job.slurm_ft("explain", str(job.run), "1")
    assert drain in job.slurm_ft("report", str(job.run))
    job.slurm_ft("stop", str(job.run))
    job.finish(143)


def test_check_hosts_prints_a_line_per_node_and_problem(devcluster: DevCluster, tmp_path: Path) -> None:
    healthy = check(devcluster, tmp_path, "--network", "--storage", "--no-heals")
    assert (healthy.stdout, healthy.stderr, healthy.returncode) == ("", "", 0)
    bad = check(devcluster, tmp_path, "--network", "--node", "--gpus", "64", NCCL_SOCKET_IFNAME="hsn7")
    messages = ("0 of 64 GPUs were found", "network interface `hsn7` in NCCL_SOCKET_IFNAME does not exist")
    expected = [f"ERROR: node{number}: {message}" for number in (1, 2, 3) for message in messages]
    assert "heals were not timed: that needs two healthy nodes" in bad.stderr
    assert [line for line in bad.stdout.splitlines() if "left over" not in line] == expected
    assert bad.returncode == 1
    assert list(tmp_path.iterdir()) == []


def test_check_hosts_ignores_output_options_of_the_site(devcluster, tmp_path):
    site = tmp_path / "site.toml"
    site.write_text('srun_args = ["-lu", "--out", "/dev/null"]')
    healthy = check(devcluster, tmp_path, "--storage", SLURM_FT_SITE=str(site), PYTHONUNBUFFERED="1")
    assert (healthy.stdout, healthy.stderr, healthy.returncode) == ("", "", 0)


def samples(folder: Path) -> Path:
    """Installs the sample scripts below `folder`, logging to a file. The check fails while `folder/ill` exists."""
    share = folder / "share" / "slurm-ft"
    share.mkdir(parents=True, exist_ok=True)
    for name in ("prolog.sh", "epilog.sh"):
        text = (SAMPLES / name).read_text()
        assert text.count("logger -t slurm-ft --") == 1
        # Other devclusters on this machine use the same job ids and node names.
        own = f"printf '%s\\n' \"$facts\" | grep -qx 'SFT_TEST={folder}' || continue\n  say \"job"
        text = text.replace('say "job $SLURM_JOB_ID has', f"{own} $SLURM_JOB_ID has")
        text = text.replace("logger -t slurm-ft --", f"printf '%s\\n' >>{folder}/log")
        (share / name).write_text(text)
        (share / name).chmod(0o755)
    program = folder / "bin" / "slurm-ft"
    program.parent.mkdir(exist_ok=True)
    program.write_text(f"#!/bin/sh\necho \"$@\" >>{folder}/calls\ntest -e {folder}/ill || exit 0\n"
                       "echo \"ERROR: 3 of 4 GPU's were found\"; exit 1\n")  # fmt: skip
    program.chmod(0o755)
    return share


def test_sample_prolog_and_epilog_log_problems_and_kill_leftovers(
    short_folder: Path, slurm_root: str, tmp_path: Path
) -> None:
    share = samples(tmp_path)
    conf = f"Prolog={share}/prolog.sh\nEpilog={share}/epilog.sh\n"
    log = tmp_path / "log"
    log.touch()
    left_over = f"setsid sleep 600 </dev/null >/dev/null 2>&1 & echo $! >{tmp_path}/pid; disown"
    shape = {"hosts": 1, "gpus": 4, "node_timeout": 60, "extra_conf": conf, "slurm_root": slurm_root}
    with DevCluster(folder=short_folder, **shape) as cluster:
        environ = {**cluster.environ, "SFT_TEST": str(tmp_path)}
        run = partial(subprocess.run, env=environ, capture_output=True, text=True, timeout=STARTUP)
        srun = ["srun", "-N1", "-w", "node1", "--gres=gpu:3", "bash", "-c"]
        assert run([*srun, left_over]).returncode == 0
        wait_until(lambda: "has left process" in log.read_text(), STARTUP, "the epilog has seen the process")
        assert log.read_text().split("process ")[1].split(";")[0] == (tmp_path / "pid").read_text().strip()
        wait_until(lambda: not lives(int((tmp_path / "pid").read_text())), STARTUP, "the process is gone")
        wait_until(lambda: len((tmp_path / "calls").read_text().splitlines()) == 2, STARTUP, "the epilog is over")
        assert (tmp_path / "calls").read_text() == "check --node --gpus 3\ncheck --node\n"
        log.write_text("")

        (tmp_path / "ill").touch()
        assert run([*srun, "true"]).returncode == 0
        wait_until(lambda: len(log.read_text().splitlines()) == 4, STARTUP, "the prolog and epilog have logged")
        drain = "to drain: scontrol update NodeName=node1 State=DRAIN Reason='slurm-ft: 3 of 4 GPUs were found'"
        assert log.read_text().splitlines()[1::2] == [drain, drain]
        prolog = share / "prolog.sh"
        prolog.write_text(prolog.read_text().replace("\nrefuse=no\n", "\nrefuse=yes\n"))
        assert subprocess.run([prolog], env={"SLURM_JOB_GPUS": "0,1"}, timeout=30).returncode == 1
        assert "drain" not in run(["sinfo", "-h", "-o", "%T"]).stdout
