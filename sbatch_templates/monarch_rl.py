# Reinforcement learning on Monarch, with trainers, generators, a replay buffer and an evaluator. A tiny model learns to
# add digits. If an actor fails, only its node restarts, and it copies the current weights from a peer before it serves.
#
#     python monarch_rl.py                          # needs the extra `monarch`; without Slurm, it runs on this machine
#     python monarch_rl.py --detach                 # in a job that is requeued until the training ends
#     slurm-ft inject --role buffer --kind kill     # from another shell; then: slurm-ft report

import argparse
import os
import random
import sys
from typing import Any

from slurm_ft import Allocation, Cluster, SlurmFTError

os.environ.setdefault("HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY", "1s")  # how soon a dead process is noticed

from slurm_ft.monarch import Role, SlurmFTJob, SyncedRole, Team  # it must precede monarch

# isort: split
import torch
from monarch.actor import concurrent_endpoint, endpoint

PROMPTS = 64  # for each generator and step
ANSWERS = 16  # for each prompt
MAX_AGE = 4  # the steps for which a rollout is replayed


def reward(prompts: torch.Tensor, answers: torch.Tensor) -> torch.Tensor:
    return (answers == prompts.sum(1, keepdim=True)).float()


class Buffer(Role):
    def setup(self) -> None:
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


class Model(SyncedRole):
    """Each copy includes the optimizer's state, so that any survivor can restore the trainers."""

    def setup(self) -> None:
        torch.manual_seed(0)
        embedding = torch.nn.EmbeddingBag(10, 128, mode="sum")
        self.model = torch.nn.Sequential(embedding, torch.nn.ReLU(), torch.nn.Linear(128, 19), torch.nn.LogSoftmax(1))
        self.optimizer_state = None

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer_state = state["optimizer"]

    @concurrent_endpoint
    async def save(self, path: str, buffer: Any = None) -> None:
        batches = {} if buffer is None else await self.ask(buffer.state)
        with open(f"{path}.partial", "wb") as file:
            torch.save(self.state_dict() | {"step": self.step, "batches": batches}, file)
            os.fsync(file)
        os.replace(file.name, path)

    @concurrent_endpoint
    async def resume(self, path: str | None, buffer: Any) -> None:
        state: Any = torch.load(path) if path else self.state_dict() | {"step": 0, "batches": {}}
        await self.ask(buffer.add, state["step"], state["batches"])
        self.load_state_dict(state)
        self.step = state["step"]


class Generator(Model):
    @concurrent_endpoint
    async def generate(self, number: int, buffer: Any) -> None:
        torch.manual_seed(random.Random(f"rollouts {self.step} {number}").getrandbits(32))
        prompts = torch.randint(10, (PROMPTS, 2))
        log_probs = self.model(prompts).detach()
        answers = log_probs.exp().multinomial(ANSWERS, replacement=True)
        columns = prompts, answers, log_probs.gather(1, answers), reward(prompts, answers)
        rollouts = list(zip(*(column.tolist() for column in columns), strict=True))
        await self.ask(buffer.add, self.step, {(self.step, number): rollouts})


class Trainer(Model):
    @concurrent_endpoint
    async def gradient(self, shard: int, buffer: Any) -> Any:
        """PPO's clipped objective. The ratio corrects for the older weights that produced a replayed rollout."""
        rollouts = await self.ask(buffer.sample, self.step, shard)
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
        shards = await self.ask_all((peer.gradient, shard, buffer) for shard, peer in enumerate(trainers))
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


def train(job: SlurmFTJob, team: Team, steps: int) -> None:
    """The team calls this again after each failure."""
    (buffer,) = team.of("buffer")
    (evaluator,) = team.of("evaluator")
    trainers = team.of("trainers")
    generators = team.of("generators")
    if team.sync() is None:
        saved = job.last_save()
        team.wait(trainers[0].resume.call_one(saved and saved.path, buffer))
    while (step := team.sync()) is not None:  # the weights go from actor to actor
        (score,) = team.wait(evaluator.evaluate.call_one())
        print(f"step {step}: reward {score:.4f}", flush=True)
        job.report(step, 1 - score, total_steps=steps)
        if step >= steps:
            return job.save(step)
        team.wait(*(generator.generate.call_one(number, buffer) for number, generator in enumerate(generators)))
        team.wait(trainers[0].update.call_one(trainers, buffer))


def run(allocation: Allocation, meshes: dict[str, int], options: argparse.Namespace) -> None:
    def save(step: int) -> str:
        path = str(job.folder.absolute() / f"step-{step}.pt")
        team.call_newest(lambda model: model.save.call_one(path, *team.of("buffer")))
        return path

    with SlurmFTJob(meshes, options.spares, folder=options.run_dir, allocation=allocation) as job:
        print(f"training in {job.folder}", flush=True)
        team = Team(job, {"trainers": Trainer, "generators": Generator, "buffer": Buffer, "evaluator": Evaluator})
        job.on_save(save, every=50, keep=2)
        team.run(train, job, team, options.steps)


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
        job = cluster.launch(run, meshes, options, nodes=nodes, name="rl")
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
