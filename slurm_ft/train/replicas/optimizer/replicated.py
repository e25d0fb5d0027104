"""An optimizer wrapper that makes all replicas train one model, with DDP or FSDP inside each replica.

    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

    model = DistributedDataParallel(model)                 # or fully_shard(model)
    optimizer = ReplicatedOptimizer(model, torch.optim.AdamW(model.parameters()))
    loader = GlobalBatchLoader(data, 32, optimizer)
    for step in optimizer.steps(total):
        ...

In each training step, every rank joins a quorum, averages its gradients with the same rank of the other replicas, and
votes, so that either all ranks of a replica apply the step or none does. A replica that is behind receives a peer's
state. sync_step.py takes that step, and plain_step.py replaces it where there is no Lighthouse.
"""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torchft
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.train.patches.training_loop import UnscaledByScaler, observe_grad_scalers
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer import accumulation, early_end, schedulers
from slurm_ft.train.replicas.optimizer.checkpoint_folder import CheckpointFolder
from slurm_ft.train.replicas.optimizer.checkpoints import OptimizerCheckpoints
from slurm_ft.train.replicas.optimizer.cuda_graphs import GraphGuard
from slurm_ft.train.replicas.optimizer.loop import Loop
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.optimizers import ONE_WRAPPER, OptimizerList
from slurm_ft.train.replicas.optimizer.plain_step import LoneManager, PlainStep, require_only_replica
from slurm_ft.train.replicas.optimizer.saving import Save
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.step import Step, StepPhase
from slurm_ft.train.replicas.optimizer.sync_step import SyncStep
from slurm_ft.train.replicas.optimizer.unsaved_state import BestFiles, StepReads
from slurm_ft.train.runtime import managers, refusal
from slurm_ft.train.runtime.communication.address import own_address, state_address
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.state.shards import State, Stateful
from slurm_ft.util.debug_log import debug
from slurm_ft.util.files import absolute

GROUPS = {"cpu": torchft.ProcessGroupGloo, "cuda": torchft.ProcessGroupNCCL, "xpu": torchft.ProcessGroupXCCL}
"""The process group class that connects the replicas, by device type."""
LOOP_KEY = "slurm_ft"
"""The key of the step, data position and loss scale in `state_dict()`. torch's optimizers ignore it."""


