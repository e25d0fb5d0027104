"""Completes torchtitan's Hugging Face export, which holds weights only, so that `from_pretrained` loads it."""

from __future__ import annotations

import json
import logging
import shutil
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.titan import upstream

logger = logging.getLogger(__name__)

ASSETS = ("config.json", "generation_config.json", "tokenizer*", "special_tokens_map.json", "vocab.*", "merges.txt",
          "chat_template.*")  # fmt: skip


def complete(folder: Path, config: Any, tokenizer: Any) -> None:
    """Adds the tokenizer and `config.json` to the export in `folder`. `config` is the trainer's."""
    for pattern in ASSETS:
        for file in Path(config.hf_assets_path).glob(pattern):
            if file.is_file():
                shutil.copyfile(file, folder / file.name)
    shutil.rmtree(folder / "sharded", ignore_errors=True)  # the ranks' files, which torchtitan has merged
    file = folder / "config.json"
    if type(config.model_spec.model).__qualname__ in ("Llama3Model.Config", "FaultTolerantLlama3Model.Config"):
        settings = {"bos_token_id": tokenizer.bos_id, "eos_token_id": tokenizer.eos_id}
        settings |= json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
        # The assets may describe another size than the one that was trained.
        settings |= _llama(config.model_spec.model, upstream.seq_len(config))
        settings.pop("rope_parameters", None)
        settings["dtype"] = settings["torch_dtype"] = config.checkpoint.export_dtype
        file.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")
    elif not file.exists():
        logger.warning("%s has no config.json; add one to %s for transformers", config.hf_assets_path, folder)


def _llama(model: Any, seq_len: int) -> dict[str, Any]:
    layer = model.layers[0]
    attention = layer.attention
    rope = layer.attention.rope
    scalings = {
        "none": None,
        "llama": {
            "rope_type": "llama3",
            "factor": rope.scaling_factor,
            "low_freq_factor": rope.low_freq_factor,
            "high_freq_factor": rope.high_freq_factor,
            "original_max_position_embeddings": rope.original_max_position_embeddings,
        },
        "yarn": {
            "rope_type": "yarn",
            "factor": rope.rope_factor,
            "attention_factor": 1.0,
            "beta_fast": rope.beta_fast,
            "beta_slow": rope.beta_slow,
            "truncate": rope.truncate,
            "original_max_position_embeddings": rope.original_seq_len,
        },
    }
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": model.vocab_size,
        "hidden_size": model.dim,
        "intermediate_size": layer.feed_forward.w2.in_features,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": attention.n_heads,
        "num_key_value_heads": attention.n_kv_heads or attention.n_heads,
        "head_dim": attention.head_dim or model.dim // attention.n_heads,
        "rms_norm_eps": model.norm.eps,
        "tie_word_embeddings": model.enable_weight_tying,
        "max_position_embeddings": max(seq_len, 131072),  # torchtitan cuts Llama 3's to the training length
        "rope_theta": float(rope.theta),
        "rope_scaling": scalings[rope.scaling],
    }
