"""The model and the training step of recorded_titan.py's configs, in plain PyTorch."""

import math

import torch
from torch.nn import functional

LAYERS = 2
HEAD_SIZE = 16
PEAK_RATE = 2e-3
WARMUP_STEPS = 2
DECAY_SHARE = 0.8
MAX_NORM = 1.0
EXPORTED_NAMES = {
    "tok_embeddings": "embed_tokens",
    "attention_norm": "input_layernorm",
    "attention": "self_attn",
    "wq": "q_proj",
    "wk": "k_proj",
    "wv": "v_proj",
    "wo": "o_proj",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward": "mlp",
    "w1": "gate_proj",
    "w2": "down_proj",
    "w3": "up_proj",
}


def rotate(heads, positions):
    """Applies Llama 3.1's rotary embedding, which slows the long waves by up to 8."""
    frequencies = 500_000 ** -(torch.arange(0, HEAD_SIZE, 2) / HEAD_SIZE)
    turns_per_context = 8192 * frequencies / math.tau
    frequencies = torch.lerp(frequencies / 8, frequencies, ((turns_per_context - 1) / 3).clamp(0, 1))
    angles = positions[:, None, :, None] * frequencies
    even = heads[..., 0::2]
    odd = heads[..., 1::2]
    return torch.cat([even * angles.cos() - odd * angles.sin(), even * angles.sin() + odd * angles.cos()], dim=-1)


def attend(fused, positions, documents):
    query, key, value = fused.unflatten(-1, (-1, 3, HEAD_SIZE)).transpose(1, 2).unbind(-2)
    scores = rotate(query, positions) @ rotate(key, positions).mT / math.sqrt(HEAD_SIZE)
    is_future = torch.ones_like(scores, dtype=torch.bool).triu(1)
    is_foreign = documents[:, None, :, None] != documents[:, None, None, :]
    return (scores.masked_fill(is_future | is_foreign, -math.inf).softmax(-1) @ value).transpose(1, 2).flatten(2)


def with_separate_gates(weights):
    """torchtitan 0.4 stacks the first two matrices of a feed-forward layer."""
    result = dict(weights)
    for name in [name for name in weights if "w13" in name]:
        result[name.replace("w13", "w1")], result[name.replace("w13", "w3")] = result.pop(name)
    return result


def logits(weights, tokens, positions, documents):
    """A token attends to the earlier tokens that have its number in `documents`."""
    weights = with_separate_gates(weights)

    def linear(name, inputs):
        return inputs @ weights[f"{name}.weight"].T

    def norm(name, inputs):
        return inputs * (inputs.square().mean(-1, keepdim=True) + 1e-5).rsqrt() * weights[f"{name}.weight"]

    hidden = weights["tok_embeddings.weight"][tokens]
    for layer in (f"layers.{index}" for index in range(LAYERS)):
        fused = linear(f"{layer}.attention.qkv_linear.wqkv", norm(f"{layer}.attention_norm", hidden))
        hidden = hidden + linear(f"{layer}.attention.wo", attend(fused, positions, documents))
        normed = norm(f"{layer}.ffn_norm", hidden)
        gate = functional.silu(linear(f"{layer}.feed_forward.w1", normed))
        hidden = hidden + linear(f"{layer}.feed_forward.w2", gate * linear(f"{layer}.feed_forward.w3", normed))
    return linear("lm_head", norm("norm", hidden))


def adamw(weights):
    return torch.optim.AdamW(weights.values(), betas=(0.9, 0.95), eps=1e-5, weight_decay=0.1)


def learning_rate(step, steps):
    """Rises, stays and falls linearly. Steps count from 1."""
    decay_steps = min(round(DECAY_SHARE * steps), steps - WARMUP_STEPS)
    return PEAK_RATE * min(step / WARMUP_STEPS, 1, (steps + 1 - step) / decay_steps)


def train_step(weights, optimizer, batches, rate):
    *inputs, labels = map(torch.cat, zip(*batches, strict=True))
    optimizer.zero_grad()
    functional.cross_entropy(logits(weights, *inputs).flatten(0, 1), labels.flatten()).backward()
    torch.nn.utils.clip_grad_norm_(weights.values(), MAX_NORM)
    optimizer.param_groups[0]["lr"] = rate
    optimizer.step()


def unfused(weights):
    """Returns the weights with separate matrices for queries, keys and values."""
    result = with_separate_gates(weights)
    for name in [name for name in weights if "wqkv" in name]:
        matrices = result.pop(name).unflatten(0, (-1, 3, HEAD_SIZE)).unbind(1)
        for part, matrix in zip(("wq", "wk", "wv"), matrices, strict=True):
            result[name.replace("wqkv", part)] = matrix.flatten(0, 1)
    return result


def exported(weights):
    """Returns the weights as transformers names them. Its rotary embedding pairs the two halves of a head."""
    result = {}
    for name, tensor in unfused(weights).items():
        if name.endswith(("wq.weight", "wk.weight")):
            tensor = tensor.unflatten(0, (-1, HEAD_SIZE // 2, 2)).transpose(1, 2).flatten(0, 2)
        parts = [EXPORTED_NAMES.get(part, part) for part in name.split(".") if part != "qkv_linear"]
        result[".".join(parts if parts[0] == "lm_head" else ["model", *parts])] = tensor
    return result
