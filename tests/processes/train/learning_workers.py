"""Configs that learn a small language within seconds, and checks of DiLoCo's fragments. See replicas.py."""

import json
import math
import os
import random
from types import SimpleNamespace

import titan_workers
import train_workers
from narrow_llama import narrow

WORDS = 30
ENTROPY = math.log(2)
"""The lowest possible loss: each word has two successors."""
WITHOUT_CONTEXT = math.log(WORDS)
"""The lowest loss of a model that ignores its input."""


def write_language(folder):
    """Writes a tokenizer and a text, and returns the options of `titan` for them."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({f"w{word}": word for word in range(WORDS)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    dice = random.Random(0)
    (folder / "text").mkdir()
    with open(folder / "text" / "train.jsonl", "w") as file:
        for _ in range(128):
            words = [dice.randrange(WORDS)]
            while len(words) < 200:
                words.append((7 * words[-1] + dice.choice((1, 2))) % WORDS)
            print(json.dumps({"text": " ".join(f"w{word}" for word in words)}), file=file)
    return "--tokenizer-path", str(folder), "--dataset-path", str(folder / "text")


def untied(tie=False):
    from slurm_ft.train.config_registry import llama3_debugmodel
    from slurm_ft.train.patches.titan import upstream

    config = llama3_debugmodel(seq_len=16)
    model = upstream.model_config(config)
    model.layers = model.layers[:2]
    model.enable_weight_tying = tie
    config.loss = getattr(config.loss, "loss_fn", config.loss)
    narrow(model, keeps_vocabulary=False)
    narrow(config.loss, keeps_vocabulary=False)
    upstream.set_batch_size(config, 8)
    return config


def tied():
    return untied(tie=True)


def lora():
    config = titan_workers.llama()
    if titan_workers.HAS_PRECISION:
        from torchtitan.config.transform import LoRATransform, apply_transforms

        return apply_transforms(config, [LoRATransform(rank=8, alpha=16.0, target_modules=["wo", "w2"])])

    from torchtitan.components.lora import LoRAConverter
    from torchtitan.models.llama3 import model_registry

    config.model_spec = model_registry("debugmodel", converters=[LoRAConverter.Config(target_modules=["wo", "w2"])])
    config.model_spec.model.layers = config.model_spec.model.layers[:2]
    return config


def without_its_package():
    raise ImportError("torchao is not installed")


def titan_with_overlapping_fragments(*arguments):
    """Trains and saves like the releases that took torchtitan's fragments as they were."""
    from slurm_ft.train.titan import semi_sync

    semi_sync.split_into_fragments = lambda by_module, *rest: by_module(*rest)
    titan_workers.titan(None, *arguments)


def _model(kind):
    from torch import nn

    model = nn.Module()
    model.tok_embeddings = nn.Embedding(4, 4)
    model.layers = nn.ModuleDict({str(index): nn.Linear(4, 4) for index in range(4)})
    model.norm = nn.LayerNorm(4)
    model.lm_head = nn.Linear(4, 4, bias=False)
    if "tied" in kind:
        model.lm_head.weight = model.tok_embeddings.weight
    if "shared-layer" in kind:
        model.layers["3"] = model.layers["0"]
    if "tower" in kind:
        model.vision = nn.Linear(4, 4)
    if "frozen" in kind:
        model.requires_grad_(False)
        model.layers.requires_grad_(True)
        model.layers["0"].weight.requires_grad_(False)
    return model


def _split(model, count, named=(), pipeline=False):
    from torchtitan.experiments.torchft.diloco import fragment_llm

    from slurm_ft.train.titan.semi_sync import split_into_fragments

    tolerance = SimpleNamespace(num_fragments=count, module_fqns_per_model_fragment=list(named))
    return split_into_fragments(None if pipeline else fragment_llm, model, tolerance, len(model.layers))


def each_parameter_is_in_one_fragment(kind):
    model = _model(kind)
    trainable = sorted(id(parameter) for parameter in model.parameters() if parameter.requires_grad)
    for count in range(1, 8):
        for pipeline in (False, True):
            parts = [list(map(id, part.parameters())) for part in _split(model, count, pipeline=pipeline)]
            assert len(parts) == count and all(parts)
            assert sorted(parameter for part in parts for parameter in part) == trainable, count


def buffers_of_fragments_are_guarded():
    import torch

    from slurm_ft.train.state.buffers import StepBuffers

    model = _model("plain")
    model.layers["1"].register_buffer("expert_bias", torch.ones(2))
    buffers = StepBuffers(torch.nn.ModuleList(_split(model, 2)))
    model.layers["1"].expert_bias = torch.full((2,), math.nan)
    buffers.assign(buffers.before)
    assert model.layers["1"].expert_bias.tolist() == [1, 1]


def empty_fragments_are_refused():
    import pytest

    from slurm_ft.errors import UsageError

    with pytest.raises(UsageError, match="7 trainable parameters for 8 fragments"):
        _split(_model("frozen"), 8)
    with pytest.raises(UsageError, match="fragment 0 has no trainable parameter of its own"):
        _split(_model("tied"), 2, [["tok_embeddings"], ["lm_head"]])


def earlier_fragments_are_restored(kind):
    """Each parameter gets its own momentum, although the stored fragments have more of them."""
    import torch
    from torchtitan.experiments.torchft.diloco import fragment_llm

    from slurm_ft.train.titan import saves

    model = _model(kind)
    earlier = fragment_llm(model, SimpleNamespace(num_fragments=2, module_fqns_per_model_fragment=[]), 4)
    for old, new in zip(earlier, _split(model, 2), strict=True):
        momenta = [{"momentum_buffer": 3 * value.data} for value in old.parameters() if value.requires_grad]
        saved = {
            "original_parameters": {name: 2 * value.data for name, value in old.named_parameters()},
            "outer_optimizer": {"state": dict(enumerate(momenta))},
        }
        shared = {name: torch.zeros_like(value) for name, value in new.named_parameters()}
        outer = torch.optim.SGD(new.parameters())
        outer.state.update({value: {"momentum_buffer": torch.zeros_like(value)} for value in new.parameters()})
        fragment = SimpleNamespace(module=new, original_parameters=shared, outer_optimizer=outer)
        assert saves._restore_fragment(fragment, saved)
        for name, value in new.named_parameters():
            assert torch.equal(shared[name], 2 * value), name
            assert torch.equal(outer.state[value]["momentum_buffer"], 3 * value), name


def own_diloco(kind, *fragments):
    """Creates a DiLoCo as a user's script does, from the names of each fragment's modules."""
    import torch

    from slurm_ft.train.local_sgd import DiLoCo

    model = _model(kind)
    parts = [torch.nn.ModuleDict({name: getattr(model, name) for name in names.split()}) for names in fragments]
    outer = [torch.optim.SGD(part.parameters()) for part in parts]
    manager = train_workers._manager("patched")
    try:
        DiLoCo(manager, parts, torch.optim.AdamW(model.parameters()), outer, sync_every=2)
    finally:
        manager.shutdown(wait=False)


def recipe():
    """The config of torchtitan's tests that $RECIPE names, with short sequences and at most $LAYERS layers."""
    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.titan.options import find_config

    config = upstream.load_config(find_config(os.environ["RECIPE"]), 16)
    model = upstream.model_config(config)
    model.layers = model.layers[: int(os.environ["LAYERS"])]
    upstream.set_field(config, "precision.param_dtype", "float32")  # most CPUs emulate bfloat16
    return config
