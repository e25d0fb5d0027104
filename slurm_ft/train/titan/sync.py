"""What `titan` replicas exchange in a sync step: gradients or weights, buffers, and data positions."""

from __future__ import annotations

import contextlib
import hmac
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torch.distributed import ReduceOp
from torchtitan.experiments.torchft.manager import maybe_semi_sync_training

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.torchft_internals import ManagerView, fragments
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.replicas import manager as ft
from slurm_ft.train.replicas.healing.transport.wire import transport_key
from slurm_ft.train.replicas.local_sgd import retry_failed_syncs
from slurm_ft.train.runtime.progress import report
from slurm_ft.train.state.shards import local, module_buffers, parameters_of
from slurm_ft.train.titan.save_agreement import Agreement, Proposal, agree

if TYPE_CHECKING:
    from slurm_ft.train.titan.trainer import Trainer

SIGNATURE_BYTES = 32


class SyncManager(ft.Manager):
    """A Manager whose commits also cover the model's buffers and the data positions. Call `attach` before training."""

    checks_gradients = False  # the trainer does

    data_ended = False
    """Whether a replica of the last commit has no data for another step."""

    agreement = Agreement()
    """What the replicas of the last commit have agreed on a requested checkpoint."""

    def attach(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._key = transport_key()
        self.register_state_dict_fn("data", trainer.dataloader.load_state_dict, trainer.dataloader.state_dict)

    def on_healed(self) -> None:
        super().on_healed()
        report(self._trainer.step)  # attributes the next commit to the donor's training step

    @property
    def saving(self) -> bool:
        saver = local_saver()
        return bool(saver and saver.requested)

    def sum_across_replicas(self, tensor: torch.Tensor) -> torch.Tensor:
        """Sums `tensor` over the replicas, in place. A failure makes the next vote fail."""
        super().allreduce(tensor, reduce_op=ReduceOp.SUM).wait()
        return tensor

    def should_commit(self, *args: Any, **kwargs: Any) -> bool:
        trainer = self._trainer
        buffers = [local(buffer) for part in trainer.model_parts for buffer in module_buffers(part).values()]
        buffers = [torch.view_as_real(buffer) if buffer.is_complex() else buffer for buffer in buffers]
        total = _flatten([*buffers, torch.ones(1)], trainer.device) if buffers else None
        if total is not None:  # its last element counts the replicas that have trained
            self.sum_across_replicas(total if self.contributes else total.zero_())
        position = trainer.save_proposal().encode() + b"\n" + trainer.dataloader.position()
        messages = self._gather(bytes([not trainer.has_data()]) + position)
        if not super().should_commit(*args, **kwargs):
            return False
        if total is not None and total[-1]:
            _unflatten(total[:-1] / total[-1], buffers)
        parts = {replica: message[1:].split(b"\n", 1) for replica, message in messages.items()}
        self.agreement = agree({replica: Proposal.decode(proposal) for replica, (proposal, _) in parts.items()})
        trainer.dataloader.commit({replica: position for replica, (_, position) in parts.items()})
        self.data_ended = any(message[0] for message in messages.values())
        return True

    def _gather(self, message: bytes) -> dict[int, bytes]:
        """Returns the message of each replica in the quorum. Sums stand in for an all-gather, which torchft does not
        guard.

        Messages are signed, because the process group is not authenticated, and no safe codec could protect them:
        the state of torchtitan's loaders is itself a pickle, which they load.
        """
        tolerance = self._trainer.config.fault_tolerance
        device = self._trainer.device
        signed = bytearray(self._sign(message) + message)
        lengths = torch.zeros(tolerance.group_size, dtype=torch.int64, device=device)
        lengths[tolerance.replica_id] = len(signed)
        sizes = self.sum_across_replicas(lengths).tolist()
        if self.errored() or ManagerView(self).process_group.errored():
            return {}
        joined = torch.zeros(sum(sizes), dtype=torch.uint8, device=device)
        joined.split(sizes)[tolerance.replica_id].copy_(torch.frombuffer(signed, dtype=torch.uint8))
        parts = [part.numpy().tobytes() for part in self.sum_across_replicas(joined).cpu().split(sizes)]
        messages = {replica: part[SIGNATURE_BYTES:] for replica, part in enumerate(parts) if part}
        for replica, received in messages.items():
            if not self.errored() and not hmac.compare_digest(parts[replica][:SIGNATURE_BYTES], self._sign(received)):
                self.report_error(RuntimeError(f"the data position of replica {replica} has an invalid signature"))
        return messages

    def _sign(self, message: bytes) -> bytes:
        return hmac.digest(self._key, b"data position" + message, "sha256")


def _flatten(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Concatenates the tensors in float64, so that the average of equal values is exact."""
    return torch.cat([tensor.detach().reshape(-1).to(device, torch.float64) for tensor in tensors])


def _unflatten(flat: torch.Tensor, tensors: Sequence[torch.Tensor]) -> None:
    for tensor, values in zip(tensors, flat.split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.detach().copy_(values.view(tensor.shape))


def connect(trainer: Trainer) -> Any:
    """Returns a context that yields torchft's DiLoCo or LocalSGD, or else None."""
    tolerance = trainer.config.fault_tolerance
    parts = trainer.model_parts
    if trainer.manager is None or tolerance.semi_sync_method is None:
        return contextlib.nullcontext()
    sync = maybe_semi_sync_training(
        tolerance,
        ft_manager=trainer.ft_manager,
        model=parts[0] if len(parts) == 1 else torch.nn.ModuleList(parts),
        n_layers=len(getattr(trainer.model_config, "layers", ())),
        optimizer=trainer.optimizers,
        fragment_fn=partial(_split, trainer),
    )
    retry_failed_syncs(sync)
    # Zero momentum gives the same first step as none, and checkpoints and peers can load into it.
    for outer in (fragment.outer_optimizer for fragment in fragments(sync)):
        for parameter in parameters_of(outer):
            outer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return sync


def _split(trainer: Trainer, model: torch.nn.Module, tolerance: Any, layers: int) -> list[torch.nn.Module]:
    """Returns DiLoCo's fragments, which together hold every trainable parameter of this rank."""
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    count = tolerance.num_fragments
    split = trainer.config.model_spec.fragment_fn
    if count == 1:
        return [model]
    if split is None or trainer.parallel_dims.pp_enabled:  # a split by layer would leave a stage with empty fragments
        if len(trainable) < count:
            raise UsageError(f"this rank has {len(trainable)} parameters for {count} fragments", "lower --fragments")
        return [torch.nn.ParameterList(trainable[first::count]) for first in range(count)]
    modules: list[torch.nn.Module] = split(model, tolerance, layers)
    covered = {parameter for module in modules for parameter in module.parameters()}
    if rest := [parameter for parameter in trainable if parameter not in covered]:
        modules[-1] = torch.nn.ModuleList([modules[-1], torch.nn.ParameterList(rest)])
    return modules
