"""`submitit.AutoExecutor(folder, cluster="slurm_ft")`: submitit's Slurm executor, with runs of slurm-ft as jobs.

All parameters of submitit's Slurm executor mean what they mean there, under `slurm_` or without a prefix. Those in
OWN are ours, as `slurm_ft_spares=1`; batch.py says what they and their absence mean. A job is submitit's too, with the
run behind it.

submitit imports this in every program that uses it, whatever its cluster, and in every task. So what a run is made of
is imported (batch.py) when it is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from submitit.auto import auto
from submitit.auto.auto import AutoExecutor, _convert_deprecated_args
from submitit.slurm.slurm import SlurmExecutor

from slurm_ft.submitit_plugin.environment import NAME

SLURM_FT_PARAMETERS = frozenset({
    "nodes_per_replica", "min_replicas", "spares", "restarts_in_place", "restarts_by_step", "hang_after", "save_every",
    "keep_saves", "outage_timeout", "reconnect_timeout",
})  # fmt: skip
"""Our own parameters; their defaults are in batch.py."""

SLURM_FT_PREFIX, SLURM_PREFIX = f"{NAME}_", "slurm_"


def patch_auto_executor() -> None:
    """Have submitit.AutoExecutor know our prefix. What it does for other clusters stays as it is.

    It takes the part of a parameter before its first underscore for the executor's name. So for `cluster="slurm_ft"` it
    would refuse `slurm_ft_spares` and drop `slurm_partition`, and for another cluster it would refuse
    `slurm_ft_spares`, where it passes over what is meant for other executors.

    The first AutoExecutor of a program loads us while it is being made, so its constructor cannot be what we change.
    """
    auto.flexible_init = _with_prefix_in_constructor(auto.flexible_init)
    AutoExecutor._internal_update_parameters = _with_prefix_in_updates(AutoExecutor._internal_update_parameters)


def _with_prefix_in_constructor(original: Callable[..., Any]) -> Callable[..., Any]:
    def make(executor: Any, folder: Any, **kwargs: Any) -> Any:
        if executor.name() == NAME:
            return executor(folder, **_pop_prefixed(kwargs))
        return original(
            executor, folder, **{name: value for name, value in kwargs.items() if not name.startswith(SLURM_FT_PREFIX)}
        )

    return make


def _with_prefix_in_updates(original: Callable[..., None]) -> Callable[..., None]:
    def update(self: AutoExecutor, **kwargs: Any) -> None:
        kwargs = {name: value for name, value in kwargs.items() if value is not None}
        if self.cluster != NAME:
            _reject_unknown(kwargs, SLURM_FT_PREFIX)
            original(self, **{name: value for name, value in kwargs.items() if not name.startswith(SLURM_FT_PREFIX)})
            return
        _convert_deprecated_args(kwargs, self._deprecated_args)
        _reject_unknown(kwargs, SLURM_PREFIX)
        own = _pop_prefixed(kwargs)
        original(self, **kwargs)
        executor = self._executor
        shared = {name: own.pop(name) for name in list(own) if name in executor._equivalence_dict()}
        executor._internal_update_parameters(**executor._convert_parameters(shared), **own)

    return update


def _pop_prefixed(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Take what is meant for us out of these parameters, without its prefix. `slurm_ft_` wins over `slurm_`."""
    own: dict[str, Any] = {}
    for prefix in (SLURM_FT_PREFIX, SLURM_PREFIX):
        for name in [name for name in kwargs if name.startswith(prefix)]:
            own.setdefault(name.removeprefix(prefix), kwargs.pop(name))
    return own


def _reject_unknown(kwargs: Iterable[str], prefix: str) -> None:
    """Raises NameError, as AutoExecutor does, for a parameter with this prefix that we do not have."""
    known = SLURM_FT_PARAMETERS | SlurmExecutor._valid_parameters() | AutoExecutor._valid_parameters()
    names = [name for name in kwargs if name.startswith(prefix)]
    if unknown := [
        name for name in names if name.removeprefix(SLURM_FT_PREFIX).removeprefix(SLURM_PREFIX) not in known
    ]:
        raise NameError(f"Unknown arguments for executor {NAME!r}: {', '.join(unknown)}. Valid: {sorted(known)}")
