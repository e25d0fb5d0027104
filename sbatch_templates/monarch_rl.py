# Reinforcement learning on Monarch, with trainers, generators, a replay buffer and an evaluator. A tiny model learns to
# add digits. If an actor fails, only its node restarts, and it copies the current weights from a peer before it serves.
#
#     python monarch_rl.py                      # needs the extra `monarch`; without Slurm, it runs on this machine
#     python monarch_rl.py --detach             # in a job that is requeued until the training ends
#     slurm-ft inject --replica 2 --kind kill   # from another shell; then: slurm-ft report

import argparse
import asyncio
import contextlib
import os
import random
import runpy
import sys
from typing import Any

from slurm_ft import Allocation, Cluster, LaunchError, RunFailed, SlurmFTError

os.environ.setdefault("HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY", "1s")  # how soon a dead process is noticed

from slurm_ft.monarch import SlotLost, SlurmFTJob  # it must precede monarch

# isort: split
import monarch.actor
import torch
from monarch.actor import Actor, concurrent_endpoint, endpoint

PROMPTS = 64  # for each generator and step
ANSWERS = 16  # for each prompt
MAX_AGE = 4  # the steps for which a rollout is replayed
NO_WEIGHTS = -1  # the step of an actor that has just started


def reward(prompts: torch.Tensor, answers: torch.Tensor) -> torch.Tensor:
    return (answers == prompts.sum(1, keepdim=True)).float()


async def ask(peer_endpoint: Any, *args: Any) -> Any:
    """Calls one actor from another. After `call_one`, the caller's death could make Monarch stop the callee too."""
    port, receiver = monarch.actor.Channel.open(once=True)
    port.return_undeliverable = False
    monarch.actor.send(peer_endpoint, args, {}, port)
    return await receiver.recv()


class Role(Actor):
    """An endpoint that calls a peer must be a `concurrent_endpoint`, or a dead peer would block its actor."""

    @endpoint
    async def ping(self) -> None:
        pass

    def _handle_undeliverable_message(self, message: object) -> bool:
        return True  # or a message to a dead peer crashes its sender, minutes later


class Buffer(Role):
    @endpoint
    async def setup(self) -> None:
        self.batches: dict[tuple[int, int], list[Any]] = {}  # by step and generator, so that a retry adds nothing

    @endpoint
    async def add(self, step: int, batches: dict[tuple[int, int], list[Any]]) -> None:
        self.batches = {key: batch for key, batch in (self.batches | batches).items() if key[0] > step - MAX_AGE}

    @endpoint
    async def sample(self, step: int, shard: int) -> list[Any]:
        rollouts = [rollout for key in sorted(self.batches) if key[0] <= step for rollout in self.batches[key]]
        return random.Random(f"{step} {shard}").sample(rollouts, PROMPTS)

    @endpoint
    async def state(self) -> Any:
        return self.batches


