"""torchtitan 0.3.0's trainer as one replica of a torchft training.

It extends the stock trainer, because the one in torchtitan's torchft experiment ignores parts of the config, such as
the chunked loss and the overrides. titan_config.py prepares its config.

An *interval* is what lies between two synchronisations: `sync_steps / num_fragments` steps for DiLoCo,
`sync_steps` for local SGD, one step in per-step mode.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import slurm_ft.train.titan_cpu as titan_cpu  # before anything else of torchtitan

# ruff: isort: split
import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.config import Configurable
from torchtitan.distributed import utils as dist_utils
from torchtitan.trainer import Trainer as StockTrainer

from slurm_ft.errors import UsageError
from slurm_ft.train import ft, titan_state, titan_sync
from slurm_ft.train.kept.state import fragments
from slurm_ft.train.progress import report, report_again, report_phase
from slurm_ft.train.titan_data import ReplicaLoader
from slurm_ft.train.titan_parts import FTManager
from slurm_ft.train.titan_state import TrainerPlace, is_over, model_state
from slurm_ft.train.titan_storage import ResumePoint, Storage

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.05
SYNC_PAUSE = 1.0
"""Seconds between two rounds of tries to synchronise where there is nothing else to do."""
STORAGE_TIMEOUT = timedelta(hours=2)
"""How long the ranks of a replica wait for the slowest one to read or write a checkpoint."""


@dataclass(kw_only=True, slots=True)
class _ReplicaData(Configurable.Config):  # type: ignore[misc]
    """Stands in for the loader's config while the stock trainer is built, and shards the data over the replicas."""

    loader: Any
    replica: int
    replicas: int

    def to_dict(self) -> Any:
        return self.loader.to_dict()

    def build(self, *, dp_rank: int, dp_world_size: int, **arguments: Any) -> ReplicaLoader:
        arguments["snapshot_every_n_steps"] = 1  # any step can be a sync step

        def shard(index: int, shards: int) -> Any:
            rank, ranks = index * dp_world_size + dp_rank, shards * dp_world_size
            return self.loader.build(dp_rank=rank, dp_world_size=ranks, **arguments)

        name = f"{self.loader._owner.__name__}({self.loader.dataset})"
        return ReplicaLoader(shard, name, self.replica, self.replicas)