class ReplicatedOptimizer(UnscaledByScaler, torchft.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer so that all replicas step together, with averaged gradients.

    Under plain `python` or torchrun, there are no replicas, and the optimizer takes ordinary steps.

    Args:
        model: The model, already on its device and wrapped in DDP or FSDP.
        optimizer: An optimizer over the model's parameters, or a list of optimizers that step together.
        extra: Other training state by name, such as an EMA: dicts, and objects with `state_dict` and `load_state_dict`.
            torch's schedulers that are built on these optimizers are included without being listed.
        manager: A torchft Manager. By default, one is created from the rank's environment variables.
        restores_data: Whether the script's data continues after a resume by itself, for example because it follows
            from the step. Otherwise `steps` refuses a new training that has neither a data position nor seeded batches.
        clips_average: Whether torch's `clip_grad_norm_`, `clip_grad_value_` and `get_total_norm` first average the
            gradients across replicas, after which the step can have no further backward pass. If False, they see this
            replica's own gradient until `average_gradients` is called.

    Raises:
        UsageError: The replica has several ranks but the model uses neither DDP nor FSDP, several replicas have no
            Lighthouse, or the process already has a ReplicatedOptimizer.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        extra: Mapping[str, Stateful | dict[str, Any]] | None = None,
        manager: Manager | None = None,
        *,
        restores_data: bool = False,
        clips_average: bool = True,
    ) -> None:
        _check_data_parallel(model)
        _check_only_instance(manager)
        optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
        if not optimizers:
            raise UsageError("the list of optimizers is empty: pass at least one")
        state = ReplicatedState(model, optimizers, dict(extra or {}))
        chosen: Any = manager or _default_manager(state.device().type)
        wrapped = optimizers[0] if len(optimizers) == 1 else OptimizerList(optimizers)
        super().__init__(chosen, wrapped)
        self.model = model
        self._checkpoints = OptimizerCheckpoints(chosen, state)
        kind = PlainStep if isinstance(chosen, LoneManager) else SyncStep
        self.sync: Step = kind(chosen, state, MissedEnd(chosen, self._checkpoints.load))
        self.sync.script_restores_data = restores_data
        may_have_peers = manager is not None or RankInfo.from_environ().replicas > 1
        if clips_average and may_have_peers:
            self.sync.order.watch_clipping()
        self._graph_guard = GraphGuard()
        self._folder = CheckpointFolder()
        self._step_reads = StepReads(state, has_own_manager=manager is not None)
        self._update_distances = accumulation.UpdateDistances()
        self._best_files = BestFiles(state)
        managers.replicated_optimizers.add(self)
        observe_grad_scalers(_before_scale, _before_unscale, _after_scaler_step)

    def __getattr__(self, name: str) -> Any:
        """Forwards to the wrapped optimizer, for torch's schedulers and hooks."""
        if name == "optim":  # not set yet; avoid infinite recursion
            raise AttributeError(name)
        return getattr(self.optim, name)

    @property
    def manager(self) -> Any:
        """The torchft Manager."""
        self._step_reads.stop()  # the script may ask it for the step
        return self._shown_manager

    @manager.setter
    def manager(self, manager: Any) -> None:
        self._shown_manager = manager

    @property
    def extra(self) -> dict[str, Any]:
        """Other training state by name, which is sent to restarted replicas and written to checkpoints."""
        return self.sync.state.declared

    @extra.setter
    def extra(self, extra: dict[str, Any]) -> None:
        self.sync.state.extra = extra

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group to the wrapped optimizer, unless a heal or a resume has already restored it."""
        parameters = param_group["params"]
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        added = {entry[1] if isinstance(entry, tuple) else entry for entry in parameters}  # they may have names
        if added and any(set(group["params"]) == added for group in self.param_groups):
            return
        self.optim.add_param_group(param_group | {"params": parameters})

    def current_step(self) -> int:
        """Returns the number of committed training steps. Base the loop counter and the data position on it."""
        self._step_reads.on_read()
        return self.sync.current_step()

    def steps(
        self,
        total: int,
        *,
        folder: str | os.PathLike[str] | None = None,
        seed: int | None = None,
        rank: int | None = None,
    ) -> Iterator[int]:
        """Resumes from the run's newest checkpoint, and returns the numbers of the remaining training steps.

        Call `step` once in each iteration. If that fails, its number comes again. A restarted replica skips numbers.

        Between two iterations, the loop reports the step and writes the checkpoints that are due: every 30 minutes and
        at a stop, of which it keeps two. A script's own `on_save` replaces that. After the last step, it writes the
        final model. After a `break` or `return`, it does so when the script exits with code 0. A finished run trains on
        only if `total` is higher. With nothing to train, a changed script or another training's model ends the run.

        Args:
            total: The step at which the training ends.
            folder: The directory or URL for the checkpoints. Defaults to `checkpoints` in the run folder, or without
                slurm-ft in the working directory.
            seed: If given, each iteration begins by seeding torch, numpy and Python from it, the step and the data
                parallel rank. Batches that are drawn from these global generators then do not repeat after a restart.
            rank: That rank, counted across replicas. By default, it is taken from the model's DDP or FSDP.

        Raises:
            UsageError: The script has a second loop, or has not loaded a checkpoint that is in its own format.
        """
        if self.sync.loop_total is not None:
            raise UsageError(
                "optimizer.steps() was called twice, but it covers the whole training",
                "use one loop over all steps, and a new --run-dir if the first loop has written a final model; see "
                "`slurm-ft docs replicas epochs-with-a-scheduler`",
            )
        loop = Loop(self, total, seed, rank)
        self.sync.loop_total = int(total)
        if folder is not None:
            self._folder.path = absolute(os.fspath(folder))
        self.sync.is_seeded = seed is not None
        self._step_reads.stop()
        loop.resume()
        return loop.iterate(self._folder, self._best_files, self._save_after_early_end)

    # -- training step

    def _check_outside_loader(self, method: str) -> None:
        if self.sync.state.buffers is not None:
            raise UsageError(
                f"{method}() was called before GlobalBatchLoader had yielded all micro-batches of the step: run only "
                "the forward and backward pass inside `for batch in loader`, and call optimizer.step() after that loop"
            )

    def _parameters(self) -> Iterator[torch.Tensor]:
        for group in self.param_groups:
            yield from group["params"]

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Resets the gradients, like `torch.optim.Optimizer.zero_grad`."""
        self._check_outside_loader("zero_grad")
        self.optim.zero_grad(set_to_none)
        self.sync.order.on_zero_grad()

    def step(self, closure: None = None) -> bool:
        """Averages the gradients across replicas, and applies them if the step commits.

        Args:
            closure: Must be None.

        Returns:
            Whether the step committed. After False, as when a replica was lost, continue with the next batch.

        Raises:
            UsageError: A closure was passed, the backward pass came too late, the replicas' learning rates differ, the
                script accumulates gradients over several loops of a GlobalBatchLoader, or DiLoCo uses the Manager.
            FloatingPointError: This replica's gradient was not finite 20 times in a row.
        """
        if closure is not None:
            raise UsageError("ReplicatedOptimizer does not support closures: call step() without one")
        self._check_outside_loader("step")
        self._check_only_synchronizer()
        self.sync.order.check_before_step()
        if not self.sync.is_concluded:
            self.sync.average()
        committed = self.sync.phase is StepPhase.COMMITTED
        if committed:
            self._step_reads.on_commit()
            self._check_schedule()
            self._check_accumulation()
        if self.sync.applies and not self.sync.is_skipped:
            self.sync.check_averaged()
            may_discard_gradients = isinstance(self.sync, SyncStep) or self.sync.global_batch
            if may_discard_gradients:
                self._graph_guard.before_update(self._parameters())
            self.optim.step()
        self.sync.finish()
        return committed

    def _check_only_synchronizer(self) -> None:
        """DiLoCo's commits on the same Manager would count as training steps, which the loop then leaves out."""
        if isinstance(self.sync, SyncStep) and self.sync.manager.interval is not None:
            raise UsageError(
                "ReplicatedOptimizer averages in every step, and cannot share its Manager with DiLoCo or LocalSGD",
                "step the inner optimizer itself; see `slurm-ft docs replicas diloco`",
            )

    def _check_schedule(self) -> None:
        state = self.sync.state
        resumed_at = state.rates.add(self.sync.current_step(), state.learning_rate())
        if resumed_at is not None:
            refusal.refuse(schedulers.STARTED_OVER.format(resumed_at), schedulers.STARTED_OVER_HINT)

    def _check_accumulation(self) -> None:
        if not self.sync.global_batch or not self.sync.state.is_checked:
            return
        if distance := self._update_distances.add(self.sync.current_step()):
            refusal.raise_and_end_run(accumulation.CAUSE.format(distance), accumulation.HINT)

    def average_gradients(self) -> None:
        """Averages the gradients across replicas ahead of `step`, for code of your own that reads or changes them.

        torch's clipping functions and a GradScaler need no such call.
        """
        self._check_outside_loader("average_gradients")
        if self.sync.is_concluded:
            were_averaged_implicitly = self.sync.global_batch or self.sync.unscaled or self.sync.order.clip_has_averaged
            if were_averaged_implicitly:
                return
            self.sync.finish()  # the script skipped step(), as it did in all replicas since their averages are equal
        self.sync.average()
        self.sync.order.on_averaged()

    def average_metrics(self, **values: float | torch.Tensor) -> Mapping[str, float]:
        """Averages numbers across replicas along with this step's gradients. Call it next to the backward pass.

        Args:
            **values: One number for each name. With several micro-batches, call it for each.

        Returns:
            A mapping that has each name's mean once `step` has returned True. The mean covers the calls in this rank
            and in the same rank of the other replicas. All calls return the same object.

        Raises:
            UsageError: The gradients of this step have already been averaged.
        """
        self.sync.order.end_skipped_step()
        is_outside_loader = self.sync.global_batch and self.sync.state.buffers is None
        if self.sync.is_concluded or is_outside_loader:
            raise UsageError(
                "average_metrics() was called after the gradients had been averaged",
                "call it next to backward() and before any clipping, and read its result after step()",
            )
        self.sync.metrics.add(values)
        return self.sync.metrics.means

    # -- checkpoints

    def state_dict(self) -> State:
        """Returns the wrapped optimizer's state with the step, data position, loss scale, the schedulers outside
        `extra` and the numbers and texts of the dicts in it, for a script's own checkpoints.

        Raises:
            UsageError: This replica has restarted, and has its peers' step but not their optimizer state yet.
        """
        preview = self.sync.active_preview()
        if preview is not None and preview.shown:
            raise UsageError(
                f"this restarted replica does not have the state of step {preview.step} yet: write checkpoints "
                "after optimizer.step() has returned True, or use optimizer.save()"
            )
        state = self.sync.state
        loop = state.loop_state() | {"torchft": self.sync.manager.state_dict(), "dicts": state.encoded_dicts()}
        return {**self.optim.state_dict(), LOOP_KEY: json.dumps(loop)}

    def load_state_dict(self, state_dict: State) -> None:
        """Resumes from a script's own checkpoint.

        Args:
            state_dict: The result of `state_dict`. That of a plain optimizer lacks the step, which causes a warning.
        """
        self._undo_preview()
        self.optim.load_state_dict({key: value for key, value in state_dict.items() if key != LOOP_KEY})
        if LOOP_KEY in state_dict:
            loop = json.loads(state_dict[LOOP_KEY])
            self.sync.manager.load_state_dict(loop["torchft"])
            self.sync.state.load_loop_state(loop)
            self.sync.state.load_dicts(loop.get("dicts", {}))
            self._after_load()
        elif not self.sync.manager.current_step():
            message = "this state has no step, so current_step() and the data start at 0"
            warnings.warn(f"{message}: save the ReplicatedOptimizer's state_dict(), or use its save()", stacklevel=2)

    def _undo_preview(self) -> None:
        if self.sync.preview:
            self.sync.preview.undo()

    def _after_load(self) -> None:
        self.sync.state.was_loaded = True
        if self.sync.stream:  # the script may have looked at a batch before
            self.sync.stream.end_step([], rewind=True)

    def save(self, path: str | os.PathLike[str] | None = None, *, blocking: bool = True, final: bool = False) -> str:
        """Writes a checkpoint with torch.distributed.checkpoint.

        Call it in all ranks, between two training steps. Only one replica writes, since all are equal. With `blocking`,
        the others wait, and take over if it is lost. A state with NaN or infinity is not written, and is reported as a
        failed checkpoint.

        Args:
            path: The checkpoint's directory or URL. Defaults to `final` or `step-<step>` in the folder of `steps`.
            blocking: If False, returns once the state is copied to CPU memory, and writes it in the background.
            final: Whether the checkpoint is the final result of the training. With `blocking`, another replica then
                also takes over if the write fails. If replica 0 has missed the last steps, it returns with the state
                that its peers have written.

        Returns:
            The absolute path of the checkpoint.
        """
        self.sync.state.roll_back(final=False)
        if final:
            early_end.forget()
        before_write = None
        if path is not None:
            folder = absolute(os.fspath(path))
        elif final:
            folder = self._folder.final
            before_write = self._claim_final
        else:
            folder = self._folder.path_of(self.sync.current_step())
        if not final:
            self._best_files.check(folder)
        Save(self.sync, self._checkpoints, folder, blocking, final).run(before_write)
        return folder

    def _save_after_early_end(self) -> None:
        self.sync.state.roll_back(final=False)
        save = Save(self.sync, self._checkpoints, self._folder.final, blocking=True, final=True, is_implied=True)
        save.run(self._claim_final)

    def _claim_final(self) -> None:
        self._folder.claim_final(has_trained=self.sync.manager.syncs > 0)

    def write_own_state(self, folder: str) -> None:
        """Writes a checkpoint of this replica, whose weights differ from its peers'. It is not for scripts."""
        self.sync.state.roll_back(final=False)
        written = Future[bool]()
        self._checkpoints.write(folder, True, written)
        written.result()

    def load(self, path: str | os.PathLike[str]) -> None:
        """Resumes from a checkpoint. Call it in all ranks, before the first training step.

        Args:
            path: A checkpoint that `save` has written, possibly with another number of ranks, unless each had an
                optimizer state of its own. One without optimizer state causes a warning.
        """
        self._undo_preview()
        debug(f"loading {path}, which the script has chosen; a peer that is ahead replaces it")
        self._checkpoints.load(os.fspath(path))
        self._folder.loaded = absolute(os.fspath(path))
        self._after_load()