class Model(Role):
    """Each copy includes the optimizer's state, so that any survivor can restore the trainers."""

    @endpoint
    async def setup(self) -> None:  # an exception in __init__ would look like a crash, and be retried
        torch.manual_seed(0)
        embedding = torch.nn.EmbeddingBag(10, 128, mode="sum")
        self.model = torch.nn.Sequential(embedding, torch.nn.ReLU(), torch.nn.Linear(128, 19), torch.nn.LogSoftmax(1))
        self.optimizer_state = None
        self.step = NO_WEIGHTS
        self.fences = 0

    @endpoint
    async def fence(self) -> int:
        """Returns the step of the weights. Calls that still wait in `replies` can no longer change them."""
        self.fences += 1
        return self.step

    async def replies(self, *calls: Any) -> list[Any]:
        fences = self.fences
        results = await asyncio.gather(*calls)
        if fences != self.fences:
            raise RuntimeError("the client has abandoned this call")
        return results

    def state_dict(self) -> dict[str, Any]:
        return {"step": self.step, "model": self.model.state_dict(), "optimizer": self.optimizer_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer_state = state["optimizer"]
        self.step = state["step"]

    @endpoint
    async def state(self) -> dict[str, Any]:
        return self.state_dict()

    @concurrent_endpoint
    async def pull(self, peer: Any) -> None:
        """A reply arrives whole or not at all. It also needs no RDMA, which Monarch's wheel lacks on AMD GPUs."""
        self.load_state_dict(*await self.replies(ask(peer.state)))

    @concurrent_endpoint
    async def save(self, path: str, buffer: Any = None) -> None:
        (batches,) = [{}] if buffer is None else await self.replies(ask(buffer.state))
        with open(f"{path}.partial", "wb") as file:
            torch.save(self.state_dict() | {"batches": batches}, file)
            os.fsync(file)
        os.replace(file.name, path)

    @concurrent_endpoint
    async def resume(self, path: str | None, buffer: Any) -> None:
        state = torch.load(path) if path else self.state_dict() | {"step": 0, "batches": {}}
        await self.replies(ask(buffer.add, state["step"], state["batches"]))
        self.load_state_dict(state)


class Generator(Model):
    @concurrent_endpoint
    async def generate(self, number: int, buffer: Any) -> None:
        torch.manual_seed(random.Random(f"rollouts {self.step} {number}").getrandbits(32))
        prompts = torch.randint(10, (PROMPTS, 2))
        log_probs = self.model(prompts).detach()
        answers = log_probs.exp().multinomial(ANSWERS, replacement=True)
        columns = prompts, answers, log_probs.gather(1, answers), reward(prompts, answers)
        rollouts = list(zip(*(column.tolist() for column in columns), strict=True))
        await ask(buffer.add, self.step, {(self.step, number): rollouts})


class Trainer(Model):
    @concurrent_endpoint
    async def gradient(self, shard: int, buffer: Any) -> Any:
        """PPO's clipped objective. The ratio corrects for the older weights that produced a replayed rollout."""
        (rollouts,) = await self.replies(ask(buffer.sample, self.step, shard))
        prompts, answers, old_log_probs, rewards = map(torch.tensor, zip(*rollouts, strict=True))
        log_probs = self.model(prompts)
        ratio = (log_probs.gather(1, answers) - old_log_probs).exp()
        advantage = rewards - rewards.mean(1, keepdim=True)
        gain = torch.minimum(ratio * advantage, ratio.clamp(0.8, 1.2) * advantage).mean()
        exploration = 0.02 * log_probs.mean()  # keeps every answer possible
        return torch.autograd.grad(-gain - exploration, list(self.model.parameters()))

    @concurrent_endpoint
    async def update(self, trainers: list[Any], buffer: Any) -> None:
        """One trainer applies the mean gradient of all, and the others copy the result. So there is one model."""
        shards = await self.replies(*(ask(peer.gradient, shard, buffer) for shard, peer in enumerate(trainers)))
        for parameter, *gradients in zip(self.model.parameters(), *shards, strict=True):
            parameter.grad = torch.stack(gradients).mean(0)
        optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        optimizer.load_state_dict(self.optimizer_state or optimizer.state_dict())
        optimizer.step()
        self.optimizer_state = optimizer.state_dict()
        self.step += 1


class Evaluator(Model):
    @endpoint
    async def evaluate(self) -> float:
        """Returns the expected reward over all prompts."""
        prompts = torch.cartesian_prod(torch.arange(10), torch.arange(10))
        return float((self.model(prompts).detach().exp() * reward(prompts, torch.arange(19))).sum(1).mean())


ROLES = {"trainers": Trainer, "generators": Generator, "buffer": Buffer, "evaluator": Evaluator}


class Team:
    """One actor in each slot. A call raises SlotLost if any actor has failed, and can be repeated after `repair`."""

    def __init__(self, job: SlurmFTJob) -> None:
        self.job = job
        self.slots = job.slots
        self.actors: dict[int, Any] = {}  # the living ones, by the number of their slot
        self.errors: dict[int, Exception] = {}

    def of(self, *roles: str) -> list[Any]:
        return [actor for number, actor in sorted(self.actors.items()) if self.slots[number].role in roles]

    def repair(self) -> None:
        setups = []
        for number, slot in enumerate(self.slots):
            if number in self.errors or slot.lost.done():
                self.actors.pop(number, None)
                slot = self.slots[number] = self.job.restart(slot, self.errors.pop(number, "its slot is lost"))
            if number not in self.actors:
                self.actors[number] = slot.host_mesh.spawn_procs().spawn(slot.role, ROLES[slot.role])
                setups.append(self.actors[number].setup.call_one())
        self.wait(*setups)

    def check(self) -> None:
        """A call also fails or blocks if its actor waits for a dead peer, so only a ping shows which has failed."""
        for number, actor in self.actors.items():
            try:
                self.slots[number].race(actor.ping.call_one())
            except Exception as error:  # Monarch's errors have no common base class
                self.errors[number] = error
                del self.actors[number]
                raise SlotLost(f"the actor of slot {number} has failed") from error

    def wait(self, *calls: Any) -> list[Any]:
        while True:
            try:
                return [call.get(timeout=1) for call in calls]
            except Exception as error:
                self.check()
                if not isinstance(error, TimeoutError):  # all actors live, so this is a bug
                    raise

    def newest(self) -> tuple[int, Any, list[Any]]:
        """Returns the newest step, an actor that has its weights, and the actors that lack them."""
        models = self.of("trainers", "generators", "evaluator")
        steps = self.wait(*(model.fence.call_one() for model in models))
        step = max(steps, default=NO_WEIGHTS)
        behind = [model for model, own in zip(models, steps, strict=True) if own < step]
        return step, None if step == NO_WEIGHTS else models[steps.index(step)], behind

    def save(self, step: int) -> str:
        path = str(self.job.folder.absolute() / f"step-{step}.pt")
        while True:
            with contextlib.suppress(SlotLost):  # a stop leaves no time for a restart, so the survivors save
                _, source, _ = self.newest()
                if source is None:
                    raise RunFailed("no actor that has the weights is left")
                self.wait(source.save.call_one(path, *self.of("buffer")))
                return path


def train(job: SlurmFTJob, team: Team, steps: int) -> None:
    (buffer,) = team.of("buffer")
    (evaluator,) = team.of("evaluator")
    trainers = team.of("trainers")
    generators = team.of("generators")
    while True:
        step, source, behind = team.newest()
        if source is None:
            saved = job.last_save()
            team.wait(trainers[0].resume.call_one(saved and saved.path, buffer))
            continue
        team.wait(*(model.pull.call_one(source) for model in behind))
        (score,) = team.wait(evaluator.evaluate.call_one())
        print(f"step {step}: reward {score:.4f}", flush=True)
        job.report(step, 1 - score, total_steps=steps)
        if team.errors:  # a save has outlived an actor
            raise SlotLost("an actor has failed")
        if step >= steps:
            return job.save(step)
        team.wait(*(generator.generate.call_one(number, buffer) for number, generator in enumerate(generators)))
        team.wait(trainers[0].update.call_one(trainers, buffer))


def run(allocation: Allocation, meshes: dict[str, int], options: argparse.Namespace) -> None:
    monarch.actor.unhandled_fault_hook = lambda failure: None  # the default ends this program
    with SlurmFTJob(meshes, options.spares, folder=options.run_dir, allocation=allocation) as job:
        print(f"training in {job.folder}", flush=True)
        team = Team(job)
        job.on_save(team.save, every=50, keep=2)
        while True:
            with contextlib.suppress(SlotLost):
                try:
                    team.repair()
                except LaunchError:  # no node is left, or the job is ending
                    step, source, _ = team.newest()
                    if source is not None:
                        job.save(step)
                    raise
                return train(job, team, options.steps)


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--trainers", type=int, default=2, help="each actor has one node")
    parser.add_argument("--generators", type=int, default=2)
    parser.add_argument("--spares", type=int, default=1)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--partition")
    parser.add_argument("--time", default="1:00:00")
    parser.add_argument("--run-dir", help="the run folder; pass an earlier one to resume")
    parser.add_argument("--shared", action="store_true", help="Cluster(shared=True), for a devcluster in /tmp")
    parser.add_argument("--detach", action="store_true", help="run in a job that is requeued until the training ends")
    options = parser.parse_args()
    if min(options.trainers, options.generators) < 1:
        parser.error("--trainers and --generators must be 1 or more")

    meshes = {"trainers": options.trainers, "generators": options.generators, "buffer": 1, "evaluator": 1}
    nodes = sum(meshes.values()) + options.spares
    cluster = Cluster(shared=options.shared, partition=options.partition, time=options.time, requeue=options.detach)
    if options.detach:
        script = os.path.abspath(__file__)  # the job reads this file, because a pickle loses the order of its imports
        job = cluster.launch(lambda own: runpy.run_path(script)["run"](own, meshes, options), nodes=nodes, name="rl")
        print(f"submitted job {job.job_id}; its output goes to {job.paths.stdout}")
        return
    with cluster.allocate(nodes, name="rl") as allocation:
        run(allocation, meshes, options)


if __name__ == "__main__":
    try:
        main()
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
