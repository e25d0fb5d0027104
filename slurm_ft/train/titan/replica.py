"""Builds torchtitan's trainer as one replica. The parts of the training loop (trainer.py) share this object.

An *interval* is the training steps between two sync steps: `sync_steps / num_fragments` for DiLoCo, `sync_steps` for
LocalSGD, and one in per-step mode.
"""

from __future__ import annotations

import logging
import warnings
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any

from slurm_ft.train.patches import torchtitan_compat  # must precede torchtitan

# ruff: isort: split
from torch.distributed.fsdp import FSDPModule
from torchtitan.config import Configurable

from slurm_ft.train.patches.datasets import patch_streaming_state
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.fields import component_class
from slurm_ft.train.patches.torch_internals import fsdp_unit_parameters
from slurm_ft.train.patches.torchft_internals import SyncView
from slurm_ft.train.recovery.rollbacks import Rollbacks
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup, new_group
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.titan.backlog import Outlook
from slurm_ft.train.titan.data import CommittedLoader, MicroBatchLoader, ReplicaLoader, Source
from slurm_ft.train.titan.own_data.earlier.runs import mark_if_new
from slurm_ft.train.titan.own_data.loader import FileLoader
from slurm_ft.train.titan.state import TitanState, create_optimizer_state
from slurm_ft.train.titan.sync import SyncManager

logger = logging.getLogger(__name__)

STORAGE_TIMEOUT = 2 * timedelta(seconds=max(default_timeouts().get("save", 0.0), 3600.0))
"""How long the ranks of a replica wait for the slowest one to read or write a checkpoint."""

patch_streaming_state()


@dataclass(kw_only=True, slots=True)
class _ReplicaData(Configurable.Config):  # type: ignore[misc]
    """Stands in for the loader's config while the stock trainer is built, and shards the data over the replicas."""

    loader: Any
    replica: int
    replicas: int
    constant_batch: bool

    @property
    def max_num_documents(self) -> Any:
        return self.loader.max_num_documents

    def to_dict(self) -> Any:
        return self.loader.to_dict()

    def build(self, *, dp_rank: int, dp_world_size: int, **arguments: Any) -> CommittedLoader:
        arguments |= upstream.LOADER_ARGUMENTS  # any step can be a sync step

        def shard(config: Any, index: int, shards: int) -> Any:
            rank = index * dp_world_size + dp_rank
            ranks = shards * dp_world_size
            return config.build(dp_rank=rank, dp_world_size=ranks, **arguments)

        sources: list[Source] = [(partial(shard, config), name) for name, config in self._loaders().items()]
        kind: type[MicroBatchLoader | ReplicaLoader] = MicroBatchLoader if self.constant_batch else ReplicaLoader
        loader = kind(*sources[0], self.replica, self.replicas)
        loader.sources = sources
        return loader

    def _loaders(self) -> dict[str, Any]:
        """Returns loader configs by their names in checkpoints. A new run uses the first."""
        own = self.loader
        if not isinstance(own, FileLoader.Config):
            return {_stored_name(own): own}
        current = {"FileLoader(2)": replace(own, is_earlier=False)}
        unlimited = replace(own, is_earlier=True)
        earlier = {"FileLoader()": unlimited}
        if upstream.LIMITS_DOCUMENTS:
            # Release 0.4.0 always kept the config's limit. Positions count batches, so fuller ones would skip data.
            limited = replace(unlimited, max_num_documents=own.replaced.max_num_documents)  # type: ignore[call-arg]
            earlier = {"FileLoader(packed)": unlimited, "FileLoader()": limited}
        loaders = earlier | current if own.is_earlier else current | earlier
        return loaders | {_stored_name(own.replaced): own.replaced}


def _stored_name(loader: Any) -> str:
    return f"{component_class(loader).__name__}({upstream.dataset_name(loader)})"


