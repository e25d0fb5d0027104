"""A mesh is a run: the commands show it and control it."""

import json
import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft import Budget, Cluster, Policy, Run, env
from slurm_ft.cli import cli
from slurm_ft.errors import UsageError
from slurm_ft.mesh import ActorError, MeshFailure, SupervisionError, TrainingFinished, as_rank, context
from slurm_ft.run_folder import event_log
from slurm_ft.train import last_save, report
from slurm_ft.train.replicas import fencing
from slurm_ft.train.runtime import progress
from tests.support.waiting import STARTUP, wait_until


@pytest.fixture
def allocation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Cluster("local").allocate(3) as nodes:
        yield nodes


def command(*argv, code=0):
    result = CliRunner().invoke(cli, argv)
    assert result.exit_code == code, result.output
    return result.output


def incidents(mesh):
    return [(each.label, each.cause, each.restart_level, each.outcome) for each in Run(mesh.folder).report().incidents]


def test_commands_show_the_processes_failures_and_recoveries(allocation):
    policy = Policy(agent_timeout=6.0)
    mesh = allocation.processes({"gpu": 2}, replicas=2, spares=1, name="my mesh", policy=policy)
    mesh.call(print, "first words").get(60).check()
    wait_until(lambda: command("status").count("2 of 2 processes are up") == 2)
    assert command("list").splitlines()[1].split()[:5] == ["my", "mesh", f"L{os.getpid()}", "RUNNING", "2"]

    command("inject", "--replica=1", "--rank=1", "--kind=kill")
    wait_until(lambda: incidents(mesh) == [("1-1", "SIGKILL", "in place", "healed")])
    mesh.slice(replica=1, gpu=1).call(print, "after the restart").get(60).check()
    wait_until(lambda: command("logs", "1") == "1/0 | first words\n1/1 | after the restart\n")
    assert command("logs", "1/1", "--attempt=1") == "first words\n"

    command("inject", "--replica=0", "--kind=host")
    wait_until(lambda: incidents(mesh)[1:] == [("0", "host lost", "spare", "healed")], 60)
    assert "0 node lost" in command("report")
    assert "does not support the fault `hang`" in command("inject", "--replica=0", "--kind=hang", code=1)
    assert "rank 2 of replica 0 is not running" in command("inject", "--replica=0", "--rank=2", "--kind=kill", code=1)
    refusal = command("save", code=1)
    assert "only its own program" in refusal and 'restart="replica"' in refusal
    assert "goodput: not measured" in command("report")

    busy = mesh.call(time.sleep, 600)
    command("cancel")
    assert len(busy.get(60).failed()) == 4
    with pytest.raises(UsageError, match="because the user requested a stop"):
        mesh.call(print)
    assert Run(mesh.folder).wait(60) == 143
    status = json.loads(command("status", "--json"))
    assert status["run"]["state"] == "STOPPED"
    assert [(row["hosts"], row["restarts"]) for row in status["replicas"]] == [(["local2"], 1), (["local1"], 1)]


def crash():
    print("out of luck")
    os._exit(3)


def test_a_process_that_is_given_up_and_the_programs_error_are_in_the_report(allocation, caplog):
    policy = Policy(in_place=Budget(1, 600.0), step=Budget(0, 600.0), backoff=0.0)
    with pytest.raises(MeshFailure), allocation.processes(replicas=3, policy=policy) as mesh:
        for _ in range(3):
            mesh.slice(replica=2).call(crash).get(60)
            wait_until(lambda: mesh.states().item(replica=2, host=0, gpu=0) != "repairing")
    assert incidents(mesh) == [("2-0", "exit 3", "in place", "healed"), ("2-0", "exit 3", "", "given up")]
    printed = command("report")
    assert "FAILED:1" in printed and "MeshFailure" in printed and "out of luck" in printed
    assert "ends with:\n  out of luck" in caplog.text


