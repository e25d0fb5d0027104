"""A torchtitan config with the 32 layers and 291 parameters of Llama 3 8B, at 1/64 of its width. It records steps."""

from __future__ import annotations

import os
from typing import Any

from slurm_ft.train.config_registry import ASSETS
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.titan.text_loader import TextLoader
from steps import recording
from steps.timeline import LAYERS, STEPS

WIDTH = 64
VOCABULARY = 2048


def llama() -> Any:
    sizes = {"n_layers": LAYERS, "dim": WIDTH, "n_heads": 4, "n_kv_heads": 1, "hidden_dim": 224, "fuse_qkv": False}
    config = upstream.llama_config(8, {"dim": WIDTH // 4, "max_seq_len": 64}, **sizes)
    model = upstream.model_config(config)
    model.dim = WIDTH
    model.vocab_size = VOCABULARY
    model.tok_embeddings.num_embeddings = VOCABULARY
    model.tok_embeddings.embedding_dim = WIDTH
    model.norm.normalized_shape = WIDTH
    model.lm_head.in_features = WIDTH
    model.lm_head.out_features = VOCABULARY
    upstream.use_sdpa(model)
    config.loss.loss_fn.global_vocab_size = VOCABULARY
    config.loss.num_chunks = 2
    config.hf_assets_path = str(ASSETS)
    config.dataloader = TextLoader.Config(dataset_path=str(ASSETS))
    config.activation_checkpoint = None
    config.training.disable_cuda_graphs = True
    config.training.local_batch_size = 1
    config.training.steps = STEPS
    config.metrics.log_freq = 1000
    config.metrics.enable_tensorboard = False
    config.profiler.enable_profiling = False
    config.debug.enable_structured_logging = False
    config.debug.seed = 1
    if "STEP_TIMELINE" in os.environ:
        _record_steps()
    return config


def _record_steps() -> None:
    from torchtitan.trainer import Trainer as StockTrainer

    def train_step(original: Any, trainer: Any, batches: Any) -> None:
        if trainer.step == 1:
            [model] = trainer.model_parts
            recording.observe(model.layers.values(), model.parameters())
        recording.begin_step(trainer.step)
        original(trainer, batches)

    recording.place_rank()
    recording.note_calls(TextLoader, "batch", before="load")
    recording.note_calls(StockTrainer, "forward_backward_step", before="pass", after="pass end")
    if recording.is_stock():
        recording.wrap(StockTrainer, "train_step", train_step)
    else:
        from slurm_ft.train.titan.trainer import Trainer

        recording.wrap(Trainer, "train_step", train_step)
