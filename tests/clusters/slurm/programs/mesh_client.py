"""A mesh client with a spare node, for use in a Slurm job.

    mesh_client.py FOLDER

It communicates with the test through files in FOLDER: `publish` writes one, and `wait` waits for one.
"""

import json
import os
import sys
import time
from pathlib import Path

from slurm_ft import Actor, Allocation, endpoint
from slurm_ft.core.spec import Policy
from slurm_ft.mesh import context

folder = Path(sys.argv[1])


def publish(name, value):
    (folder / f".{name}").write_text(json.dumps(value))
    (folder / f".{name}").rename(folder / name)


def wait(name):
    while not (folder / name).exists():
        time.sleep(0.02)


class Worker(Actor):
    def __init__(self, greeting):
        self.greeting = greeting

    @endpoint
    def where(self):
        ctx = context()
        gpus = os.environ.get("CUDA_VISIBLE_DEVICES")
        return [ctx.host, os.environ["SLURMD_NODENAME"], self.greeting, os.getpid(), os.environ["LOCAL_RANK"], gpus]

    @endpoint
    def hold(self, file):
        while not os.path.exists(file):
            time.sleep(0.02)
        return context().rank.index


def locations(workers):
    return [value for _, value in workers.where.call().get(60).check().ok()]


allocation = Allocation.here()
with allocation.processes(per_host={"gpu": 2}, spares=1, policy=Policy(agent_timeout=4.0)) as mesh:
    publish("folder", [str(mesh.folder), str(mesh.folder.stat().st_mode), list(allocation.hosts)])
    workers = mesh.spawn("workers", Worker, "hello")
    publish("first", locations(workers))

    held = workers.hold.call(str(folder / "step-killed"))
    publish("held", True)
    values = held.get(60)
    failed = [point.rank for point, _ in values.failed()]
    publish("step", [[value for _, value in values.ok()], failed, str(values.failed()[0][1]), locations(workers)])

    held = workers.hold.call(str(folder / "host-killed"))
    publish("held-again", True)
    values = held.get(60)
    failed = [point.rank for point, _ in values.failed()]
    publish("host", [[value for _, value in values.ok()], failed, str(values.failed()[0][1]), locations(workers)])
    wait("end")
    if (folder / "end").read_text() == "hang":
        mesh.broadcast(time.sleep, 600)
        time.sleep(600)