def train(fault=""):
    with as_rank("http://lighthouse:1"):
        report(step=7, loss=0.5)
        if fault and os.environ["RANK"] == "3":
            if fault == "raise":
                raise ValueError("a bad batch")
            os.kill(os.getpid(), signal.SIGKILL)
        if fault:
            time.sleep(600)  # as in a collective with the lost rank
        names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "REPLICA_GROUP_ID", "TORCHFT_LIGHTHOUSE", "MASTER_PORT")
        variables = [os.environ[name] for name in names]
    return variables, os.environ["RANK"], context().incarnation


@pytest.mark.parametrize(("fault", "cause"), [("kill", "SIGKILL"), ("raise", "exit 1")])
@pytest.mark.usefixtures("pickled_by_value")
def test_the_ranks_of_a_replica_fail_and_restart_together(tmp_path, fault, cause):
    with Cluster("local", runs=tmp_path).allocate(4) as allocation:
        mesh = allocation.processes({"gpu": 2}, replicas=2)
        failed = mesh.slice(replica=1).call(train, fault).get(60).failed()
        assert [type(error) for _, error in failed] == [SupervisionError] * 4
        assert {error.failure.point.index for _, error in failed} == {7}

        results = [value for _, value in mesh.call(train).get(60).check().ok()]
        for index, (variables, rank_afterwards, incarnation) in enumerate(results):
            replica, rank = divmod(index, 4)
            port = results[4 * replica][0][-1]
            assert variables == [str(rank), str(rank % 2), "4", str(replica), "http://lighthouse:1", port]
            assert (rank_afterwards, incarnation > 0) == (str(index), replica == 1)

        # After the training, the processes are independent again.
        mesh.slice(replica=0, host=0, gpu=0).restart().get(60)
        assert mesh.slice(replica=0, host=0, gpu=1).call_one(lambda: context().incarnation).get(60) == 0
        with pytest.raises(ActorError, match="needs all processes of the replica"):
            mesh.slice(replica=0, host=0).call(train).get(60).check()
    assert incidents(mesh) == [("1-3", cause, "in place", "healed")]
    result = Run(mesh.folder).report()
    assert ("ValueError: a bad batch" in result.incidents[0].traceback) == (fault == "raise")
    assert [(row.state, row.step, row.loss) for row in result.status.replicas] == [("DONE", 7, 0.5)] * 2


def synchronize(folder, steps, lighthouse="http://lighthouse:1", until=""):
    """Commits as torchft would, waits for the file `until`, and writes the result."""
    replica = context().rank["replica"]
    with as_rank(lighthouse):
        for step in range(steps):
            progress.send("commit", step=step, committed=True, quorum_id=1)
        (folder / f"entered-{context().rank.index}").touch()
        while until and not (folder / until).exists():
            time.sleep(0.05)
        (folder / f"result-{replica}").touch()


def errors_of(call):
    return [type(error) for _, error in call.get(60).failed()]


@pytest.mark.compares
def test_a_replica_whose_peers_have_finished_does_not_train_alone(tmp_path):
    with Cluster("local", runs=tmp_path).allocate(4) as allocation:
        mesh = allocation.processes({"gpu": 2}, replicas=4)
        first, saving, healing, restarting = (mesh.slice(replica=number) for number in range(4))
        mesh.initialized.get(60)
        healing.restart().get(60)
        is_saving = saving.call(synchronize, tmp_path, 5, until="saved")
        is_healing = healing.call(synchronize, tmp_path, 0, until="never")
        wait_until(lambda: len(list(tmp_path.glob("entered-*"))) == 4)

        assert errors_of(first.call(synchronize, tmp_path, 5)) == []
        assert errors_of(is_healing) == [TrainingFinished] * 2
        for _ in range(2):
            assert errors_of(restarting.call(synchronize, tmp_path, 5)) == [TrainingFinished] * 2
        (tmp_path / "saved").touch()
        assert errors_of(is_saving) == []
        assert sorted(file.name for file in tmp_path.glob("result-*")) == ["result-0", "result-1"]

        assert errors_of(healing.call(synchronize, tmp_path, 1, "http://lighthouse:2")) == []
    states = [row.state for row in Run(mesh.folder).report().status.replicas]
    assert states == ["DONE", "DONE", "DONE", "STOPPED"]