def _before_scale(scaler: Any) -> None:
    """Tells the optimizers of the GradScaler that is about to scale a loss."""
    for optimizer in managers.replicated_optimizers:
        if optimizer.sync.unscaled:  # the script skipped step(), for example because of the gradient's norm
            optimizer.sync.finish()
        if scaler.is_enabled():
            optimizer.sync.state.loss_scale.before_scale(scaler)


def _before_unscale(optimizer: Any) -> None:
    """Averages the gradients first, so that all replicas' scalers see the same overflow, and clipping the average."""
    if isinstance(optimizer, ReplicatedOptimizer):
        if not optimizer.sync.is_concluded:
            optimizer.average_gradients()
        optimizer.sync.unscaled = True


def _after_scaler_step(optimizer: Any) -> None:
    if isinstance(optimizer, ReplicatedOptimizer) and optimizer.sync.is_concluded:  # skipped for an overflow
        optimizer.sync.finish()


def _check_only_instance(manager: Manager | None) -> None:
    """Raises UsageError for a second wrapper that would step alongside the first. Their quorums would mix."""
    shares_manager = any(other.sync.manager is manager for other in managers.replicated_optimizers)
    # One that has voted may belong to an earlier training of this script.
    has_unused = any(not other.sync.manager.syncs for other in managers.replicated_optimizers)
    adds_second_manager = manager is None and has_unused and RankInfo.from_environ().replicas > 1
    if shares_manager or adds_second_manager:
        raise UsageError(f"this process already has a ReplicatedOptimizer: {ONE_WRAPPER}")


