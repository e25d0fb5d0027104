"""torchtitan's own checkpoints (torch.distributed.checkpoint), extended by what replicas need to resume."""

from __future__ import annotations

import dataclasses
import logging
import math
import pickle
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
from pathlib import Path

from torchtitan.tools import filesystem

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.torch_internals import read_checkpoint_metadata
from slurm_ft.train.patches.torchft_internals import fragments
from slurm_ft.train.patches.torchtitan_bases import CheckpointManagerBase
from slurm_ft.train.recovery import stamp
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.guards.pickles import require_private
from slurm_ft.train.state.shards import State
from slurm_ft.train.titan import initial_load
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.save_reader import is_save
from slurm_ft.train.titan.verification import parameter_names
from slurm_ft.util import lookup
from slurm_ft.util.debug_log import debug

logger = logging.getLogger(__name__)

DATA = "dataloader"
MOMENTUM = "outer_momentum"
INITIAL_HINT = "name a folder such as RUN/titan/saves/step-100; copy it first if its run goes on, and may delete it"


def is_remote(path: str) -> bool:
    """Returns whether torchtitan takes the path for a URL, such as one in an object store."""
    return "://" in path


def _keys(path: str) -> Collection[str]:
    """Returns the names in a checkpoint; none if it is incomplete or in the Hugging Face format."""
    if not filesystem.isfile(filesystem.join(path, ".metadata")):
        return ()
    return set(read_checkpoint_metadata(path).state_dict_metadata)


