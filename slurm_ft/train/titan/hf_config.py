"""Translates between torchtitan's configs and the `config.json` of transformers."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.titan import upstream
from slurm_ft.util import lookup

logger = logging.getLogger(__name__)

Settings = dict[str, Any]
FILE = "config.json"
LENGTH = "max_position_embeddings"
FAMILIES = {"Llama3Model.Config": "llama", "FaultTolerantLlama3Model.Config": "llama", "Qwen3Model.Config": "qwen3"}
CLASSES = {"llama": "LlamaForCausalLM", "qwen3": "Qwen3ForCausalLM", "qwen3_moe": "Qwen3MoeForCausalLM"}
LENGTHS = {"llama": 131072, "qwen3": 40960}
"""The context lengths of the published models. torchtitan cuts a config's own to the training length."""


def settings_of(config: Any, tokenizer: Any, start: Settings) -> Settings:
    """Returns the settings of the trained model, or {} if they are unknown. `start` has those it started with.

    For Llama 3 and Qwen3, the sizes and RoPE settings come from the trained model. The context length comes from
    `start`, or else from the published model, and a longer `--seq-len` raises it.
    """
    model = upstream.model_config(config)
    family = FAMILIES.get(type(model).__qualname__)
    if family is None:
        return start
    start = _with_flat_rope(start)
    trained = _architecture(model, family)
    for key in ("rope_theta", "rope_scaling", "rms_norm_eps"):  # weights load in spite of such a difference
        if start.get(key, trained[key]) != trained[key]:
            logger.warning(
                "the config trains with %s %s, but the model's %s has %s", key, trained[key], FILE, start[key]
            )
    settings = {"bos_token_id": tokenizer.bos_id, "eos_token_id": tokenizer.eos_id} | start | trained
    settings.pop("layer_types", None)  # it may list another number of layers
    settings["architectures"] = [CLASSES[settings["model_type"]]]
    settings[LENGTH] = max(start.get(LENGTH, LENGTHS[family]), upstream.seq_len(config))
    return settings


def pretrained(folder: Path, seq_len: int = 2048) -> Any:
    """Returns torchtitan's llama3_8b with the model, the weights and the tokenizer of a Hugging Face folder."""
    hint = "name a torchtitan config for this model, and pass the folder as --checkpoint.initial_load_path"
    try:
        settings = _with_flat_rope(json.loads((folder / FILE).read_bytes()))
        config = _llama(settings, seq_len)
    except KeyError as failure:
        raise UsageError(f"{folder / FILE} has no {failure}", hint) from None
    except ValueError as failure:
        raise UsageError(f"cannot build a model from {folder / FILE}: {failure}", hint) from None
    if not any(lookup.glob(folder, "*.safetensors")):
        raise UsageError(f"{folder} has no weights", "download the model's *.safetensors files too")
    config.hf_assets_path = str(folder)
    upstream.disable_traces(config)
    upstream.start_from(config, str(folder.absolute()))
    return config


def _llama(settings: Settings, seq_len: int) -> Any:
    """Returns the config of a Llama with these settings. Raises KeyError or ValueError if there is none."""
    if settings["model_type"] != "llama":
        raise ValueError(f"its model_type is {settings['model_type']}, not llama")
    dim = settings["hidden_size"]
    heads = settings["num_attention_heads"]
    fixed = {"head_dim": dim // heads, "hidden_act": "silu", "attention_bias": False, "mlp_bias": False}
    for key, value in (fixed | {"quantization_config": None}).items():
        if settings.get(key) not in (None, value):
            raise ValueError(f"torchtitan's Llama does not support {key} {settings[key]}")
    rope = {"dim": dim // heads, "theta": settings.get("rope_theta", 10000.0)}
    scaling = settings.get("rope_scaling")
    if scaling and scaling.get("rope_type") != "llama3":
        raise ValueError(f"only Llama 3's rope_scaling is supported, not {scaling}")
    config = upstream.llama_config(
        seq_len,
        rope | upstream.rope_fields(scaling),
        dim=dim,
        n_heads=heads,
        n_kv_heads=settings.get("num_key_value_heads"),
        n_layers=settings["num_hidden_layers"],
        hidden_dim=settings["intermediate_size"],
    )
    _set_outer_layers(config, settings)
    return config


def _set_outer_layers(config: Any, settings: Settings) -> None:
    """Sets what `llama_config` leaves as in llama3_8b: the embedding, the norms, the output layer and the loss."""
    model = upstream.model_config(config)
    dim = settings["hidden_size"]
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = dim
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = settings["vocab_size"]
    model.enable_weight_tying = settings.get("tie_word_embeddings", False)
    model.norm.eps = settings.get("rms_norm_eps", 1e-6)
    for layer in model.layers:
        layer.attention_norm.eps = layer.ffn_norm.eps = model.norm.eps
    config.loss.loss_fn.global_vocab_size = model.vocab_size


def _with_flat_rope(settings: Settings) -> Settings:
    """Replaces the `rope_parameters` of transformers 5 by the keys that all versions read."""
    settings = dict(settings)
    parameters = settings.pop("rope_parameters", None)
    if parameters:
        rope = dict(parameters)
        settings["rope_theta"] = rope.pop("rope_theta", settings.get("rope_theta", 10000.0))
        settings["rope_scaling"] = None if rope.get("rope_type", "default") == "default" else rope
    return settings


def _architecture(model: Any, family: str) -> Settings:
    attention = model.layers[0].attention
    return {
        "model_type": family,
        "vocab_size": model.vocab_size,
        "hidden_size": model.dim,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": attention.n_heads,
        "num_key_value_heads": attention.n_kv_heads or attention.n_heads,
        "head_dim": attention.head_dim or model.dim // attention.n_heads,
        "rms_norm_eps": model.norm.eps,
        "tie_word_embeddings": model.enable_weight_tying,
        "rope_theta": float(attention.rope.theta),
        "rope_scaling": _scaling(attention.rope),
    } | _feed_forward(model.layers[0], family)


def _feed_forward(layer: Any, family: str) -> Settings:
    block = layer.feed_forward or layer.moe
    if not hasattr(block, "router"):
        return {"intermediate_size": block.w2.in_features}
    return {
        "model_type": f"{family}_moe",
        "num_experts": block.num_experts,
        "num_experts_per_tok": block.router.top_k,
        "norm_topk_prob": block.router.route_norm,
        "moe_intermediate_size": upstream.expert_width(block),
    }


def _scaling(rope: Any) -> Settings | None:
    scaling = upstream.rope_scaling(rope)
    if scaling and scaling["rope_type"] == "yarn":
        scaling["attention_factor"] = 1.0  # in torchtitan, these models only rotate
    return scaling
