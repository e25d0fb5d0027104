"""A training script that uses the real `keep`, with a few bytes as its state.

Each part of the state holds a *mark*: the training step and the attempt that have last written it. Two attempts need
not compute the same values, as on a GPU, so a restored state is of one instant only if all its marks are equal.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch

from slurm_ft import env
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.train import hooks
from slurm_ft.train.kept import keep
from slurm_ft.train.patches import observer
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.on_save import on_save
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors import protection, weights
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.util.files import write_atomic
from tests.simulations.virtual import stdlib
from tests.simulations.virtual.cluster import Cluster, simulating
from tests.simulations.virtual.distributed import Group
from tests.simulations.virtual.judge import Judge, Mark
from tests.simulations.virtual.kernel import Process, pause, sleep, this_process
from tests.simulations.virtual.programs import IMPORT_SECONDS
from tests.simulations.virtual.state_edges import Hardware, state_edges
from tests.simulations.virtual.variables import Variables

HANG_AFTER = 60.0
"""Longer than any fault that ends by itself. The default would only cost time."""


@dataclass(frozen=True)
class Script:
    """The program and its options.

    Attributes:
        is_sharded: Whether each rank has its own weights, as with FSDP. Otherwise they are replicated by DDP.
        every_step: Whether the run has `--keeper snapshot --copies 2`.
        save_every: The steps between the script's own checkpoints, or 0 if it writes none.
        is_gloo: Whether a collective fails when a peer has exited. Otherwise it hangs, as with NCCL.
        seconds_after: How long the script works after its training.
        collective_timeout: Seconds after which a collective fails.
    """

    is_sharded: bool = False
    every_step: bool = False
    nodes: int = 2
    ranks_per_node: int = 1
    spares: int = 0
    steps: int = 12
    step_seconds: float = 0.5
    save_every: int = 0
    is_gloo: bool = True
    seconds_after: float = 0.0
    collective_timeout: float = 600.0
    outage_timeout: float = Policy.outage_timeout

    @property
    def has_snapshots(self) -> bool:
        return self.is_sharded or self.every_step

    def spec(self) -> RunSpec:
        keeper = {"keeper": "snapshot", "copies": min(2, self.nodes)} if self.every_step else {}
        size = self.nodes, self.ranks_per_node
        replica = ReplicaSpec(("rank",), *size, compile_cache=False, pin_files=False, **keeper)
        policy = Policy(hang_after=HANG_AFTER, hang_after_given=True, outage_timeout=self.outage_timeout)
        return RunSpec("story", replica, 1, self.spares, policy=policy)


class Part:
    """An `extra` object, such as a learning rate schedule."""

    def __init__(self) -> None:
        self.mark = [0, 0]

    def state_dict(self):
        return {"mark": self.mark}

    def load_state_dict(self, state) -> None:
        self.mark = state["mark"]


class State:
    """The model, its optimizer and its schedule. The third value of a tensor is the rank that owns it, if any."""

    def __init__(self, owner: int) -> None:
        self._owner = owner
        self.model = torch.nn.Module()
        self.model.weight = torch.nn.Parameter(torch.tensor([0.0, 0.0, owner]))
        self.schedule = Part()
        self.optimizer = object.__new__(torch.optim.Optimizer)  # its constructor would import the compiler
        self.optimizer.param_groups = [{"params": [self.model.weight]}]
        self.optimizer.state = collections.defaultdict(dict)
        this_process().draws = [0, 0]

    def update(self, mark: Mark) -> None:
        values = torch.tensor([*map(float, mark), self._owner])
        self.model.weight.data.copy_(values)
        pause(f"makes update {mark.step}")
        self.optimizer.state[self.model.weight]["momentum"] = values
        self.schedule.mark = list(mark)

    def marks(self) -> set[Mark]:
        tensors = [self.model.weight, *self.optimizer.state.get(self.model.weight, {}).values()]
        values = [tensor.tolist() for tensor in tensors]
        assert all(owner == self._owner for _, _, owner in values), "a rank has another rank's shard"
        assert len(tensors) == 2 or not values[0][0], "the optimizer has no state"
        marks = [*(each[:2] for each in values), self.schedule.mark, this_process().draws]
        return {Mark(*map(int, mark)) for mark in marks}


class KeepLoop:
    """Runs the ranks of a cluster. On the nodes in `sick`, every step fails."""

    def __init__(self, cluster: Cluster, script: Script) -> None:
        self.cluster = cluster
        self.script = script
        self.hardware = Hardware()
        self.judge = Judge(self)
        self.sick: set[str] = set()
        self.commits: dict[int, list[int]] = {}  # only torchft commits
        self._groups: dict[tuple[str, str], Group] = {}  # by job and attempt
        self._variables = Variables()

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        self.cluster.training = self
        with state_edges(self.cluster, self.hardware, self._group):
            try:
                yield
            finally:
                self._variables.switch_to(None)

    def _group(self) -> Group:
        key = os.environ["SLURM_JOB_ID"], os.environ[env.ATTEMPT]
        if key not in self._groups:
            timeout = timedelta(seconds=self.script.collective_timeout)
            self._groups[key] = Group(self.cluster.network, self.script.is_gloo, timeout)
        return self._groups[key]

    def rank(self, process: Process) -> int:
        """Does what train/bootstrap.py does around a script."""
        sleep(process.kernel.rng.uniform(*IMPORT_SECONDS))
        self._variables.create_for(process)
        process.on_enter = partial(self._variables.switch_to, process)
        hooks._announce(progress.channel())
        protection.watch()
        code = 0
        try:
            self._train(self._group())
            ending.succeeded.emit()
        except (RuntimeError, OSError) as error:
            code = 1
            process.write(traceback.format_exc())
            process.kernel.trace(f"{process} raises {error!r}")
            ending.report_crash(error)
        stdlib.join_threads()
        return code

    def _train(self, group: Group) -> None:
        script = self.script
        process = this_process()
        attempt = list(self._groups.values()).index(group) + 1
        group.join()
        state = State(owner=group.rank() if script.is_sharded else -1)
        wrapper = self._parallelize(state.model, group)
        loaded = self._load_checkpoint(state) if script.save_every else 0
        kept = keep(wrapper, state.optimizer, {"schedule": state.schedule}, environ=os.environ)
        process.kernel.mark("restores")
        first = kept.restore(newer_than=loaded or -1).step
        self.judge.restored(attempt, first, state.marks())
        process.kernel.mark("resumes")
        for updates, batch in enumerate(kept.batches(range(script.steps), skip=first), start=1):
            mark = Mark(first + updates, attempt)
            assert batch + 1 == mark.step, f"step {mark.step} gets the batch of step {batch + 1}"
            process.draws = list(mark)
            sleep(script.step_seconds)
            if process.host in self.sick:
                raise RuntimeError("the result of a kernel is wrong")
            group.all_reduce(torch.zeros(1))
            process.kernel.mark(f"begins update {mark.step}")
            with kept.step():
                observer.before_update.emit(state.optimizer, updates)
                state.update(mark)
                self.judge.updated(mark)
            pause(f"has made update {mark.step}")
            group.all_reduce(torch.zeros(1))  # the loss
            progress.report(step=mark.step)
        kept.close()
        process.kernel.mark("has finished")
        sleep(script.seconds_after)

    def _parallelize(self, model: torch.nn.Module, group: Group) -> torch.nn.Module:
        """Returns the model with what slurm-ft reads of FSDP or DDP."""
        if self.script.is_sharded:
            model.weight.placements = [SimpleNamespace(is_shard=lambda: True)]
            return model
        wrapper = torch.nn.Module()
        wrapper.module = model
        wrapper.process_group = group
        wrapper.parameters_to_ignore = ()
        wrapper.find_unused_parameters = True
        wrapper._join_config = SimpleNamespace(enable=False)
        weights.add_ddp(wrapper)
        return wrapper

    def _load_checkpoint(self, state: State) -> int:
        """Returns its step. Each rank has one file in the script's checkpoints."""
        name = os.environ["RANK"]

        def save(step: int) -> Path:
            (mark,) = state.marks()
            folder = self.cluster.paths.root.parent / "checkpoints" / f"{step}-{mark.attempt}"
            folder.mkdir(parents=True, exist_ok=True)
            write_atomic(folder / name, json.dumps(mark), sync=True)
            return folder

        on_save(save, every=self.script.save_every)
        if (last := last_save()) is None:
            return 0
        this_process().draws = json.loads(Path(last.path, name).read_text())
        state.update(Mark(*this_process().draws))
        return last.step


@contextlib.contextmanager
def keeping(seed: int, script: Script) -> Iterator[KeepLoop]:
    """Submits the script."""

    def prepare(cluster: Cluster) -> contextlib.AbstractContextManager:
        return KeepLoop(cluster, script).installed()

    # Virtual threads share torch's grad mode, and leave their `no_grad` blocks in any order. Only this one restores it.
    with torch.no_grad(), simulating(seed, script.spec(), prepare) as cluster:
        yield cluster.training
