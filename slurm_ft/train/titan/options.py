"""The options of `titan` that can be checked without importing torch."""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import math
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.runtime.shared_runs import VARYING_BATCH

MODES = {"diloco": "diloco", "local-sgd": "local_sgd", "per-step": None}


class UnavailableHere(UsageError):
    """The config needs a module or a GPU that this node lacks. The job's nodes may have it."""


class MissingData(UnavailableHere):
    """`--dataset-path` does not exist on this node."""


def _registries() -> dict[str, Path]:
    """Returns the config registries by module name, ours first."""
    registries = {"slurm_ft.train.config_registry": Path(__file__).parents[1] / "config_registry.py"}
    spec = importlib.util.find_spec("torchtitan")
    if spec is None or spec.origin is None:
        return registries
    root = Path(spec.origin).parent
    files = sorted((root / "models").rglob("config_registry.py"))
    files += sorted((root / "experiments").rglob("config_registry.py"))
    recipes = sorted(root.parent.glob("torchtitan_recipes/**/[!_]*.py"))
    files += sorted(recipes, key=lambda file: file.parent.name != "models")
    for file in files:
        module = ".".join(file.relative_to(root.parent).with_suffix("").parts)
        registries[module] = file
    return registries


def _registry_of(name: str) -> str:
    """Returns the module that defines the config `name`. Raises UsageError if none does.

    It searches the source text, because some registries import optional packages.
    """
    known: list[str] = []
    for module, file in _registries().items():
        known += re.findall(r"^def ([a-z]\w*)\(", file.read_text(encoding="utf-8"), re.MULTILINE)
        if name in known:
            return module
    similar = " or ".join(difflib.get_close_matches(name, set(known)))
    hint = f"did you mean {similar}?" if similar else "name a config such as llama3_8b, or your own as module:function"
    if Path(name, "config.json").is_file():
        hint = f"for the model in that folder, write --config ./{name}"
    raise UsageError(f"--config {name}: neither torchtitan nor slurm-ft has this config", hint)


def find_config(name: str, module: str | None = None) -> Callable[[], Any]:
    """Returns the function for `--config NAME [--module MODULE]`. Raises UsageError."""
    candidate, registry = _import_first(_candidate_modules(name, module), name)
    function_name = name.rpartition(":")[2]
    function: Callable[[], Any] | None = getattr(registry, function_name, None)
    if not callable(function):
        own = [key for key, value in vars(registry).items() if getattr(value, "__module__", "") == candidate]
        public = ", ".join(key for key in own if not key.startswith("_"))
        hint = f"it has {public or 'no functions'}"
        raise UsageError(f"--config {name}: {candidate} has no function {function_name}", hint)
    return function


def _candidate_modules(name: str, module: str | None) -> list[str]:
    """Returns the modules that may define the config, in the order in which they are tried."""
    prefix = name.rpartition(":")[0]
    if prefix:
        return [prefix]
    if not module:
        return [_registry_of(name)]
    return [
        f"torchtitan.models.{module}.config_registry",
        f"torchtitan.experiments.{module}.config_registry",
        f"{module}.config_registry",
        f"torchtitan_recipes.models.{module}",
        module,
    ]


def _import_first(candidates: list[str], config: str) -> tuple[str, ModuleType]:
    """Returns the first candidate that exists, and its module. Raises UnavailableHere if it or an import is missing."""
    for candidate in candidates:
        try:
            return candidate, importlib.import_module(candidate)
        except ModuleNotFoundError as failure:
            missing = failure
            lacks_own_import = not f"{candidate}.".startswith(f"{failure.name}.")
            if lacks_own_import:
                break
    hint = "install it in the training's environment, or add its directory to PYTHONPATH"
    raise UnavailableHere(f"--config {config}: cannot import {missing.name}", hint) from missing


def check_constant_batch(method: str | None) -> None:
    """Raises UsageError unless the semi_sync_method `method` means per-step mode."""
    if method is not None:
        raise UsageError("--constant-batch needs replicas that synchronize in every step", "use --mode per-step")


def check_shared_mode(method: str | None) -> None:
    """Raises UsageError unless the semi_sync_method `method` can keep the global batch of a shared run constant."""
    if method is not None:
        name = "DiLoCo" if method.lower() == "diloco" else "LocalSGD"
        hint = "give titan --mode per-step, or accept a varying batch with slurm-ft's --varying-batch"
        raise UsageError(VARYING_BATCH.format(name), hint)


def check_outer_mode(options: dict[str, Any], method: str | None) -> None:
    """Raises UsageError if the options tune an outer optimizer, and the semi_sync_method `method` has none."""
    is_tuned = options["outer_lr"] is not None or options["outer_momentum"] is not None
    if is_tuned and str(method).lower() != "diloco":
        raise UsageError("--outer-lr and --outer-momentum apply to DiLoCo only", "remove them, or use --mode diloco")


def check_outer_values(rate: float | None, momentum: float | None) -> None:
    """Raises UsageError for values with which DiLoCo cannot converge. None stands for an omitted option."""
    if rate is not None and not 0 < rate < math.inf:
        raise UsageError(f"the outer learning rate {rate:g} is out of range", "use an --outer-lr above 0, such as 0.7")
    if momentum is not None and not 0 <= momentum < 1:
        hint = "use an --outer-momentum of at least 0 and below 1, such as 0.9"
        raise UsageError(f"the outer momentum {momentum:g} is out of range", hint)


def check_schedule(sync_steps: int, fragments: int) -> None:
    """Raises UsageError if DiLoCo cannot synchronize the fragments at equal distances."""
    if sync_steps % fragments:
        raise UsageError(
            f"--sync-steps {sync_steps} is not a multiple of --fragments {fragments}",
            f"use --sync-steps {(sync_steps // fragments + 1) * fragments}",
        )
