"""torchtitan's components for torchft, mended by subclasses, and the loader of a text corpus."""

from __future__ import annotations

import copy
import functools
import json
import logging
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar

import slurm_ft.train.titan_cpu  # noqa: F401 - before anything else of torchtitan

# ruff: isort: split
import datasets
import torch
import torch.distributed as dist
import torchft
from torch.utils.tensorboard import SummaryWriter
from torchtitan.components import metrics
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.experiments.torchft.config.job_config import FaultTolerance
from torchtitan.experiments.torchft.manager import TorchFTManager
from torchtitan.hf_datasets import text_datasets

from slurm_ft.errors import UsageError
from slurm_ft.text_files import read_text_file
from slurm_ft.train import ft, survivors, titan_sync
from slurm_ft.train.kept.state import State
from slurm_ft.train.titan_state import TrainerPlace

logger = logging.getLogger(__name__)


def patch_streaming_state() -> None:
    """Have a streaming dataset return the state that it has loaded. Until its next read, datasets 4.7 returns its
    start, so a rarely sampled source of an interleaved loader would repeat its data after a second restart."""
    original = datasets.IterableDataset.load_state_dict

    @functools.wraps(original)
    def load_state_dict(self: Any, state_dict: State) -> None:
        original(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)

    datasets.IterableDataset.load_state_dict = load_state_dict


def patch_shared_buffers(dataset: Any) -> None:
    """Have a dataset class return a copy of its state. torchtitan's return their live token buffers, and a loader's
    worker pickles those in another thread while it appends the next document, which then repeats after a restart."""
    original = dataset.state_dict
    dataset.state_dict = functools.wraps(original)(lambda self: {k: copy.copy(v) for k, v in original(self).items()})


patch_streaming_state()
patch_shared_buffers(text_datasets.HuggingFaceTextDataset)
patch_shared_buffers(text_datasets.ChatDataset)


class TextLoader(BaseDataLoader):  # type: ignore[misc]
    """Batches from a small text corpus, each a function of (seed, batch number, rank).

    `dataset_path` is a file or a folder of .jsonl, .json (a line an object with `text`) or .txt files; all of
    it is read and tokenised in every rank, about 1 s a 10 MB. The tokens are cut into windows of `seq_len`;
    each epoch is a permutation of the windows, dealt out over all ranks of all replicas.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):  # type: ignore[misc]
        seed: int = 42
        infinite: ClassVar[bool] = True

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: Any,
        seq_len: int,
        local_batch_size: int,
        **_: Any,
    ) -> None:
        self._seed, self._rank, self._ranks = config.seed, dp_rank, dp_world_size
        self._batch_size = local_batch_size
        tokens = read_tokens(Path(config.dataset_path or "."), tokenizer)
        count = (len(tokens) - 1) // seq_len
        if count < 1:
            hint = "give more text or a smaller --seq-len"
            raise UsageError(f"{config.dataset_path} has {len(tokens)} tokens, fewer than one window", hint)
        self._inputs = tokens[: count * seq_len].view(count, seq_len)
        self._labels = tokens[1 : count * seq_len + 1].view(count, seq_len)
        self._positions = torch.arange(seq_len).expand(local_batch_size, seq_len)
        self._number = 0
        self._epoch, self._order = -1, torch.empty(0, dtype=torch.long)

    def _window(self, sample: int) -> int:
        epoch, place = divmod(sample, len(self._inputs))
        if epoch != self._epoch:
            dice = torch.Generator().manual_seed(self._seed * 1_000_003 + epoch)
            self._epoch, self._order = epoch, torch.randperm(len(self._inputs), generator=dice)
        return int(self._order[place])

    def batch(self, number: int) -> tuple[dict[str, torch.Tensor], torch.Tensor]:
        first = (number * self._ranks + self._rank) * self._batch_size
        windows = [self._window(first + row) for row in range(self._batch_size)]
        return {"input": self._inputs[windows], "positions": self._positions.clone()}, self._labels[windows]

    def __iter__(self) -> Iterator[tuple[dict[str, torch.Tensor], torch.Tensor]]:
        while True:
            self._number += 1
            yield self.batch(self._number - 1)

    def state_dict(self) -> State:
        return {"sequences": self._number * self._batch_size}  # the batch size may change between jobs

    def load_state_dict(self, state_dict: State) -> None:
        self._number = math.ceil(state_dict["sequences"] / self._batch_size)


def _texts(path: Path) -> Iterator[str]:
    files = sorted(path.iterdir()) if path.is_dir() else [path]
    for file in files:
        kind = file.suffix.lower()
        if kind == ".txt":
            yield read_text_file(file)
        elif kind == ".jsonl" or (kind == ".json" and not file.name.startswith("tokenizer")):
            yield from (json.loads(line)["text"] for line in read_text_file(file).split("\n") if line.strip())


@functools.lru_cache(maxsize=1)  # a healed replica builds its loader again
def read_tokens(path: Path, tokenizer: Any) -> torch.Tensor:
    """All texts under `path`, tokenised, in one row. Raises UsageError when there is no text to read."""
    try:
        tokens = [token for text in _texts(path) for token in tokenizer.encode(text, add_bos=True, add_eos=True)]
    except (OSError, ValueError, KeyError, TypeError) as failure:
        hint = 'a file or folder of .txt, or of .jsonl with one {"text": ...} a line'
        raise UsageError(f"cannot read text from {path}: {failure}", hint) from failure
    return torch.tensor(tokens, dtype=torch.long)


class FTManager(TorchFTManager):  # type: ignore[misc]
    """torchtitan's holder of a torchft Manager, with ours in it. It asks for the quorum in the main thread:
    torchtitan's per-step mode does so in another, which reads the weights for a peer while the forward pass gathers
    them, and the healthy donor crashes."""

    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerance):  # type: ignore[misc]
        quorum_timeout_s: float = field(default_factory=lambda: survivors.defaults().get("quorum_timeout", 120.0))
        """The run's, or 120. Must be longer than one interval: a replica that joins waits that long for its peers."""
        timeout_s: float = 60.0
        """For a peer's checkpoint and for the vote on a commit. Longer than process_group_timeout_ms."""
        heartbeat_interval_ms: int = 100
        gather_s: float = 20.0
        """How long a start of the whole run waits for all replicas, so that none trains its first interval
        alone. A start into a running training waits for nobody."""
        sync_quorum: bool = True
        """False is torchtitan's own per-step mode, in which a donor can crash. For tests."""
        init_sync: bool = False
        """Whether all replicas but one take that one's weights at step 0. Not needed when they share a seed."""

    _GROUPS: ClassVar[dict[str, Any]] = {"gloo": torchft.ProcessGroupGloo, "nccl": torchft.ProcessGroupNCCL}

    def __init__(self, config: Config) -> None:
        self._manager: titan_sync.Manager | None = None
        self.group_size, self.replica_id = config.group_size, config.replica_id
        per_step = config.semi_sync_method is None
        if not config.enable:
            return
        if config.process_group not in self._GROUPS:
            known = " or ".join(self._GROUPS)
            raise UsageError(f"fault_tolerance.process_group {config.process_group!r} is not known", f"use {known}")
        limit = timedelta(seconds=config.timeout_s)
        group_limit = timedelta(milliseconds=config.process_group_timeout_ms)
        connect = min(survivors.defaults().get("connect_timeout", 10.0), 0.8 * group_limit.total_seconds())
        address = ft.own_address(os.environ)
        self._manager = titan_sync.Manager(
            pg=self._GROUPS[config.process_group](timeout=group_limit),
            min_replica_size=config.min_replica_size,
            load_state_dict=None,
            state_dict=None,
            use_async_quorum=per_step and not config.sync_quorum,
            init_sync=config.init_sync,
            timeout=limit,
            quorum_timeout=timedelta(seconds=config.quorum_timeout_s),
            connect_timeout=timedelta(seconds=connect),
            heartbeat_interval=timedelta(milliseconds=config.heartbeat_interval_ms),
            hostname=address,
            checkpoint_transport=ft.PeerTransport(limit, host=address),
            replica_id=f"replica_{config.replica_id}",
        )
        self._manager.receive_in_place()


