"""A config with torchtitan's `sdc_replayer`, in which replica 1 gets a wrong but finite gradient.

CHECKED_STEPS is the replayer's `num_steps`, or 0 for none. FLIPS has items STEP:PASS, which flip a bit in that backward
pass of the step, counted from 1 over all its tries. STEP:kill ends the first attempt there. Each rank lists the steps
of its backward passes in RUN/passes.REPLICA.ATTEMPT.RANK.
"""

import os
import signal
from pathlib import Path

import narrow_llama
import torch

from slurm_ft.train.titan.trainer import Trainer

EXPONENT_BIT = 1 << 27


def _flipped(gradient):
    wrong = gradient.clone()
    wrong.view(-1)[:1].view(torch.int32).bitwise_xor_(EXPONENT_BIT)
    return wrong


def _corrupt(trainer):
    info = trainer.info
    attempt = os.environ["SLURM_FT_ATTEMPT"]
    is_victim = (info.replica, info.rank, attempt) == (1, info.ranks - 1, "1")
    flips = os.environ.get("FLIPS", "").split() if is_victim else []
    record = Path(info.run, f"passes.{info.replica}.{attempt}.{info.rank}")
    steps = []

    def on_gradient(gradient):
        if trainer.manager.warming_up:
            return gradient
        steps.append(trainer.step)
        record.write_text(" ".join(map(str, steps)))
        if f"{trainer.step}:kill" in flips:
            os.kill(os.getpid(), signal.SIGKILL)
        return _flipped(gradient) if f"{trainer.step}:{steps.count(trainer.step)}" in flips else gradient

    def on_forward(module, inputs, output):
        output.register_hook(on_gradient)

    trainer.engine.model_parts[0].tok_embeddings.register_forward_hook(on_forward)


def config():
    from torchtitan.observability.sdc_replayer import SDCReplayer

    train = Trainer.train

    def corrupt_and_train(trainer):
        _corrupt(trainer)
        train(trainer)

    Trainer.train = corrupt_and_train
    result = narrow_llama.debugmodel()
    result.debug.deterministic = True
    if steps := int(os.environ["CHECKED_STEPS"]):
        result.sdc_replayer = SDCReplayer.Config(num_steps=steps)
    return result
