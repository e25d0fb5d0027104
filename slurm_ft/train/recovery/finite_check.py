"""Tells whether a script's training state has NaN or infinity. It uses torch only if the program has imported it."""

from __future__ import annotations

import contextlib
import math

from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress


def loss_is_finite() -> bool:
    """Returns whether the last reported loss is finite. That is also the case if there is none."""
    loss = progress.latest.get("loss")
    return not isinstance(loss, float) or math.isfinite(loss)


def state_is_nonfinite() -> bool:
    """Returns whether the optimizers' parameters contain NaN or infinity. Without an optimizer, checks the loss."""
    optimizers = list(observer.counter.optimizers.values())
    if optimizers:
        from slurm_ft.train.state.finite import all_finite

        with contextlib.suppress(RuntimeError, TypeError):  # tensor subclasses may lack the operators
            groups = [group for optimizer in optimizers for group in optimizer.param_groups]
            trained = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
            return not all_finite(trained)
    return not loss_is_finite()
