"""A pickled model config, which another Python or torchtitan may have to read."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import dill  # configs contain closures. Unlike cloudpickle, it comes with torchtitan

from slurm_ft.errors import UsageError
from slurm_ft.train.patches.versions import find_version
from slurm_ft.train.titan import migrations

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


class ConfigPickle(NamedTuple):
    """`versions` are those of the writer. Release 0.4.0 stored none."""

    data: bytes
    versions: dict[str, str]

    @staticmethod
    def of(config: Any) -> ConfigPickle:
        return ConfigPickle(dill.dumps(config), _installed())

    def load(self) -> Any:
        """Unpickles the config. If another Python has written it, the functions in it cannot be called."""
        if self._writer().get("Python", PYTHON) == PYTHON:
            return _Unpickler(io.BytesIO(self.data)).load()
        return _WithoutBytecode(self).load()

    def unusable(self, cause: object) -> UsageError:
        """Returns an error that names the versions which the config needs."""
        writer = _listed(self._writer()) or "the run's versions"
        return UsageError(
            f"cannot rebuild the checkpoint's model with {_listed(_installed())}: {cause}",
            f"export it with {writer}, and with the modules of the run's config on PYTHONPATH",
        )

    def _writer(self) -> dict[str, str]:
        """Returns the versions that have written the pickle."""
        if self.versions or not self.data:
            return self.versions
        return migrations.infer_versions(self.data)


class _Unpickler(dill.Unpickler):  # type: ignore[misc]
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(migrations.MOVED_MODULES.get(module, module), name)


class _WithoutBytecode(_Unpickler):
    """Replaces the functions that were pickled by value, because the bytecode of another Python can crash this one.

    In stock configs they only initialize weights, which an export does not do.
    """

    def __init__(self, pickled: ConfigPickle) -> None:
        super().__init__(io.BytesIO(pickled.data))
        self._pickled = pickled

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("dill._dill", "_create_code"):
            return lambda *_: None
        if (module, name) == ("dill._dill", "_create_function"):
            return self._placeholder
        return super().find_class(module, name)

    def _placeholder(self, *_: Any) -> Callable[..., NoReturn]:
        def refuse(*_: Any, **__: Any) -> NoReturn:
            raise self._pickled.unusable("its config contains code for another Python")

        return refuse


def _installed() -> dict[str, str]:
    return {name: str(find_version(name)) for name in ("torchtitan", "torch")} | {"Python": PYTHON}


def _listed(versions: dict[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in versions.items())
