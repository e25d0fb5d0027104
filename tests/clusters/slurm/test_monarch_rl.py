"""The template for reinforcement learning loses actors of each role, nodes and its job, and trains one model."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft import Run
from slurm_ft.cli.templates import text
from slurm_ft.testing.devcluster import DevCluster
from slurm_ft.train.recovery.last_save import last_save
from tests.support.requirements import needs_monarch
from tests.support.waiting import STARTUP, wait_until

pytestmark = needs_monarch

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
PROBED = r"async def (generate|gradient|update|evaluate|sample|save)\(.*\n"
USE_WEIGHTS = ("generate", "gradient", "update", "evaluate")
SMALLEST = ("--trainers=1", "--generators=1", "--spares=0")


class Training:
    """Runs the template with a probe in its endpoints. A *gate* is `Class.endpoint.step`, and holds one call."""

    def __init__(self, folder, cluster=None):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.cluster = cluster
        self.environ = {
            **(cluster.environ if cluster else os.environ),
            "PYTHONPATH": str(Path(__file__).with_name("programs")),
            "GATE_FOLDER": str(folder),
            "OMP_NUM_THREADS": "1",
        }
        probe = r'\g<0>        await __import__("rl_probe").enter(self, "\1")\n'
        self.source = re.sub(PROBED, probe, text("monarch_rl.py"))
        self.edit("class Model(SyncedRole)", 'class Model(__import__("rl_probe").Probed)')
        if cluster is None:
            self.edit("= Cluster(", '= Cluster("local", ')

    def edit(self, old, new):
        assert self.source.count(old) == 1
        self.source = self.source.replace(old, new)

    @contextlib.contextmanager
    def started(self, *arguments):
        (self.folder / "rl.py").write_text(self.source)
        with open(self.folder / "client.out", "w") as output:
            options = {"env": self.environ, "cwd": self.folder, "stdout": output, "stderr": output}
            self.client = subprocess.Popen([sys.executable, "rl.py", "--shared", *arguments], **options)
        try:
            yield
        finally:
            self.client.kill()
            self.client.wait()
            print(self.output)

    @property
    def output(self):
        logs = [self.folder / "client.out", *self.folder.glob("runs/.submitit/*_log.*")]
        return "".join(log.read_text() for log in logs)

    @property
    def rewards(self):
        return {int(step): float(value) for step, value in re.findall(r"step (\d+): reward (\S+)", self.output)}

    @property
    def run_folder(self):
        (folder,) = self.folder.glob("runs/monarch-*")
        return folder

    @property
    def run(self):
        return Run.attach(self.run_folder)

    def call(self, *argv):
        return subprocess.check_output(argv, env=self.environ, cwd=self.folder, text=True, timeout=STARTUP)

    def calls(self, *methods):
        calls = map(json.loads, (self.folder / "calls").read_text().splitlines())
        return [call for call in calls if call["method"] in methods]

    def close_gates(self, *gates):
        for gate in gates:
            (self.folder / f"gate-{gate}").touch()

    def reach(self, gate):
        held = self.folder / f"held-{gate}"
        return json.loads(wait_until(lambda: held.exists() and held.read_text(), STARTUP, gate, self.client.poll))

    def release(self, gate):
        (self.folder / f"held-{gate}").unlink()

    def kill_at(self, gate):
        os.kill(self.reach(gate)["pid"], signal.SIGKILL)

    def exit_codes(self):
        return [job.exit_code for job in self.run.report().status.jobs]

    def processes(self):
        """Returns how many have served as trainers, generators, buffer and evaluator."""
        methods = ("gradient", "generate", "sample", "evaluate")
        return [len({call["pid"] for call in self.calls(method)}) for method in methods]

    def weights(self):
        """Returns those of each step. All actors must have used the same, and never an earlier step's."""
        calls = self.calls(*USE_WEIGHTS)
        weights = {call["step"]: call["weights"] for call in calls}
        assert [call for call in calls if call["weights"] != weights[call["step"]]] == []
        assert len(set(weights.values())) == len(weights)
        steps = [call["step"] for call in calls]
        assert steps == sorted(steps)
        return [weights[step] for step in range(len(weights))]

    def check_failed_roles(self, *roles):
        printed = self.call(SLURM_FT, "report", str(self.run_folder))
        print(printed)
        incidents = [each for each in self.run.report().incidents if each.replica >= 0]
        assert tuple(each.role for each in incidents) == roles
        for each in incidents:
            assert re.search(rf"{each.role}.*{re.escape(each.cause)}", printed)

    def check_final_checkpoint(self, step):
        saved = last_save(self.run_folder)
        assert (saved.step, Path(saved.path).name) == (step, f"step-{step}.pt")