def export_slowly(folder):
    with as_rank("http://lighthouse:1"):
        progress.send("member", id="first")
        progress.send("commit", step=30, committed=True, quorum_id=1)
        wait_until((folder / "exported").exists, STARTUP)


def ask_to_commit(members, lighthouse="http://lighthouse:1"):
    with as_rank(lighthouse):
        needs_confirmation = len(members) < int(os.environ[env.MAJORITY])
        quorum = SimpleNamespace(received=0.0, quorum_id=1, replica_ids=members)
        if not needs_confirmation:
            return fencing.Confirmed()
        return fencing.request_confirmation(fencing.ConfirmationRequest(quorum, step=0), timeout=30.0)


@pytest.mark.compares
def test_a_restarted_replica_cannot_commit_while_its_peer_exports_a_newer_state(tmp_path):
    with Cluster("local", runs=tmp_path).allocate(2) as allocation:
        mesh = allocation.processes({"gpu": 1}, replicas=2)
        late = mesh.slice(replica=1)
        assert errors_of(late.call(fail_in, 0)) == [SupervisionError]
        is_exporting = mesh.slice(replica=0).call(export_slowly, tmp_path)
        wait_until(lambda: "replica 0 has a newer state" in str(late.call_one(ask_to_commit, ["late"]).get(60)))
        assert late.call_one(ask_to_commit, ["first", "late"]).get(60) == fencing.Confirmed()
        assert late.call_one(ask_to_commit, ["late"], "http://lighthouse:2").get(60) == fencing.Confirmed()
        (tmp_path / "exported").touch()
        assert errors_of(is_exporting) == []


def fail_in(rank):
    with as_rank():
        if os.environ["RANK"] == str(rank):
            raise ValueError("a bad batch")
        time.sleep(600)


def test_the_ranks_of_a_replica_share_one_budget_and_outlast_the_restart_of_their_node(make_mesh):
    policy = Policy(in_place=Budget(2, 600.0), step=Budget(1, 600.0), backoff=0.0)
    mesh = make_mesh(1, 4, policy=policy)
    for rank in range(4):  # the last one was only a sibling when its node was restarted
        assert len(mesh.call(fail_in, rank).get(60).failed()) == 4
    wait_until(lambda: mesh.states().item(replica=0, host=0, gpu=3) == "failed")


def test_a_process_that_cannot_start_is_in_the_report_and_the_logs(allocation, tmp_path):
    (tmp_path / "dies.py").write_text("import os\nos.register_at_fork(after_in_child=lambda: os._exit(4))")
    policy = Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0))
    environment = {"PYTHONPATH": str(tmp_path)}
    with allocation.processes(replicas=3, preload=["dies"], environment=environment, policy=policy) as mesh:
        assert len(mesh.initialized.get(60).failed()) == 3
    assert sorted(incidents(mesh)) == [(f"{replica}-0", "exit 4", "", "given up") for replica in range(3)]


def look_for_checkpoints():
    with as_rank():
        return last_save() or last_save()


def test_what_needs_a_controller_gets_one_warning(allocation, monkeypatch, caplog):
    allocation.processes(spares=2, policy=Policy(agent_timeout=20.0, requeue=False)).stop()
    assert "ignores" not in caplog.text
    monkeypatch.setenv(env.IMAGE, "/nowhere.sif")
    mesh = allocation.processes(spares=2, policy=Policy(hang_after=8.0))
    (warning,) = [message for message in caplog.messages if 'restart="replica"' in message]
    assert "ignores Policy.hang_after, the setting `image`;" in warning
    mesh.call(look_for_checkpoints).get(60).check()
    assert mesh.logs().item().read_text().count('restart="replica"') == 1
    wait_until(lambda: "last_save() finds nothing" in command("status", str(mesh.folder)))