class Metrics(metrics.MetricsProcessor):  # type: ignore[misc]
    """torchtitan's metrics in one folder for all attempts. torchtitan names one after the minute of each start, and
    TensorBoard shows each as a run."""

    @dataclass(kw_only=True, slots=True)
    class Config(metrics.MetricsProcessor.Config):  # type: ignore[misc]
        pass

    def _build_metric_logger(
        self,
        *,
        config: Config,
        parallel_dims: Any,
        dump_folder: str,
        pp_schedule: str,
        config_dict: State | None = None,
        tag: str | None = None,
        **_: Any,
    ) -> Any:
        place = TrainerPlace.of(os.environ)
        rank, one = dist.get_rank(), metrics._get_metrics_rank(parallel_dims=parallel_dims, pp_schedule=pp_schedule)
        loggers = metrics.LoggerContainer()
        if rank != one and not config.save_for_all_ranks:
            return loggers
        folder = Path(dump_folder, config.save_tb_folder, f"replica_{place.replica}" if place.fault_tolerant else "")
        folder = folder / f"rank_{rank}" if config.save_for_all_ranks else folder
        if config.enable_wandb:
            try:
                loggers.add_logger(metrics.WandBLogger(str(folder), config_dict=config_dict, tag=tag))
            except Exception as failure:  # whatever it is, the training goes on without
                logger.error("there is no log for W&B: %s", failure)
        if config.enable_tensorboard:
            loggers.add_logger(TensorBoard(folder, tag))
        return loggers


class TensorBoard(metrics.BaseLogger):  # type: ignore[misc]
    """Writes for TensorBoard. Steps that are done again take the place of what was told of them, in this attempt or in
    one before."""

    def __init__(self, folder: Path, tag: str | None) -> None:
        self._folder, self._prefix = folder, f"{tag}/" if tag else ""
        self._writer: SummaryWriter | None = None
        self._step, self._told = -math.inf, set[str]()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        again = step < self._step or (step == self._step and not self._told.isdisjoint(metrics))
        if again:
            self.close()
        if self._writer is None:
            self._writer = SummaryWriter(str(self._folder), purge_step=step, flush_secs=1)
        self._told = {*metrics} if again or step != self._step else self._told | {*metrics}
        self._step = step
        for name, value in metrics.items():
            self._writer.add_scalar(self._prefix + name, value, step)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None