def _check_data_parallel(model: torch.nn.Module, environ: Mapping[str, str] = os.environ) -> None:
    """Raises UsageError if this replica has several ranks and the model uses neither DDP nor FSDP."""
    ranks = RankInfo.from_environ(environ).in_group().ranks
    wrapped = any(isinstance(part, (DistributedDataParallel, FullyShardedDataParallel)) for part in model.modules())
    if ranks <= 1 or wrapped:
        return
    if not any(isinstance(parameter, DTensor) for parameter in model.parameters()):
        raise UsageError(
            f"the {ranks} ranks of this replica do not share gradients, so each would train its own model: "
            "add `model = torch.nn.parallel.DistributedDataParallel(model)` before creating the optimizer"
        )


def _default_manager(device: str) -> Manager | LoneManager:
    """Creates a Manager if there is a Lighthouse, and otherwise a LoneManager for ordinary training."""
    if os.environ.get(env.LIGHTHOUSE):
        manager = make_manager(device)
        manager.receive_in_place()
        return manager
    require_only_replica()
    if RankInfo.from_environ().in_group().rank == 0:
        print("slurm-ft: there is no Lighthouse, so this is ordinary training without replicas", file=sys.stderr)
    return LoneManager()


def make_manager(device: str, environ: Mapping[str, str] = os.environ) -> Manager:
    """Creates a Manager for the device type `device` from the rank's environment, which must name a Lighthouse."""
    timeouts = default_timeouts(environ)
    limit = timedelta(seconds=timeouts.get("timeout", 60.0))
    group_limit = timedelta(seconds=timeouts.get("process_group", 60.0))
    info = RankInfo.from_environ(environ)
    transport = PeerTransport[Any](limit, host=state_address(environ))
    transport.trusted = True  # a script's state may have any type, such as a learning rate from NumPy
    return Manager(
        pg=GROUPS[device](timeout=group_limit),
        min_replica_size=info.min_replicas,
        load_state_dict=None,
        state_dict=None,
        init_sync=False,  # see SyncStep._adopt_initial_weights
        hostname=own_address(environ),
        replica_id=f"replica_{info.replica}",
        checkpoint_transport=transport,
    )
