"""Describes a training that starts, and opens its entry of the journal in all ranks."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import sys
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from slurm_ft import env
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica import claiming
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.state import datasets, tensor_bytes
from slurm_ft.train.state.shards import local
from slurm_ft.train.world import processes, seeds, volatile
from slurm_ft.train.world.identity import Identity, digest
from slurm_ft.util import call_inputs

MAX_CHOSEN_SEED = 100_000
"""A larger seed may be drawn anew in each attempt, so it is no hyperparameter."""
MAX_HYPERPARAMETER = 1e8
"""A larger float may be a time. An integer may be a port or a job ID, so it is no hyperparameter either."""
CHOICE = re.compile(r"[A-Za-z_]{1,20}(\d{1,3}(_[A-Za-z_]{1,20})?)?")
"""A string such as "l1_loss" or "resnet50", and not a path or a generated name."""
OF_THE_ATTEMPT = re.compile(r"resum|ckpt|checkpoint|init|load|host|node|name|mode$|id$|run$|version|tag|suffix")
"""Matches the names of strings that may describe how or where this process has started."""

_positions = itertools.count()
_trained: weakref.WeakValueDictionary[tuple[int, int], torch.nn.Module] = weakref.WeakValueDictionary()
"""The last layer of each model that has been trained, by its ID and the stage. Wrappers of the model may change."""


class Given(NamedTuple):
    """What a front end knows of a training before it starts.

    Attributes:
        name: Its directory, or its name in `keep`.
        settings: Its hyperparameters.
        attributes: Hyperparameters that a training may change, so they count only if the model has not been trained.
        seed: The framework's own seed, if it has replaced the script's.
        directories: The directories that the script has chosen for its checkpoints.
        has_loaded: Whether the script has loaded a checkpoint by itself.
    """

    name: str
    modules: Sequence[torch.nn.Module]
    settings: Mapping[str, str]
    attributes: Mapping[str, str] = {}
    dataset: Any = None
    seed: int | None = None
    directories: Collection[str] = ()
    has_loaded: bool = False


def open_training(describe: Callable[[], Given]) -> JournaledTraining:
    """Returns the training that the caller starts. A collective, in which only rank 0 calls `describe`."""

    def claim() -> JournaledTraining:
        claimed = claiming.claim(_count_and_describe(describe()))
        claimed.hosts = hosts
        Catalog(claimed).store_earlier_results()
        return claimed

    group = collectives.replica()
    hosts = group.collect(os.environ.get(env.HOST, ""))
    # Storing the result of an earlier training takes as long as a checkpoint.
    training = group.broadcast_patiently(claim)
    for each in (training, *training.others):
        each.is_writer = group.rank == 0
    return training


def require_own_draws(training: JournaledTraining) -> None:
    """Abandons the training, renews the seeds and raises if it has drawn a finished training's random numbers.

    Call it in all ranks, before a training starts from the beginning.
    """
    if training.repeats_draws:
        training.abandon()  # it has no state, and the next attempt may have other data
        seeds.renew()
        collectives.replica().barrier()  # the first rank that exits ends the others
        raise RuntimeError(
            "this training has drawn the same random numbers as a finished one, which the script may have skipped; "
            "the next attempt gets new seeds"
        )


def _count_and_describe(given: Given) -> claiming.TrainingStart:
    """Counts a new training of this process, and returns the description by which the journal finds its entry."""
    position = next(_positions)
    stage = _count_stage(given.modules)
    is_unseeded = seeds.is_default(torch.initial_seed()) if given.seed is None else None
    seed = torch.initial_seed() if given.seed is None else given.seed
    settings = {**given.settings, "the model": _describe_model(given.modules)}
    if not stage:
        settings |= given.attributes
    if seed < MAX_CHOSEN_SEED and not given.has_loaded:  # a script may seed itself with the step that it has loaded
        settings["the seed"] = str(seed)
    command = [*sys.argv, *call_inputs.current()]
    identity = Identity(
        name=claiming.digest_name(given.name),
        settings=settings,
        data=datasets.describe(given.dataset, with_attributes=not position),
        inputs=[*processes.describe_arguments(command), *processes.describe_variables(sys.argv[0])],
        dates=digest(given.name, command),
        weights=describe_weights(given.modules),
        stage=stage,
        has_loaded=given.has_loaded,
        ids=volatile.hexadecimal_ids(given.name),
        aliases=[claiming.digest_name(name) for name in volatile.without_job_id(given.name)],
        ranks=collectives.replica().size * int(os.environ.get(env.NUM_REPLICA_GROUPS, "1")),
    )
    return claiming.TrainingStart(given.name, identity, given.directories, seeds.process_seed(), position, is_unseeded)


def hyperparameters(values: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Returns the public floats among an object's values, except those that a restart may change by itself."""
    floats = {str(name): value for name, value in values.items() if isinstance(value, float)}
    public = {name: value for name, value in floats.items() if not name.startswith("_")}
    return {prefix + name: str(value) for name, value in public.items() if abs(value) < MAX_HYPERPARAMETER}


def choices(values: Mapping[str, Any], prefix: str) -> dict[str, str]:
    """Returns a model's declared hyperparameters that choose between alternatives, as a search does."""
    strings = {str(name): value for name, value in values.items() if isinstance(value, str)}
    chosen = {name: value for name, value in strings.items() if CHOICE.fullmatch(value)}
    return {prefix + name: value for name, value in chosen.items() if not OF_THE_ATTEMPT.search(name)}


def describe_weights(modules: Sequence[torch.nn.Module]) -> str:
    """Returns `Identity.weights`. The last parameters are those of a new head, if the others are pretrained."""
    shards = (local(each) for each in _parameters(modules) if not torch.nn.parameter.is_lazy(each))
    plain = [shard for shard in shards if tensor_bytes.is_plain(shard) and not shard.is_meta]
    return digest(tensor_bytes.sample([*tensor_bytes.spread(plain), *plain[-2:]]).hex())[:12]


def _describe_model(modules: Sequence[torch.nn.Module]) -> str:
    """Returns a digest of the layers' classes, their sizes, and settings such as the probability of a dropout."""
    layers = (layer for module in modules for layer in module.modules())
    own = [(type(layer).__name__, _settings_of(layer)) for layer in layers]
    shapes = [list(each.shape) for each in _parameters(modules) if not torch.nn.parameter.is_lazy(each)]
    return f"#{digest(own, shapes)[:12]}"


def _settings_of(layer: torch.nn.Module) -> str:
    """Returns the `extra_repr` of a torch layer, and '' for any other layer.

    Other packages' layers may describe their state as well.
    """
    is_torchs = type(layer).extra_repr.__module__.startswith("torch.nn.")
    with contextlib.suppress(Exception):  # a wrapper may have removed an attribute
        return layer.extra_repr() if is_torchs else ""
    return ""


def _count_stage(modules: Sequence[torch.nn.Module]) -> int:
    """Records another training of the model, and returns how often this process has trained it before."""
    layers = [layer for module in modules for layer in module.modules() if list(layer.parameters(recurse=False))]
    if not layers:
        return 0
    last = layers[-1]
    stage = sum(key == id(last) for key, _ in list(_trained))
    _trained[id(last), stage] = last
    return stage


def _parameters(modules: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
    return [parameter for module in modules for parameter in module.parameters()]