class Trainer(StockTrainer):  # type: ignore[misc]
    """torchtitan's trainer with a loop for replicas.

    It synchronises again, with whoever is left, when a synchronisation failed (local_sgd.py); when that fails too, the
    interval is trained again. So the steps of a run that ends well are all committed, and a run without enough
    replicas waits instead of counting idle steps. A replica that starts late asks for the quorum at once, not after an
    interval whose work is thrown away. One that starts after the run's end stops.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(StockTrainer.Config):  # type: ignore[misc]
        fault_tolerance: FTManager.Config = field(default_factory=FTManager.Config)

    step: int
    replicas: int
    dataloader: ReplicaLoader

    def __init__(self, config: Config) -> None:
        self.place = TrainerPlace.of(os.environ)
        self._heals_seen = 0
        self._syncs_seen = 0
        self._logged: float | None = None
        self._late = False
        """It came into a running training, and has committed nothing yet."""
        self._data_ended = self._warm = False
        self._build(config)
        self._committed_step = 0
        self._first_step = 0
        self._heals_before_sync = 0
        self._peers_were_at = 0
        self._found_nobody = False
        self._quorum_told = -1
        self._sync: Any = None
        self._keeping: titan_state.Keeping
        self._storage = Storage(self)
        self._show = self.metrics_processor.log
        self.metrics_processor.log = self._log_and_remember

    def _build(self, config: Config) -> None:
        """Build the stock trainer with this replica's share of the data and of the global batch."""
        tolerance, training = config.fault_tolerance, config.training
        replica, self.replicas = (tolerance.replica_id, tolerance.group_size) if tolerance.enable else (0, 1)
        data = config.dataloader = _ReplicaData(loader=config.dataloader, replica=replica, replicas=self.replicas)
        global_batch = training.global_batch_size
        if global_batch > 0:
            training.global_batch_size //= self.replicas
            logger.info("each replica trains %d of the global batch of %d", training.global_batch_size, global_batch)
        super().__init__(config)
        config.dataloader, training.global_batch_size = data.loader, global_batch
        if self.parallel_dims.pp_enabled:
            titan_cpu.accept_microbatches(self.pp_schedule)
        if not titan_cpu.has_accelerator():
            for module in self._fsdp_modules():
                module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale within a reduction
        for optimizer in self.optimizers:
            titan_state.create_optimizer_state(optimizer)
        self.peer_state = titan_state.PeerState(self.model_parts, self.optimizers, self.lr_schedulers, self)
        if self.manager is not None:
            self.manager.register_state_dict_fn("titan", self.peer_state.load, self.peer_state.give)
            self.manager.attach(self)

    def init_distributed(self) -> Any:
        dimensions = super().init_distributed()
        self.ft_manager = self.config.fault_tolerance.build()
        self._ranks = dist.new_group(timeout=STORAGE_TIMEOUT) if self.place.ranks > 1 else None
        report_phase("joined")
        return dimensions

    def _fsdp_modules(self) -> list[FSDPModule]:
        return [module for part in self.model_parts for module in part.modules() if isinstance(module, FSDPModule)]

    def _log_and_remember(self, step: int, global_avg_loss: float, *rest: Any, **named: Any) -> None:
        loss = float(global_avg_loss)
        if self.parallel_dims.pp_enabled:  # rank 0 reports for the replica, and only the last stage has the loss
            own = torch.tensor(loss * self.pp_has_last_stage, device=self.device)
            loss = float(dist_utils.dist_sum(own, self.parallel_dims.get_mesh("pp")))
        if self._heals() > self._heals_seen:
            logger.info("healed from a peer at step %d", step)
            return  # the step that ended in healing had the loss of weights that are gone
        self._logged = loss
        extra = named["extra_metrics"]
        extra["lr"] = next(value for name, value in extra.items() if name.startswith("lr/"))
        if not self._late:  # its step may still turn out to be another one, and curves would begin again
            self._show(step, global_avg_loss, *rest, **named)

    def _heals(self) -> int:
        return self.manager.heals if self.manager else 0

    @property
    def manager(self) -> titan_sync.Manager | None:
        return self.ft_manager.manager if self.ft_manager.enabled else None

    @property
    def batches_per_step(self) -> int:
        return int(self.gradient_accumulation_steps * self.num_pipeline_parallel_microbatches)

    @property
    def data_parallel(self) -> tuple[int, int]:
        """The data-parallel rank and degree inside the replica."""
        if not self.parallel_dims.dp_enabled:
            return 0, 1
        mesh = self.parallel_dims.get_mesh("batch")
        return mesh.get_local_rank(), mesh.size()

    # -- agreement between the ranks of the replica

    def of_rank_0(self, find_out: Callable[[], Any]) -> str:
        """Returns rank 0's result of `find_out`, as text, on all ranks."""
        result = str(find_out()).encode() if self.place.rank == 0 else b""
        if self._ranks is None or not (size := self._maximum([len(result)])[0]):
            return result.decode()
        return bytes(self._maximum(list(result) or [0] * size)).decode()

    def on_any_rank(self, condition: bool) -> bool:
        return bool(self._maximum([int(condition)])[0])

    def meet_ranks(self) -> None:
        self._maximum([0])

    def _maximum(self, values: list[int]) -> list[int]:
        if self._ranks is None:
            return values
        tensor = torch.tensor(values, device=self.device)
        dist.all_reduce(tensor, dist.ReduceOp.MAX, self._ranks)
        return list(tensor.tolist())

    def has_data(self) -> bool:
        """Returns whether all ranks have the batches of another step."""
        if getattr(self.config.dataloader, "infinite", False):
            return True
        return not self.on_any_rank(not self.dataloader.has(self.batches_per_step))

    # -- start

    def _start(self) -> str:
        """How this replica starts: `together` with others, `late` into a running training, or when the run
        is `over`. Rank 0 of the replica finds out; the others follow it."""
        if self.manager is None:
            return "together"
        start, _, step = self.of_rank_0(self._look_around).partition(" ")
        self._peers_were_at = int(step or 0)
        return start

    def _look_around(self) -> str:
        began = time.monotonic()
        while True:
            if is_over(self.place, self.config.training.steps):
                return "over"
            looked = time.monotonic() - began
            view = ft.view_lighthouse(ft.lighthouse_url())
            if view is None:
                return "together"
            # One that trained a moment ago may have died with this replica's former self.
            heard = view.heard(min(looked, ft.FRESH_SECONDS))
            if heard:
                return f"late {max(view.members[name] for name in heard)}"
            waited = looked > self.config.fault_tolerance.gather_s
            if not view.training and (len(view.replicas) >= self.place.replicas or waited):
                return "together"
            time.sleep(POLL_SECONDS)

    def _passed(self) -> bool:
        """Whether peers have synchronised without this replica since the state that it goes on from: then its own
        work since is lost, and the sooner it asks for theirs the better."""
        manager = self.manager
        if manager is None:
            return False

        def behind() -> bool:
            view = ft.view_lighthouse(ft.lighthouse_url())
            return view is not None and any(view.members[name] > manager.current_step() for name in view.training)

        return self.of_rank_0(behind) == "True"

    @property
    def interval(self) -> int:
        """Steps from one synchronisation to the next."""
        return int(getattr(self._sync, "_sync_every", 1))

    @property
    def _boundary(self) -> int:
        """The step at which the interval that is going on has begun, or would have."""
        return self.step - self.step % self.interval

    @property
    def _boundary_before(self) -> int:
        """The step at which the interval has begun whose synchronisation is under way, or was just now."""
        return (self.step - 1) // self.interval * self.interval

    def _enter_interval(self) -> None:
        """Have the synchronisation go on from this step. It is a boundary, but for a late joiner that found nobody; one
        that is where its reduction should have begun already (a long `fragment_sync_delay`) does the interval's steps
        again, or it would have reduced nothing at the boundary."""
        if self._sync is None or self.step >= self.config.training.steps:
            return
        delay = int(getattr(self._sync, "_fragment_sync_delay", 0))
        if self.step % self.interval >= self.interval - delay:
            self.step = self._boundary
            self._set_schedules(self.step)
        self._sync._local_step = self.step % self.interval

    def _join_at_next_sync(self) -> None:
        """After one step rather than an interval whose work would be thrown away."""
        if self._sync is not None:
            delay = int(getattr(self._sync, "_fragment_sync_delay", 0))
            self._sync._local_step = max(self.interval - delay - 1, 0)

    # -- loop

    def train(self) -> None:
        """Train to the last step. Returns when it is committed, or when the run turns out to be over."""
        start = self._start()
        if start == "over":
            logger.info("another replica has finished the run; nothing is left to do")
            return
        with contextlib.ExitStack() as stack:
            self._sync = stack.enter_context(titan_sync.connect(self))
            self._keeping = titan_state.Keeping(self)
            newest = self._storage.newest()
            restored = self._keeping.restore(newest.step)
            if restored and start == "late" and not self._passed():
                start = "together"  # it takes up its own work where it was
            # A late replica heals from a peer, except in the first sync step: there it needs the initial weights.
            if not restored and (start == "together" or newest.step <= 0):
                self._load(newest)
            self.dataloader.has(1)  # opens the dataset before peers wait for this replica
            logger.info("training starts at step %d, %s", self.step + 1, start)
            leaf = f"replica_{self.place.replica}" if self.place.fault_tolerant else ""
            profiler = stack.enter_context(
                self.config.profiler.build(global_step=self.step, base_folder=self.config.dump_folder, leaf_folder=leaf)
            )
            if start == "late":
                self._join_at_next_sync()
            finished = self._loop(start, profiler)
        if finished:
            self._finish()
        self._storage.wait()
        self.meet_ranks()  # rank 0 serves the replica's store, and must not leave first

    def _load(self, point: ResumePoint) -> None:
        self._keeping.kept.begin()
        self._keeping.pending = False
        if not self._storage.load(point) or not self.step:
            return
        logger.info("resumed from the save of step %d", self.step)
        report_phase("healed", source="disk", step=self.step)
        self._enter_interval()
        self._set_schedules(self.step)
        self._committed_step = self.step
        self._first_step = self._boundary - (self.manager.current_step() if self.manager else 0) * self.interval

    def _resume(self) -> bool:
        """Load the newest checkpoint, after no peer had a state to heal from. Returns whether there was one."""
        newest = self._storage.newest()
        if newest.step < max(self.step, 1):
            return False
        self._load(newest)
        return True

    def should_continue_training(self) -> bool:
        return bool(super().should_continue_training()) and not self._data_ended

    def _loop(self, start: str, profiler: Any) -> bool:
        """Returns whether this replica holds the final model."""
        batches = self.batch_generator(self.dataloader)
        self._late = start == "late"
        while self.should_continue_training():
            self.step += 1
            self.gc_handler.run(self.step)
            try:
                if self._keeping.pending:
                    self._keeping.finish_pending()
                else:
                    self.train_step(batches)
            except DataloaderExhaustedError:
                hint = "give it more data, or set dataloader.infinite"
                raise UsageError(f"the dataset has no batch for step {self.step}", hint) from None
            if self._settle():
                if self._left_behind():
                    logger.info("another replica has finished the run; this one stops at step %d", self.step)
                    return False
                if self.manager is not None and self.manager.committed:
                    self._late = False  # before that nobody knows whether there is somebody to heal from
            self._keeping.settled()
            self.step -= self._keeping.pending  # the loop counts it again
            profiler.step()
        return True

    def _not_committed(self) -> None:
        """Go back over what was not committed, or where nothing can be gone back over ask again."""
        if self._sync is None or fragments(self._sync):
            if self._heals() > self._heals_before_sync:
                self._committed_step = self._boundary_before  # what was healed is now where its donor goes back to
            logger.warning("step %d was not committed; back to step %d", self.step, self._committed_step)
            self.step = self._committed_step
            if len(fragments(self._sync)) <= 1:  # otherwise the other fragments keep what they learned from this data
                self.dataloader.rewind()
            self._enter_interval()
            return
        # Local SGD goes back to nothing. The same synchronisation is tried again, and nothing trained on top of it.
        logger.warning("step %d was not committed; it is tried again", self.step)
        self._sync._local_step = self.interval - 1
        self._keeping.pending = True
        report_again()
        time.sleep(SYNC_PAUSE)

    def _left_behind(self) -> bool:
        """Whether the others have finished the run: asked when a synchronisation could not be committed, and
        when a late joiner found nobody to heal from."""
        manager = self.manager
        assert manager is not None
        if manager.committed and not self._found_nobody:
            return False
        steps = self.config.training.steps
        return self.of_rank_0(lambda: str(is_over(self.place, steps))) == "True"

    def train_step(self, data_iterator: Any) -> None:
        """One step, its synchronisation included; reports it."""
        self._logged = None
        report(self.step)  # a commit that comes in this step is of this step
        super().train_step(data_iterator)
        self._sync_if_last()
        heals = self._heals()
        healed, self._heals_seen = heals > self._heals_seen, heals
        # After healing the step is the donor's, and the loss was still that of our own weights.
        report(self.step, None if healed else self._logged, self._tokens(), "train")

    def _sync_if_last(self) -> None:
        """Cut the interval short when the steps or the data end inside it."""
        manager = self.manager
        if manager is None or manager.syncs > self._syncs_seen:
            return
        if self.step >= self.config.training.steps or not self.has_data():
            while manager.syncs == self._syncs_seen:
                self._sync._step_post_hook(self.optimizers, (), {})

    def _tokens(self) -> int:
        """Tokens trained by this replica, all its data-parallel ranks together."""
        return int(self.ntokens_seen * self.data_parallel[1])

    def _settle(self) -> bool:
        """After a step: keep what was committed, go back over what was not. True after a synchronisation."""
        manager = self.manager
        if manager is None:
            self.dataloader.commit({0: self.dataloader.position()})
            self._after_commit(not self.has_data())
            return False
        if manager.syncs == self._syncs_seen:
            return False
        self._syncs_seen = manager.syncs
        resumed = False
        if manager.committed:
            nobody = self._late and self.of_rank_0(lambda: not self._heals()) == "True"
            self._found_nobody = nobody
            resumed = nobody and self._resume()
            if not resumed and not manager.data_ended:
                # Peers that were ahead and had nothing to give have begun again too, and trained as little. Those of
                # which no second quorum was seen may have been in their first interval, and count as if they were.
                self._align(nobody and self._peers_were_at >= manager.current_step())
                self.step = min(self.step, self.config.training.steps)
                self._enter_interval()
            self._heals_before_sync = self._heals()
            self._committed_step = self.step
        else:
            self._not_committed()
        # A donor hands over its schedule before or after it has stepped it; the step itself is the truth.
        self._set_schedules(self.step)
        if manager.committed:
            self._tell_checksum()
            if not resumed:
                self._after_commit(manager.data_ended)
        return True

    def _align(self, begun_again: bool) -> None:
        """Count steps as the peers of this commit do: a late joiner of the very first synchronisation has trained
        fewer, was not healed, and would end later than the others. Where all have begun again at once nobody has
        trained an interval."""
        assert self.manager is not None
        synchronised = self.manager.current_step()
        trained = synchronised * self.interval
        alone = self.manager.num_participants() == 1
        healed = self._heals() > self._heals_before_sync
        if healed and synchronised > 1:
            # One that tried again may have got the state of a donor at the begin of its reduction, before the boundary.
            self.step = self._boundary_before + self.interval
        if self._sync is None or alone or begun_again or healed:
            self._first_step = self._boundary - trained
        else:
            self.step = self._first_step + trained

    def _tell_checksum(self) -> None:
        """At the first commit after a quorum change: one line by which replicas can be compared."""
        assert self.manager is not None
        if self.manager._quorum_id == self._quorum_told:
            return
        self._quorum_told = self.manager._quorum_id
        states = model_state(self.model_parts)
        total = sum(float(tensor.double().sum()) for state in states for tensor in state.values())
        rate = self.lr_schedulers.schedulers[0].get_last_lr()[0]
        text = "quorum %d: step %d committed, learning rate %.6g, sum of weights %.9f"
        logger.info(text, self._quorum_told, self.step, rate, total)

    @property
    def _last_interval(self) -> range:
        """The steps of the last commit. What the config schedules for one of them happens when replicas are equal."""
        return range(self._boundary_before + 1, self.step + 1)

    def _after_commit(self, data_ended: bool) -> None:
        if not self._warm:  # compilation is over
            self._warm = True
            dist_utils.set_pg_timeouts(timedelta(seconds=self.config.comm.train_timeout_seconds), self.parallel_dims)
        self._data_ended = data_ended
        if self.should_continue_training():
            self._storage.save_if_due(self._last_interval)
            self._validate_if_due()

    def _validate_if_due(self) -> None:
        if self.config.validator.enable and any(map(self.validator.should_validate, self._last_interval)):
            report_phase("eval")
            self.validator.validate(self.model_parts, self.step)
            for module in self._fsdp_modules():
                module.reshard()  # without a backward pass some stay gathered, and peers and checkpoints need shards
            report_phase("train")

    def _set_schedules(self, step: int) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # torch's, about get_lr() outside of step()
            self.lr_schedulers.load_state_dict({"last_epoch": step})
        for schedule in self.lr_schedulers:
            for group, rate in zip(schedule.optimizer.param_groups, schedule.get_last_lr(), strict=True):
                group["lr"] = rate

    # -- end

    def _finish(self) -> None:
        if self.step < self.config.training.steps:
            logger.warning("the dataset ended at step %d of %d", self.step, self.config.training.steps)
        self._keeping.kept.begin()
        for fragment in fragments(self._sync):
            fragment.restore_parameters()  # with several fragments, only the shared weights are equal on all replicas
        self._validate_if_due()
        self._storage.finish()
        self._keeping.kept.close()

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)
