"""Converts a checkpoint of `titan` to a model for transformers, in one process and one layer at a time.

Incomplete checkpoints, and saves whose checksums do not match, are refused. A save that its run deletes meanwhile is
still exported, unless NFS withdraws the open files. The export then fails, and leaves no folder.

Stock models also export with another version of Python. If the model cannot be rebuilt, the error names the versions
that wrote the checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from click import ClickException
from safetensors import SafetensorError
from safetensors.torch import save_file

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFailed, UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import State, module_buffers
from slurm_ft.train.titan import cli, description
from slurm_ft.train.titan.config import build
from slurm_ft.train.titan.description import Description
from slurm_ft.train.titan.save_reader import OpenedSave, is_save, unreadable
from slurm_ft.util import durable, lookup, private

logger = logging.getLogger(__name__)


def newest_checkpoint(run: Path) -> Path:
    """Returns the newest complete checkpoint. A save wins a tie, because only it has DiLoCo's agreed weights."""
    folders = [folder for folder in lookup.glob(run, "titan/*/step-*") if folder.name[5:].isdigit()]
    steps = {folder: int(folder.name[5:]) for folder in folders}
    last = last_save(run)
    if last and last.path:  # `dump_folder` may be elsewhere
        steps.setdefault(Path(last.path), last.step)
    for folder in sorted(steps, key=lambda folder: (steps[folder], is_save(folder)), reverse=True):
        try:
            with contextlib.ExitStack() as stack:
                _open(folder, stack)
            return folder
        except UsageError as failure:
            logger.warning("skipping step %d: %s", steps[folder], failure.message)
    raise UsageError(f"{run} has no complete checkpoint of `titan`", f"request one with `slurm-ft save {run}`")


def export(checkpoint: Path, output: Path, dtype: str | None = None) -> None:
    """Creates the folder `output`, which appears only when it is complete. Raises UsageError or RunFailed."""
    output = output.resolve()
    partial = output.with_name(f".{output.name}.{os.getpid()}.partial")
    with contextlib.ExitStack() as stack:
        save = _open(checkpoint, stack)
        _require_private(checkpoint)
        described = description.stored(checkpoint, save) or _describe_command(checkpoint)
        dtype = dtype or described.dtype
        stack.callback(shutil.rmtree, partial, ignore_errors=True)
        try:
            partial.mkdir(parents=True)
            _write_weights(_converted(described, checkpoint, save, getattr(torch, dtype)), partial)
            described.write_assets(partial, dtype)
            durable.flush_tree(partial)
            partial.rename(output)
        except (OSError, SafetensorError) as failure:
            raise RunFailed(f"cannot write {output}: {failure}", "choose a writable folder with enough space") from None


def _open(folder: Path, stack: contextlib.ExitStack) -> OpenedSave | None:
    """Opens a save, or returns None for a folder of torch.distributed.checkpoint. Raises UsageError for any other."""
    if is_save(folder):
        return OpenedSave(folder, stack)
    if any(lookup.glob(folder, "*.safetensors")):
        raise UsageError(f"{folder} is already in the Hugging Face format", "pass it to `from_pretrained`")
    if not lookup.exists(folder / ".metadata"):
        hint = "name a run, or a folder such as RUN/titan/saves/step-100"
        raise UsageError(f"{folder} is not a complete checkpoint", hint)
    return None


def _require_private(path: Path) -> None:
    try:
        private.check(path)
    except private.NotPrivate as error:
        hint = f"if you trust it, make it yours and run `chmod -R go-w {path}`"
        raise UsageError(f"{error}, and loading it can run code", hint) from None


def _spec_file(checkpoint: Path) -> Path | None:
    """Returns the spec of the run whose folder contains the checkpoint, if any."""
    for folder in checkpoint.resolve().parents:
        file = RunPaths(folder).spec
        if lookup.exists(file):
            return file
    return None


