"""Patches submitit.AutoExecutor to accept parameters with the `slurm_ft_` prefix."""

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
"""The parameters that this plugin adds. Their defaults are in parameters.py."""

SLURM_FT_PREFIX = f"{NAME}_"
SLURM_PREFIX = "slurm_"


def patch_auto_executor() -> None:
    """Makes AutoExecutor understand the `slurm_ft_` prefix, without changing how it treats other parameters.

    AutoExecutor takes the text before a parameter's first underscore as the executor name. Unpatched, it rejects
    `slurm_ft_spares` on every cluster, and drops `slurm_partition` for `cluster="slurm_ft"`.

    The constructor itself cannot be patched, because it is already running when submitit loads this plugin.
    """
    auto.flexible_init = _with_prefix_in_constructor(auto.flexible_init)
    AutoExecutor._internal_update_parameters = _with_prefix_in_updates(AutoExecutor._internal_update_parameters)


def _with_prefix_in_constructor(original: Callable[..., Any]) -> Callable[..., Any]:
    def make(executor: Any, folder: Any, **kwargs: Any) -> Any:
        if executor.name() == NAME:
            return executor(folder, **_pop_prefixed(kwargs))
        return original(executor, folder, **_without_own_parameters(kwargs))

    return make


def _with_prefix_in_updates(original: Callable[..., None]) -> Callable[..., None]:
    def update(self: AutoExecutor, **kwargs: Any) -> None:
        kwargs = {name: value for name, value in kwargs.items() if value is not None}
        if self.cluster != NAME:
            _reject_unknown(kwargs, SLURM_FT_PREFIX)
            original(self, **_without_own_parameters(kwargs))
            return
        _convert_deprecated_args(kwargs, self._deprecated_args)
        _reject_unknown(kwargs, SLURM_PREFIX)
        parameters = _pop_prefixed(kwargs)
        original(self, **kwargs)
        executor = self._executor
        shared = {name: parameters.pop(name) for name in list(parameters) if name in executor._equivalence_dict()}
        executor._internal_update_parameters(**executor._convert_parameters(shared), **parameters)

    return update


def _without_own_parameters(kwargs: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in kwargs.items() if not name.startswith(SLURM_FT_PREFIX)}


def _pop_prefixed(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Pops the `slurm_ft_*` and `slurm_*` parameters and returns them unprefixed. `slurm_ft_` takes precedence."""
    parameters: dict[str, Any] = {}
    for prefix in (SLURM_FT_PREFIX, SLURM_PREFIX):
        for name in [name for name in kwargs if name.startswith(prefix)]:
            parameters.setdefault(name.removeprefix(prefix), kwargs.pop(name))
    return parameters


def _reject_unknown(kwargs: Iterable[str], prefix: str) -> None:
    """Raises NameError, as AutoExecutor does, for an unknown parameter that starts with `prefix`."""
    known = SLURM_FT_PARAMETERS | SlurmExecutor._valid_parameters() | AutoExecutor._valid_parameters()
    names = [name for name in kwargs if name.startswith(prefix)]
    unknown = [name for name in names if name.removeprefix(SLURM_FT_PREFIX).removeprefix(SLURM_PREFIX) not in known]
    if unknown:
        raise NameError(f"Unknown arguments for executor {NAME!r}: {', '.join(unknown)}. Valid: {sorted(known)}")
