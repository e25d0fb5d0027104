"""Converts between torchtitan's models and those of Hugging Face."""

from __future__ import annotations

import dataclasses
from typing import Any

from torchtitan.components.checkpointer import base
from torchtitan.models.common import rope as ropes

from slurm_ft.train.patches.titan.fields import component_class


def state_dict_adapter(config: Any) -> Any:
    """Returns the class that converts the weights of the config's model to the Hugging Face format, or None."""
    return component_class(config.model).state_dict_adapter_cls


def expert_width(moe: Any) -> int:
    return int(moe.routed_experts.w2.in_features)


def rope_scaling(rope: Any) -> dict[str, Any] | None:
    """Returns the `rope_scaling` of transformers for a RoPE config."""
    if rope.scaling is None:
        return None
    settings = dataclasses.asdict(rope.scaling)
    if isinstance(rope.scaling, ropes.Llama3ScalingConfig):
        return {"rope_type": "llama3", **settings}
    settings["original_max_position_embeddings"] = settings.pop("original_seq_len")
    return {"rope_type": "yarn", **settings}


def rope_fields(scaling: dict[str, Any] | None) -> dict[str, Any]:
    """Returns the fields of a RoPE config for Llama 3's `rope_scaling` of transformers, or for none."""
    if not scaling:
        return {"scaling": None}
    names = (item.name for item in dataclasses.fields(ropes.Llama3ScalingConfig))
    return {"scaling": ropes.Llama3ScalingConfig(**{name: scaling[name] for name in names})}


def cast_for_export(state: dict[str, Any], dtype: Any, model: Any) -> dict[str, Any]:
    """Returns a part of the model's state in the dtypes that torchtitan exports for `export_dtype`."""
    return dict(base.export_state_dict(state, dtype=dtype, model_parts=[model]))
