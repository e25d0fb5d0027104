"""The checkpoints that `titan` writes for `--save-every`, `slurm-ft save`, a stop and a time limit.

    <run>/titan/saves/step-<n>/rank-<r>.pt      one rank's shards of the state that a peer would heal from

A thread writes them to a draft (recovery/drafts.py). The run's `saved.json` lists the complete checkpoints.
The controller deletes old ones (controller/checkpoints/retention.py). Other runs and exports read them through
save_reader.py.

Each rank of the writer saves all that it holds, so with HSDP inside a replica, a save has every copy. After a resume,
all replicas have the writer's inner optimizer state. A state with NaN or infinity is not written. If the last save does
not fit on the disk, the final model is still written, and the run exits with code 1.
"""

from __future__ import annotations

import io
import logging
import os
from pathlib import Path
from typing import Any

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torch_internals import map_tensors, shard_offsets
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.recovery.write_progress import WatchedFile, watched
from slurm_ft.train.runtime.guards.pickles import open_private
from slurm_ft.train.runtime.refusal import refuse
from slurm_ft.train.state.shards import State, local_shard
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.verification import parameter_names
from slurm_ft.util import lookup, private
from slurm_ft.util.coherence import refreshed

logger = logging.getLogger(__name__)

FRAGMENT = "StreamingDiLoCoFragment_{}"
"""torchft's key for the state of a fragment."""


def capture(trainer: TitanReplica) -> State:
    """Returns this rank's state. The tensors are the live shards."""
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()  # torchft copies DiLoCo's shared weights to the host without blocking
    user = {"titan": trainer.state.state_dict(), "data": trainer.dataloader.state_dict()}
    for index, fragment in enumerate(fragments(trainer.sync)):
        outer = map_tensors(local_shard, fragment.outer_optimizer.state_dict())
        user[FRAGMENT.format(index)] = {"original_parameters": fragment.original_parameters, "outer_optimizer": outer}
    counters = trainer.manager.state_dict() if trainer.manager else {"step": trainer.step, "batches_committed": 0}
    return {"user": user, "torchft": counters}


def layout(trainer: TitanReplica) -> State:
    """Returns where this rank's state belongs in the whole model, for a reader with another parallelism."""
    weights = trainer.state.named_weights()
    names = parameter_names(trainer)
    parts = fragments(trainer.sync)
    return {
        "layout": {name: (tuple(tensor.shape), shard_offsets(tensor)) for name, tensor in weights.items()},
        "fragments": [[names[parameter] for parameter in part.module.parameters()] for part in parts],
        "data_parallel": trainer.data_parallel,
    }


def size(state: State) -> int:
    """Returns the bytes of the tensors in a state that `capture` returned."""
    sizes: list[int] = []
    map_tensors(lambda tensor: sizes.append(local_shard(tensor).nbytes), state)
    return sum(sizes)


def stage(state: State) -> State:
    """Returns a copy in host memory, which can be written while training continues."""
    staged: State = map_tensors(lambda tensor: tensor.to("cpu", copy=True), state)
    return staged


def restore(trainer: TitanReplica, state: State, folder: Path, excluded: list[str]) -> bool:
    """Loads a state that `capture` returned. Ends the replica if it belongs to another model.

    Returns whether DiLoCo's fragments were restored too. They start anew after a change of the mode or their number.
    """
    user = state["user"]
    own = trainer.state.state_dict()
    saved = user["titan"]
    if [*map(_shapes, saved["model"])] != [*map(_shapes, own["model"])]:
        refuse(
            f"the checkpoint in {folder} belongs to another model or parallelism",
            "resume with the model and parallelism that wrote it, or start a new training in another --run-dir",
        )
    saved["model"] = [_renamed(part, like) for part, like in zip(saved["model"], own["model"], strict=True)]
    if "optimizer" in excluded:
        saved["optimizers"] = own["optimizers"]
    elif _groups(saved) != _groups(own):
        refuse(
            f"the checkpoint in {folder} has other optimizer parameter groups than the config",
            "restore the groups, or reset the optimizer with --checkpoint.exclude_from_loading optimizer",
        )
    trainer.state.load_state_dict(saved)
    restored = [
        _restore_fragment(fragment, user.get(FRAGMENT.format(index)))
        for index, fragment in enumerate(fragments(trainer.sync))
    ]
    if trainer.manager is not None:
        trainer.manager.load_state_dict(state["torchft"])
    if "dataloader" not in excluded:
        restore_position(trainer, user)
    else:
        trainer.dataloader.load_token_count(user.get("data", {}))
    return all(restored)


