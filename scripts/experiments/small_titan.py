"""Small variants of torchtitan's debug model."""

from __future__ import annotations

from typing import Any

from slurm_ft.train.config_registry import for_cpu, llama3_debugmodel


def llama3_two_layers(seq_len: int = 64) -> Any:
    config = llama3_debugmodel(seq_len)
    config.model.layers = config.model.layers[:2]
    return config


def llama3_narrow() -> Any:
    """Two layers of width 64, and tied embeddings for 512 tokens."""
    from torchtitan.models.llama3 import _build_llama3_layers

    config = llama3_debugmodel()
    model = config.model
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = 64
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 512
    model.enable_weight_tying = True
    rope = model.layers[0].attention.rope
    model.layers = _build_llama3_layers(n_layers=2, dim=64, n_heads=4, hidden_dim=192, rope=rope, attn_backend="flex")
    config.loss = getattr(config.loss, "loss_fn", config.loss)  # chunks only cost time at this size
    config.loss.global_vocab_size = model.vocab_size
    return for_cpu(config)