class Checkpointer(CheckpointManagerBase):
    """Adds the data positions of all replicas and DiLoCo's outer momentum, and also loads checkpoints without them.

    The caller decides when to save, since replicas are equal at sync steps only."""

    @dataclass(kw_only=True, slots=True)
    class Config(upstream.CheckpointManager.Config):
        enable_ft_dataloader_checkpoints: bool = False
        """Has no effect: data positions are always saved."""

    _stamp_to_save = ""
    loaded_path = ""
    loaded_stamp = ""
    """The path of the last checkpoint that was loaded, and its stamp as JSON if it has one."""

    @property
    def _trainer(self) -> TitanReplica:
        trainer: TitanReplica = self.states["train_state"]
        return trainer

    def newest_step(self, before: float = math.inf) -> int:
        """Returns the step of the newest resumable checkpoint, or -1. Skips the exported model of a finished run."""
        names = filesystem.listdir(self.folder) if filesystem.isdir(self.folder) else []
        steps = [int(name[5:]) for name in names if re.fullmatch(r"step-\d+", name)]
        for step in sorted((step for step in steps if step < before), reverse=True):
            path = self.path_of(step)
            if not is_remote(path):
                require_private(Path(path, ".metadata"))  # it is a pickle
            keys = _keys(path)
            is_seed = bool(keys) and step == 0
            if "train_state.step" in keys or is_seed:
                return step
            debug(f"dropped {path}: it is incomplete, or has only the model")
        return -1

    def save_stamped(self, step: int, stamp_text: str, last_step: bool = False) -> None:
        """Saves like torchtitan. An exported model gets no stamp, because it is cast and cannot be resumed."""
        self._stamp_to_save = stamp_text
        try:
            self.save(step, last_step=last_step)
        finally:
            self._stamp_to_save = ""

    def extend_state(self, state: State) -> State:
        """Adds the stamp, the data positions and the outer momentum to the state that torchtitan saves or loads."""
        trainer = self._trainer
        if self._stamp_to_save:
            state[stamp.KEY] = self._stamp_to_save
        if DATA in state:
            state[DATA] = {self._positions_key: pickle.dumps(trainer.dataloader.state_dict())}
        if "optimizer" in state:
            names = parameter_names(trainer)
            for fragment in fragments(trainer.sync):
                for parameter, entry in fragment.outer_optimizer.state.items():
                    state[f"{MOMENTUM}.{names[parameter]}"] = entry["momentum_buffer"]
        return state

    @property
    def _positions_key(self) -> str:
        rank, ranks = self._trainer.data_parallel
        return f"positions_{rank}_of_{ranks}"

    def load_flattened(self, state_dict: State, checkpoint_id: str, from_hf: bool, from_quantized: bool) -> None:
        folder = Path(checkpoint_id)
        if is_save(folder):
            saved = initial_load.load(self._trainer, folder, state_dict.keys(), self.is_loading)
            self.loaded_stamp = "" if saved is None else saved.to_json()
        else:
            self._load_distributed(state_dict, checkpoint_id, from_hf, from_quantized)
        self.loaded_path = checkpoint_id
        for fragment in fragments(self._trainer.sync):
            fragment.save_parameters()

    def _load_distributed(self, state_dict: State, checkpoint_id: str, from_hf: bool, from_quantized: bool) -> None:
        keys = _keys(checkpoint_id)
        if not keys and not from_hf:
            from_hf = "train_state" not in state_dict and any(lookup.glob(Path(checkpoint_id), "*.safetensors"))
            if not from_hf:
                raise UsageError(f"{checkpoint_id} is not a complete checkpoint", INITIAL_HINT)
        state = {key: value for key, value in state_dict.items() if key in keys or not key.startswith(MOMENTUM)}
        if DATA in state:
            state[DATA] = {key.removeprefix(f"{DATA}."): b"" for key in keys if self._is_position(key)}
        # Each rank's positions have the token count, which is needed also if the data starts anew.
        count_key = _key_of_first_positions(keys)
        restarts_data = "train_state" in state and DATA not in state
        if count_key is not None and restarts_data:
            state[count_key] = b""
        if stamp.KEY in keys:
            state[stamp.KEY] = ""
        super().load_flattened(state, checkpoint_id, from_hf, from_quantized)
        self.loaded_stamp = state.get(stamp.KEY, "")
        if DATA in state:
            self._restore_position(state[DATA], checkpoint_id)
        elif count_key is not None and count_key in state:
            self._trainer.dataloader.load_token_count(pickle.loads(state[count_key]))

    @staticmethod
    def _is_position(key: str) -> bool:
        return re.fullmatch(rf"{DATA}\.(positions_\w+|dp_rank_\d+|(dp_)?world_size)", key) is not None

    def _restore_position(self, saved: dict[str, Any], path: str) -> None:
        if self._positions_key in saved:
            self._trainer.dataloader.load_state_dict(pickle.loads(saved[self._positions_key]))
        else:
            self._restore_stock_position(saved, path)

    def _restore_stock_position(self, saved: dict[str, Any], path: str) -> None:
        """Continues from the states of torchtitan's own loaders.

        Plain torchtitan stores the loader of each data-parallel rank. Earlier releases stored those of one replica.
        """
        trainer = self._trainer
        rank, ranks = trainer.data_parallel
        world = saved.get("world_size") or saved.get("dp_world_size") or ranks * trainer.replicas
        has_other_degree = any(key.startswith("positions_") for key in saved)
        if world % ranks or has_other_degree:
            refusal.refuse(
                f"the data position in {path} does not fit {ranks} data-parallel ranks per replica",
                "keep the data-parallel degree, or restart the data with --checkpoint.exclude_from_loading dataloader",
            )
        batches = trainer.step * trainer.batches_per_step
        names = [f"dp_rank_{first + rank}" for first in range(0, world, ranks)]
        bookmarks = {
            shard: (batches, pickle.dumps({name: saved[name], "world_size": world}))
            for shard, name in enumerate(names)
            if name in saved
        }
        if len(bookmarks) < len(names):
            logger.warning("the checkpoint lacks some data positions; those ranks skip their first %d batches", batches)
        trainer.dataloader.use_config_loader()
        trainer.dataloader.start_at([batches] * len(names), bookmarks)


def _key_of_first_positions(keys: Collection[str]) -> str | None:
    """Returns the key under which the first data-parallel rank has stored its positions, if any."""
    for key in keys:
        if key.startswith(f"{DATA}.positions_0_"):
            return key
    return None


def enabled_checkpointer(trainer: TitanReplica, **changes: Any) -> Checkpointer:
    """Returns a checkpointer for a config that has its own turned off. `changes` replace fields of its section."""
    config = trainer.config
    adapter = upstream.state_dict_adapter(config)
    return Checkpointer(
        dataclasses.replace(config.checkpointer, enable=True, keep_latest_k=0, async_mode="disabled", **changes),
        model_parts=trainer.engine.model_parts,
        optimizers=trainer.engine.optim.optimizers,
        lr_schedulers=trainer.engine.optim.lr_schedulers,
        sd_adapter=adapter(trainer.engine.model_config, config.hf_assets_path) if adapter else None,
        base_folder=config.dump_folder,
        **upstream.checkpointed(trainer),
    )