def restore_position(trainer: TitanReplica, user: State) -> None:
    """Loads the data positions from the `user` part of a state, or estimates them from the step if it has none."""
    if "data" in user:
        trainer.dataloader.load_state_dict(user["data"])
    else:
        batches = trainer.step * trainer.batches_per_step
        logger.warning("the checkpoint has no data position; skipping the first %d batches of each rank", batches)
        trainer.dataloader.use_config_loader()
        trainer.dataloader.start_at([batches] * trainer.replicas)


def _shapes(tensors: State) -> dict[str, Any]:
    """Returns the shapes by canonical name. Activation checkpointing changes names, and may differ between jobs."""
    return {upstream.canonical_fqn(name): tensor.shape for name, tensor in tensors.items()}


def _renamed(tensors: State, like: State) -> State:
    """Returns the tensors that `like` has, under its names and in its order."""
    canonical = {upstream.canonical_fqn(name): tensor for name, tensor in tensors.items()}
    return {name: canonical[upstream.canonical_fqn(name)] for name in like}


def _groups(state: State) -> list[list[Any]]:
    return [[group.get("param_names") for group in optimizer["groups"]] for optimizer in state["optimizers"]]


def _restore_fragment(fragment: Any, saved: State | None) -> bool:
    """Loads a fragment's shared weights and outer momentum. Returns False if they do not fit, so it starts anew."""
    shared = fragment.original_parameters
    outer = fragment.outer_optimizer
    # In checkpoints of earlier releases, a fragment also has frozen parameters and those of other fragments.
    candidates = fragment.module.candidates
    layouts = (_shapes(shared), _shapes(map_tensors(local_shard, candidates)))
    if saved is None or _shapes(saved["original_parameters"]) not in layouts:
        logger.warning("the checkpoint has another --mode or --fragments; DiLoCo's outer momentum starts at zero")
        fragment.save_parameters()
        return False
    for name, tensor in _renamed(saved["original_parameters"], shared).items():
        shared[name].copy_(tensor)
    stored = _renamed(candidates, saved["original_parameters"]).values()
    parameters = [parameter for parameter in stored if parameter.requires_grad]
    for index, entry in saved["outer_optimizer"]["state"].items():
        if own := outer.state.get(parameters[index]):
            local_shard(own["momentum_buffer"]).copy_(local_shard(entry["momentum_buffer"]))
    return True


@watched()
def write(folder: Path, rank: int, ranks: int, state: State) -> None:
    """Writes this rank's file durably, into a folder that exists and is not published yet. Raises OSError."""
    path = refreshed(folder) / f"rank-{rank}.pt"
    try:
        raw = WatchedFile(path, "wb", opener=lambda name, flags: os.open(name, flags, private.FILE_MODE))
        with io.BufferedWriter(raw) as file:
            torch.save({"ranks": ranks, **state}, file)
            file.flush()
            os.fsync(file.fileno())
    except (OSError, RuntimeError) as failure:
        # After a failed write torch closes the archive, and that error hides the first one.
        cause = failure if isinstance(failure, OSError) else failure.__context__
        if isinstance(cause, OSError):
            raise cause from None
        raise


def step_folders(parent: Path) -> dict[Path, int]:
    """Returns the training step of each folder `step-<n>` in `parent`."""
    numbers = {folder: folder.name.removeprefix("step-") for folder in lookup.glob(parent, "step-*")}
    return {folder: int(number) for folder, number in numbers.items() if number.isdigit()}


def is_complete(folder: Path, ranks: int) -> bool:
    """Returns whether a folder is a checkpoint with the files of all ranks."""
    files = (refreshed(folder / f"rank-{rank}.pt") for rank in range(ranks))
    return folder.name.removeprefix("step-").isdigit() and all(lookup.exists(file) for file in files)


def read(folder: Path, rank: int, ranks: int) -> State:
    """Returns this rank's state. Ends the replica if the number of ranks differs.

    Raises UsageError if the file is unreadable, which may be the fault of this node.
    """
    # A rank that the writer did not have learns their number from the first file.
    if rank > 0 and not lookup.exists(refreshed(folder / f"rank-{rank}.pt")):
        _read_file(folder, 0, ranks, device="meta")
    return _read_file(folder, rank, ranks, device="cpu")


def _read_file(folder: Path, rank: int, ranks: int, device: str) -> State:
    path = folder / f"rank-{rank}.pt"
    try:
        with open_private(path) as file:  # the data positions in it are pickles
            state: State = torch.load(file, map_location=device, weights_only=True)
    except (FileNotFoundError, EOFError, RuntimeError) as failure:
        hint = "if that file is lost or damaged, restore it from a backup, or move its folder away to use an older one"
        raise UsageError(f"cannot read the checkpoint's file {path}: {failure}", hint) from None
    saved = state.pop("ranks")
    if saved != ranks:
        refuse(
            f"the checkpoint in {folder} was written by {saved} ranks per replica, and this job has {ranks}",
            f"resume with {saved} ranks per replica; the number of replicas may change",
        )
    return state
