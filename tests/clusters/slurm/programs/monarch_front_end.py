"""The training of front_ends.py as a launched Monarch program with two roles: `monarch_front_end.py SPARES`."""

import contextlib
import json
import os
import sys
import threading
import time
from pathlib import Path

from slurm_ft import Cluster, Policy
from slurm_ft.errors import LaunchError

os.environ["HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"] = "1s"

from slurm_ft.monarch import SlurmFTJob

# isort: split
import monarch.actor
from monarch.actor import Actor, endpoint


class Stepper(Actor):
    def __init__(self, replica, step):
        self.replica = replica
        self.step = step
        self.is_paused = False
        self.lock = threading.Lock()
        threading.Thread(target=self.train, daemon=True).start()

    def train(self):
        while True:
            time.sleep(0.1)
            with self.lock, open(f"steps-{self.replica}", "a") as log:
                while Path(f"loop-{os.getpid()}").exists():
                    time.sleep(0.1)
                if not self.is_paused:
                    self.step += 1
                    print(os.getpid(), self.step, os.environ["SLURMD_NODENAME"], file=log)

    @endpoint
    def progress(self):
        with self.lock:
            return self.step

    @endpoint
    def pause_and_save(self):
        with self.lock:
            self.is_paused = True
            Path(f"saved-{self.replica}-{self.step}").touch()
            return self.step

    @endpoint
    def resume(self):
        self.is_paused = False


class Program:
    def __init__(self, job):
        self.job = job
        self.actors = {}
        self.paused = []
        self.step = 0

    def saved_steps(self):
        last = self.job.last_save()
        return json.loads(Path(last.path).read_text()) if last else [0, 0]

    def keep_training(self, slot):
        with contextlib.suppress(LaunchError):  # `report` raises it in the main thread
            while True:
                try:
                    self.train(slot)
                except Exception as error:
                    self.actors.pop(slot.number, None)
                    slot = self.job.restart(slot, error)

    def train(self, slot):
        processes = slot.host_mesh.spawn_procs()
        actor = processes.spawn("stepper", Stepper, slot.number, self.saved_steps()[slot.number])
        slot.race(actor.initialized)
        self.actors[slot.number] = slot, actor
        timeout = float(os.environ.get("CALL_TIMEOUT", "0")) or None
        while True:
            step = slot.race(actor.progress.call_one(), timeout)
            self.step = max(self.step, step)
            time.sleep(0.2)

    def save(self, step):
        steps = self.saved_steps()
        self.paused = list(self.actors.values())
        for slot, actor in self.paused:
            steps[slot.number] = slot.race(actor.pause_and_save.call_one())
        path = Path(f"checkpoint-{time.time_ns()}.json")
        path.write_text(json.dumps(steps))
        return path

    def run(self):
        self.job.on_save(self.save, every=int(os.environ["SAVE_EVERY"]))
        for slot in self.job.slots:
            threading.Thread(target=self.keep_training, args=(slot,), daemon=True).start()
        while not Path("enough").exists():
            time.sleep(0.1)
            if self.step:
                self.job.report(self.step)
            while self.paused:
                slot, actor = self.paused.pop()
                if not slot.lost.done():
                    actor.resume.broadcast()


def main(allocation, spares):
    monarch.actor.unhandled_fault_hook = lambda failure: None
    Path("client").write_text(str(os.getpid()))
    roles = {"trainers": 1, "generators": 1}
    with SlurmFTJob(roles, spares, folder="run", allocation=allocation, policy=Policy(min_replicas=2)) as job:
        Program(job).run()
    Path("finished").touch()


spares = int(sys.argv[1])
Cluster(shared=True, partition="low", time="30", exclusive=True, requeue=True).launch(main, spares, nodes=2 + spares)