class TitanReplica(upstream.Trainer):
    """The model, the data and the step counters of this rank. Only the training thread changes them.

    Attributes:
        group: The ranks of this replica. They wait for each other for STORAGE_TIMEOUT.
        state: What a healing peer receives.
        sync: torchft's DiLoCo or LocalSGD while the loop runs; None in per-step mode.
        committed_step: The training step of the last commit, to which a failed one rolls back.
        step_offset: The training step at the last commit, minus the intervals that torchft has counted.
        heals_seen: The number of heals before the current training step.
        steps_to_replay: How many more training steps torchtitan's `sdc_replayer` checks (replay.py).
    """

    group: ReplicaGroup
    step: int
    replicas: int
    gradient_accumulation_steps: int
    dataloader: CommittedLoader

    def __init__(self, config: Any) -> None:
        self.info = RankInfo.from_environ()
        mark_if_new(self.info)
        self.sync: Any = None
        self.committed_step = 0
        self.step_offset = 0
        self.heals_seen = 0
        self.steps_to_replay = upstream.replayed_steps(config)
        # torchtitan calls get_lr() to load a schedule. catch_warnings() in each step would make all warnings repeat.
        warnings.filterwarnings("ignore", "To get the last learning rate", UserWarning)
        self._build(config)

    def _build(self, config: Any) -> None:
        """Builds the stock trainer, and prepares its loader, its model and its optimizers for replication."""
        self._build_stock_trainer(config)
        self._configure_loader(config)
        if not torchtitan_compat.has_accelerator():
            for module in self.fsdp_modules():
                module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale within a reduction
        optim = self.engine.optim
        for optimizer in optim.optimizers:
            create_optimizer_state(optimizer)
        self.state = TitanState(self.engine.model_parts, optim.optimizers, optim.lr_schedulers, self)

    def _build_stock_trainer(self, config: Any) -> None:
        """Builds the stock trainer with this replica's share of the data and of the global batch."""
        tolerance = config.fault_tolerance
        training = config.training
        replica = tolerance.replica_id if tolerance.enable else 0
        self.replicas = tolerance.group_size if tolerance.enable else 1
        constant = tolerance.enable and tolerance.constant_batch
        data = _ReplicaData(loader=config.dataloader, replica=replica, replicas=self.replicas, constant_batch=constant)
        # The stock trainer must see this replica's share. The config gets its own values back afterward.
        config.dataloader = data
        global_batch = getattr(training, upstream.GLOBAL_BATCH)
        if global_batch > 0 and not constant:
            setattr(training, upstream.GLOBAL_BATCH, global_batch // self.replicas)
            logger.info("each replica trains %d of the global batch of %d", global_batch // self.replicas, global_batch)
        super().__init__(config)
        config.dataloader = data.loader
        setattr(training, upstream.GLOBAL_BATCH, global_batch)

    def _configure_loader(self, config: Any) -> None:
        """Tells the loader the sizes of a batch and of a training step."""
        if isinstance(self.dataloader, MicroBatchLoader):
            has_global_batch = getattr(config.training, upstream.GLOBAL_BATCH) > 0
            micro_batches = self.gradient_accumulation_steps if has_global_batch else 0
            self.dataloader.configure(micro_batches, self.num_pp_microbatches)
            self.gradient_accumulation_steps = max(micro_batches // self.replicas, 1)
        pass_tokens = upstream.local_tokens(config) * self.data_parallel[1]
        self.dataloader.batch_tokens = pass_tokens // self.num_pp_microbatches
        self.dataloader.plan_start = 0, 0, self.step_tokens

    def on_process_group(self) -> None:
        self.rollbacks = Rollbacks()
        self.ft_manager = self.config.fault_tolerance.build()
        self.group = new_group(STORAGE_TIMEOUT)
        self.group.barrier()  # connects before any quorum, whose abort closes the connections that opened with it
        report_phase("joined")

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self.steps_to_replay = upstream.replayed_steps(self.config)

    def fsdp_modules(self) -> list[FSDPModule]:
        modules = (module for part in self.engine.model_parts for module in part.modules())
        return [module for module in modules if isinstance(module, FSDPModule)]

    def overlappable_units(self) -> list[list[Any]]:
        """Returns the parameters of each FSDP unit whose gradients can cross replicas during a backward pass."""
        # A pipeline runs an extra backward pass to infer shapes. An offloaded gradient has left the GPU by then.
        is_offloaded = upstream.get_field(self.config, "parallelism.fsdp_enable_cpu_offloading")
        if self.engine.parallelism_context.pp_enabled or is_offloaded:
            return []
        return [unit for part in self.engine.model_parts for unit in fsdp_unit_parameters(part)]

    def heal_count(self) -> int:
        return self.manager.heals if self.manager else 0

    @property
    def manager(self) -> SyncManager | None:
        return self.ft_manager.manager if self.ft_manager.enabled else None

    @property
    def batches_per_step(self) -> int:
        return int(self.gradient_accumulation_steps * self.num_pp_microbatches)

    @property
    def step_tokens(self) -> int:
        """The tokens that all replicas train in one step if none is absent."""
        loader = self.dataloader
        if isinstance(loader, MicroBatchLoader):
            return loader.micro_batches * loader.batches_each * loader.batch_tokens
        return self.replicas * self.batches_per_step * loader.batch_tokens

    def resume_token_count(self) -> None:
        """Continues the token count of a loaded checkpoint, which may have another global batch, or no count."""
        loader = self.dataloader
        planned = loader.planned_tokens(self.step)
        if not loader.tokens:
            trained = loader.totals().trained * loader.batch_tokens
            total = trained or planned
            loader.tokens.update({replica: (total + replica) // self.replicas for replica in range(self.replicas)})
            planned = total  # the replica counts of the earlier jobs are unknown
        loader.plan_start = self.step, planned, self.step_tokens

    @property
    def data_parallel(self) -> tuple[int, int]:
        """The data-parallel rank and degree inside the replica."""
        if not self.engine.parallelism_context.dp_enabled:
            return 0, 1
        mesh = self.engine.parallelism_context.get_mesh(upstream.DATA_MESH)
        return mesh.get_local_rank(), mesh.size()

    def outlook(self) -> Outlook:
        """Returns what lies ahead of this replica. All ranks call it together.

        The data of a replica ends with that of its first rank to run out.
        """
        end = None
        if not upstream.repeats(self.config.dataloader):
            ends = self.group.gather(self.dataloader.find_end(self.batches_per_step))
            end = min(filter(None, ends), default=None)
        return Outlook(self.config.training.steps - self.step - self.interval, self.batches_per_step, end)

    def has_data(self) -> bool:
        """Returns whether all ranks have the batches of another step."""
        return self.outlook().end is None

    @property
    def all_have_data(self) -> bool:
        """Whether no replica sits out this step. Without a backlog, each has confirmed that in the last commit."""
        return upstream.repeats(self.config.dataloader) or not self.dataloader.backlog

    @property
    def is_skipped(self) -> bool:
        """Whether a rollback has left the data of this step out, so that it makes no update."""
        return self.rollbacks.skips(self.step)

    def is_idle(self) -> bool:
        """Returns whether this replica sits out a step, because the last batches of the data are with its peers."""
        return self.dataloader.may_run_dry and not self.has_data()

    @property
    def interval(self) -> int:
        """The number of training steps between two sync steps."""
        return 1 if self.sync is None else SyncView(self.sync).interval

    def set_schedules(self, step: int) -> None:
        """Sets the learning rates and their schedules to those after this training step."""
        schedules = self.engine.optim.lr_schedulers
        schedules.load_state_dict({"last_epoch": step})
        for schedule in schedules:
            for group, rate in zip(schedule.optimizer.param_groups, schedule.get_last_lr(), strict=True):
                group["lr"] = rate