def report_bad_gradient():
    with as_rank("http://lighthouse:1"):
        progress.send("nonfinite", step=7)


def test_status_names_the_node_with_a_bad_gradient(allocation):
    mesh = allocation.processes(spares=2)
    mesh.call(report_bad_gradient).get(60).check()
    wait_until(lambda: "non-finite gradient" in command("status", str(mesh.folder)))
    (event,) = [event for event in event_log.read(mesh.folder / "events.jsonl") if event.kind == "nonfinite"]
    assert (event.data["step"], event.data["host"]) == (7, allocation.hosts[0])


def commit_and_hang(steps):
    with as_rank("http://lighthouse:1"):
        for step in range(steps):
            progress.send("commit", step=step, committed=True, quorum_id=1)
        report(step=steps)
        time.sleep(600)


def test_reports_claim_only_what_a_mesh_knows(allocation):
    mesh = allocation.processes(replicas=2)
    pids = list(mesh.call(os.getpid).get(60).values())
    training = mesh.call(commit_and_hang, 5)
    wait_until(lambda: [row.committed for row in Run(mesh.folder).report().status.replicas] == [5, 5])
    wait_until(lambda: command("status").count("not watched for hangs") == 2)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    assert errors_of(training) == [SupervisionError] * 2
    training = mesh.call(commit_and_hang, 2)
    wait_until(lambda: [each[-1] for each in incidents(mesh)] == ["healed"] * 2)
    mesh.__exit__(SystemExit, SystemExit(75))
    assert errors_of(training) == [SupervisionError] * 2
    printed = command("report")
    assert "updates lost: unknown" in printed and "survivor" not in printed
    assert "exit code 75 (unfinished)" in printed


def test_a_dead_mesh_has_no_processes_that_are_up(allocation, monkeypatch):
    allocation.processes(spares=2)
    wait_until(lambda: "are up" in command("status"))
    monkeypatch.setattr("slurm_ft.observe.liveness.is_alive", lambda *_: False)
    assert "are up" not in command("status")


def hosts_of(allocation, greeting):
    with allocation.processes() as mesh:
        hosts = list(mesh.call(lambda: context().host).get(60).values())
    return greeting, hosts, os.environ.get("CUDA_VISIBLE_DEVICES")


def test_launch_runs_the_client_once_on_this_machine(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    job = Cluster("local", runs=tmp_path).launch(hosts_of, "hello", nodes=2)
    greeting, hosts, gpus = job.result()
    assert (greeting, hosts, gpus) == ("hello", ["local0", "local1"], None)
    assert Run.attach("last", tmp_path).exit_code == 0


SCRIPT_WITH_MODULES = """
import sys

sys.path.append("libraries")
import data
import model
from slurm_ft import Cluster


def origins():
    was_preloaded = "slow" in sys.modules
    import slow

    return model.ORIGIN, data.ORIGIN, slow.ORIGIN, was_preloaded


def main(allocation):
    found = [origins()]
    for restart, preload in (("process", []), ("process", ["slow"]), ("replica", ["slow"])):
        with allocation.processes(restart=restart, preload=preload) as mesh:
            found += mesh.call(origins).get().values()
    return found


print(Cluster("local").launch(main, nodes=1).result())
"""


def test_launched_program_and_its_workers_import_the_same_modules_as_the_script(tmp_path):
    right = ("project/model.py", "libraries/data.py", "project/slow.py")
    for module in (*right, "model.py", "data.py", "slow.py"):
        path = tmp_path / module
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"ORIGIN = {module!r}")
    (tmp_path / "project/main.py").write_text(SCRIPT_WITH_MODULES)

    printed = subprocess.check_output([sys.executable, "project/main.py"], cwd=tmp_path, text=True, timeout=STARTUP)

    assert printed.strip() == str([(*right, was_preloaded) for was_preloaded in (False, False, True, True)])