def _describe_command(checkpoint: Path) -> Description:
    """Builds the config of the run's command again, for the checkpoints of releases that stored no description."""
    problem = f"{checkpoint} does not describe its model"
    file = _spec_file(checkpoint)
    spec = RunSpec.from_json(json.loads(file.read_bytes())) if file else None
    if file is None or spec is None or spec.replica.command[:1] != ("titan",):
        hint = "start a run from it with --checkpoint.initial_load_path, and export that run"
        raise UsageError(f"{problem}, and is not in the folder of a `titan` run", hint)
    _require_private(file)
    sys.path.append(os.getcwd())  # the ranks had it too
    logging.disable(logging.WARNING)  # the warnings about a config concern its training
    try:
        options = cli.command.make_context("titan", list(spec.replica.command[1:])).params
        config = build(options, options["rest"], RankInfo(ranks=spec.replica.ranks))
        return description.describe(config, config.tokenizer.build(tokenizer_path=config.hf_assets_path))
    except (ClickException, OSError) as failure:
        hint = "export it in the directory and the environment from which the run was submitted"
        raise UsageError(f"{problem}, and the run's config fails here: {failure}", hint) from None
    finally:
        logging.disable(logging.NOTSET)


def _converted(
    described: Description, checkpoint: Path, save: OpenedSave | None, dtype: torch.dtype
) -> Iterator[State]:
    """Yields the tensors of each layer, in the names and the layout of transformers."""
    model, adapter = described.build()
    # A save has tied weights under their first name only.
    first_names = {parameter: name for name, parameter in model.named_parameters()}
    saved_names = {name: first_names[tied] for name, tied in model.named_parameters(remove_duplicate=False)}
    missing = sum(parameter.numel() for parameter in model.parameters())
    buffers = module_buffers(model).keys()
    reader = _Reader(checkpoint)
    dropped = []
    for prefix, layer in _layers(model):
        layer.to_empty(device="cpu")
        if save is None:
            state = _load_distributed(layer.state_dict(prefix=prefix), reader)
        else:
            for name, tensor in (dict(layer.named_parameters()) | module_buffers(layer)).items():
                save.fill(tensor, saved_names.get(prefix + name, prefix + name))
            state = layer.state_dict(prefix=prefix)  # its hooks split fused weights
        layer.to_empty(device="meta")
        state = upstream.cast_for_export(state, dtype, model)
        learned = {name: state[name] for name in state if name in buffers and state[name].any()}
        state = adapter.to_hf(state)
        dropped += [name for name, buffer in learned.items() if id(buffer) not in map(id, state.values())]
        missing -= sum(tensor.numel() for tensor in state.values())
        yield state
        state.clear()
    if missing > 0:  # torchtitan silently drops what it does not know
        raise UsageError(
            f"torchtitan has no Hugging Face names for {missing:,} of the model's weights",
            "an export would be another model; load the checkpoint with --checkpoint.initial_load_path instead",
        )
    if dropped:
        text = "warning: the Hugging Face format has no place for buffers such as %s, so the export's outputs differ"
        logger.warning(text, dropped[0])


def _layers(model: torch.nn.Module) -> Iterator[tuple[str, torch.nn.Module]]:
    for name, child in model.named_children():
        if isinstance(child, torch.nn.ModuleDict | torch.nn.ModuleList):
            yield from ((f"{name}.{key}.", layer) for key, layer in child.named_children())
        else:
            yield f"{name}.", child


class _Reader(dcp.FileSystemReader):  # type: ignore[misc]
    """Reads a checkpoint's metadata once. It describes all layers, and torch would parse it again for each."""

    _metadata: dcp.Metadata | None = None

    def read_metadata(self) -> dcp.Metadata:
        if self._metadata is None:
            self._metadata = super().read_metadata()
        return self._metadata


def _load_distributed(state: State, reader: _Reader) -> State:
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is")  # a single process is intended
            dcp.load(state, storage_reader=reader, no_dist=True)
    except dcp.CheckpointException as failure:
        raise unreadable(Path(reader.path), failure.failures[0][0]) from None
    return state


def _write_weights(layers: Iterator[State], folder: Path) -> None:
    files: dict[str, str] = {}
    size = 0
    for number, state in enumerate(filter(None, layers), start=1):
        file = folder / f"model-{number:05}.safetensors"
        for name in state:
            state[name] = state[name].contiguous()
        save_file(state, file, metadata={"format": "pt"})
        file.chmod(folder.stat().st_mode & 0o666)  # safetensors ignores the umask
        files |= dict.fromkeys(state, file.name)
        size += sum(tensor.nbytes for tensor in state.values())
    index = {"metadata": {"total_size": size}, "weight_map": files}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
