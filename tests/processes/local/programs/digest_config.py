"""A reduced torchtitan debug model whose trainer writes a digest of its whole state when it closes.

Use with `titan --config digest_config:small`. KILLS is a JSON list of [replica, attempt, step, where] at which ranks
SIGKILL themselves: in the `forward` pass, in the `optimizer` step, before the `quorum` request, or between the `commit`
vote and the outer step.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
from pathlib import Path
from typing import Any

from slurm_ft.train import config_registry, ft
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.replicas.healing.catch_up import joiner
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.train.titan.trainer import Trainer

KILLS = json.loads(os.environ.get("KILLS", "[]"))
_trainer: list[Any] = []
joiner.MAX_LAG = 0.0  # as with the long steps of a real model


def _maybe_die(where: str) -> None:
    step = _trainer[0].step if _trainer else 0
    if [int(os.environ["SLURM_FT_REPLICA"]), int(os.environ["SLURM_FT_ATTEMPT"]), step, where] in KILLS:
        os.kill(os.getpid(), signal.SIGKILL)


def small() -> Any:
    config = config_registry.llama3_debugmodel(seq_len=16)
    config.model.layers = config.model.layers[:2]
    upstream.set_batch_size(config, 1)
    return config


def _digest(trainer: Any) -> str:
    total = hashlib.sha256()
    states = trainer.state.weights()
    optimizers = list(trainer.engine.optim.optimizers)
    for fragment in getattr(trainer.sync, "_fragments", ()):
        states.append(fragment.original_parameters)
        optimizers.append(fragment._outer_optimizer)
    states.append({name: local(tensor) for name, tensor in TrainingState([], optimizers).optimizer_tensors().items()})
    for state in states:
        for name, tensor in state.items():
            total.update(name.encode())
            total.update(tensor.detach().contiguous().numpy().tobytes() if hasattr(tensor, "numpy") else b"")
    total.update(f"{trainer.step} {trainer.manager.state_dict()}".encode())
    return total.hexdigest()


def _write_digest(trainer: Any) -> None:
    info = trainer.info
    Path(os.environ["SLURM_FT_RUN"], f"digest.{info.replica}.{info.rank}").write_text(
        f"{trainer.step} {_digest(trainer)}\n"
    )


_close = Trainer.close


def _digest_and_close(trainer: Any) -> None:
    _write_digest(trainer)
    _close(trainer)


Trainer.close = _digest_and_close  # type: ignore[method-assign]


_loop = Trainer._loop
_forward = upstream.Engine.forward_backward
_start_quorum = ft.Manager.start_quorum
_should_commit = ft.Manager.should_commit


def _loop_with_kills(trainer: Any, *arguments: Any) -> bool:
    _trainer.append(trainer)
    for optimizer in trainer.engine.optim.optimizers:
        optimizer.register_step_post_hook(lambda *_: _maybe_die("optimizer"))
    return _loop(trainer, *arguments)


def _forward_or_die(engine: Any, **kwargs: Any) -> Any:
    _maybe_die("forward")
    return _forward(engine, **kwargs)


def _start_quorum_or_die(manager: Any, *arguments: Any, **kwargs: Any) -> None:
    _maybe_die("quorum")
    _start_quorum(manager, *arguments, **kwargs)


def _should_commit_or_die(manager: Any, *arguments: Any, **kwargs: Any) -> bool:
    committed = _should_commit(manager, *arguments, **kwargs)
    _maybe_die("commit")
    return committed


Trainer._loop = _loop_with_kills  # type: ignore[method-assign]
upstream.Engine.forward_backward = _forward_or_die
ft.Manager.start_quorum = _start_quorum_or_die  # type: ignore[method-assign]
ft.Manager.should_commit = _should_commit_or_die  # type: ignore[method-assign]