@pytest.mark.compares
def test_restarted_actors_serve_the_current_weights(tmp_path):
    training = Training(tmp_path)
    training.close_gates("Trainer.state.5", "Generator.generate.10")
    with training.started("--steps=20", *SMALLEST):
        training.kill_at("Trainer.state.5")  # its peers are waiting for its weights
        training.kill_at("Generator.generate.10")
        assert training.client.wait(STARTUP) == 0
    assert len(training.weights()) == 21
    assert training.processes() == [2, 2, 1, 1]
    assert training.rewards[0] < 0.1 and training.rewards[20] > 0.3
    training.check_final_checkpoint(20)
    training.check_failed_roles("trainers", "generators")


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.compares
def test_survives_a_kill_in_each_role_a_lost_node_and_a_time_limit(short_folder, tmp_path):
    with DevCluster(folder=short_folder, hosts=7, die_with=os.getpid()) as cluster:
        training = Training(tmp_path / "disturbed", cluster)
        # Messages to dead actors must return to their senders while this test still runs.
        shorten = 'monarch.config.configure(message_delivery_timeout="30s")'
        training.edit("team.run(", f"import monarch.config; {shorten}; team.run(")
        training.close_gates("Trainer.update.4", "Evaluator.evaluate.8", "Generator.generate.12", "Trainer.update.16")
        training.close_gates("Trainer.update.18", "Trainer.update.20", "Evaluator.evaluate.24", "Buffer.sample.45")
        with training.started("--detach", "--steps=70"):
            updating = training.reach("Trainer.update.4")["pid"]
            (peer,) = {call["pid"] for call in training.calls("gradient")} - {updating}
            os.kill(peer, signal.SIGKILL)
            training.release("Trainer.update.4")  # it now calls the dead process
            training.kill_at("Evaluator.evaluate.8")
            training.kill_at("Generator.generate.12")

            first = training.reach("Trainer.update.16")["host"]
            (second,) = {call["host"] for call in training.calls("gradient")} - {first}
            returned = training.folder / f"undeliverable-{updating}"
            returned.unlink(missing_ok=True)
            cluster.kill_host(second)
            training.release("Trainer.update.16")  # it now calls the dead node

            training.reach("Trainer.update.18")
            wait_until(returned.exists, STARTUP, "a message returns")
            training.release("Trainer.update.18")

            assert training.reach("Trainer.update.20")["pid"] == updating
            cluster.revive_host(second)
            training.call(SLURM_FT, "inject", "--replica=0", "--kind=kill")

            training.reach("Evaluator.evaluate.24")
            assert training.processes() == [5, 3, 1, 2]
            (training.folder / "slow").touch()
            training.call("scancel", "--batch", "--signal=USR2", training.run.job_id)
            training.release("Evaluator.evaluate.24")
            wait_until(lambda: training.output.count("training in") == 2, STARTUP, "the requeue")
            (training.folder / "slow").unlink()

            training.kill_at("Buffer.sample.45")
            wait_until(lambda: 70 in training.rewards, STARTUP, "the last step")
            wait_until(lambda: training.exit_codes() == [75, 0], STARTUP, "the end")
    assert training.processes() == [7, 5, 3, 3]
    training.check_final_checkpoint(70)

    undisturbed = Training(tmp_path / "undisturbed")
    with undisturbed.started("--steps=70"):
        assert undisturbed.client.wait(2 * STARTUP) == 0
    assert training.weights()[:46] == undisturbed.weights()[:46]  # until the buffer loses its rollouts
    assert training.rewards == pytest.approx(undisturbed.rewards, abs=0.05)
    assert training.rewards[0] < 0.1 and training.rewards[70] > 0.75
    training.check_failed_roles("trainers", "evaluator", "generators", "trainers", "trainers", "buffer")


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.compares
def test_survives_kills_in_a_save_and_a_restore_and_a_lost_node_without_a_spare(short_folder, tmp_path):
    with DevCluster(folder=short_folder, hosts=5, node_timeout=15, die_with=os.getpid()) as cluster:
        training = Training(tmp_path, cluster)
        training.edit("every=50", "every=5")
        training.close_gates("Trainer.save.5", "Generator.generate.8")
        with training.started("--detach", "--steps=12", *SMALLEST):
            training.reach("Trainer.save.5")
            training.close_gates("Trainer.ask.-1")  # its replacement asks for the weights
            training.kill_at("Trainer.save.5")
            training.kill_at("Trainer.ask.-1")
            host = training.reach("Generator.generate.8")["host"]
            assert last_save(training.run_folder).step == 5
            cluster.kill_host(host)
            wait_until(lambda: 12 in training.rewards, 2 * STARTUP, "the last step")
            wait_until(lambda: training.exit_codes() == [75, 0], STARTUP, "the end")
    assert len(training.weights()) == 13
    assert [call["batches"] for call in training.calls("sample")] == [1, 2, 3] + [4] * 9
    training.check_final_checkpoint(12)
    training.check_failed_roles("trainers", "trainers", "generators")


@pytest.mark.long
def test_a_bug_ends_the_job_with_its_traceback(tmp_path):
    training = Training(tmp_path)
    training.edit("advantage = rewards -", "advantage = misspelled -")
    with training.started(*SMALLEST):
        assert training.client.wait(STARTUP) == 1
    assert "in gradient" in training.output and "NameError: name 'misspelled'" in training.output
    assert len(training.calls("gradient")) == 1
    assert training.exit_codes() == [1]
