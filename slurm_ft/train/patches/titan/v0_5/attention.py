"""An attention kernel for CPUs. All those of torchtitan need a GPU to train."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.models.common.attention import FlexInnerAttention, InnerAttention, VarlenInnerAttention

from slurm_ft.train.patches.titan.fields import component_class, convert


class MaskedAttention(InnerAttention):  # type: ignore[misc]
    """Causal attention within each document of a packed batch."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):  # type: ignore[misc]
        @property
        def is_full_attention(self) -> bool:
            return True

        def build_attention_metadata(self, positions: torch.Tensor, **_: Any) -> torch.Tensor:
            documents = (positions == 0).cumsum(0)
            return (documents[:, None] == documents).tril()

    def __init__(self, config: Config) -> None:
        super().__init__()

    def forward(
        self,
        q_THK: torch.Tensor,  # torchtitan's sharding configs refer to these names
        k_THK: torch.Tensor,
        v_THV: torch.Tensor,
        *,
        attention_metadata: torch.Tensor,
        scale: float | None = None,
        enable_gqa: bool = False,
    ) -> torch.Tensor:
        query, key, value = (tensor.transpose(0, 1)[None] for tensor in (q_THK, k_THK, v_THV))
        output = torch.nn.functional.scaled_dot_product_attention(
            query, key, value, attention_metadata, scale=scale, enable_gqa=enable_gqa
        )
        return output[0].transpose(0, 1)


def use_sdpa(model: Any) -> str:
    """Replaces the attention kernels that need a GPU. Returns a description of the new one, or "" if there was none."""
    kinds = FlexInnerAttention.Config, VarlenInnerAttention.Config
    kernels = list(model.traverse(kinds))
    for path, kernel, attention, name in kernels:
        is_stock = component_class(kernel) in (FlexInnerAttention, VarlenInnerAttention)  # LoRA subclasses the config
        if not is_stock or not kernel.is_full_attention:
            raise ValueError(f"the attention in {path} needs a GPU")
        setattr(attention, name, convert(MaskedAttention.Config, kernel))
    return "SDPA" if kernels else ""
