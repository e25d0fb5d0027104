"""What an export needs besides the weights: the model's config, its `config.json` and its tokenizer.

Each checkpoint carries it as a zip archive, and passes it on to the training that loads it. So an export depends
neither on the run's command and directory, nor on the model that it started from still being there.

The tokenizer is the run's. If the starting model has the same tokenizer, its chat template and generation settings are
kept. `--checkpoint.last_save_in_hf` writes the same tokenizer and `config.json` as an export.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import dill  # configs contain closures. Unlike cloudpickle, it comes with torchtitan
import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.versions import find_version
from slurm_ft.train.titan import hf_config, migrations
from slurm_ft.train.titan.save_reader import OpenedSave, RankFile, is_save, unreadable
from slurm_ft.util import lookup

logger = logging.getLogger(__name__)

KEY = "description"
FILE = "description.zip"
"""The archive's key in a save's first file, and its name in a folder of torch.distributed.checkpoint."""
ASSETS = ("config.json", "generation_config.json", "tokenizer*", "special_tokens_map.json", "added_tokens.json",
          "vocab.*", "merges.txt", "chat_template.*")  # fmt: skip
Files = dict[str, bytes]

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


class Description(NamedTuple):
    """`model` is a pickle of torchtitan's model config and adapter class, and `dtype` the config's export_dtype."""

    assets: Files
    model: ConfigPickle
    dtype: str

    def to_bytes(self) -> bytes:
        buffer = io.BytesIO()
        files = self.assets | {"model.pickle": self.model.data, "dtype": self.dtype.encode()}
        with zipfile.ZipFile(buffer, "w") as archive:
            archive.comment = json.dumps(self.model.versions).encode()  # release 0.4.0 takes other files for assets
            for name, content in files.items():
                archive.writestr(name, content)
        return buffer.getvalue()

    @staticmethod
    def from_bytes(data: bytes) -> Description:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            files = {Path(name).name: archive.read(name) for name in archive.namelist()}
            model = ConfigPickle(files.pop("model.pickle"), json.loads(archive.comment or b"{}"))
        return Description(model=model, dtype=files.pop("dtype").decode(), assets=files)

    def build(self) -> tuple[torch.nn.Module, Any]:
        """Returns the whole model on the meta device, and torchtitan's adapter to the Hugging Face format."""
        if not self.model.data:
            hint = "its log has the cause, in a warning about `slurm-ft export`. Models with LoRA cannot be exported"
            raise UsageError("the run could not store a description of its model", hint)
        try:
            config, adapter = self.model.load()
            if adapter is None:
                raise UsageError("torchtitan has no Hugging Face format for this model", "give it a state_dict_adapter")
            with torch.device("meta"):
                return config.build(), adapter(config, None)
        except UsageError:
            raise
        except Exception as failure:  # the config of another version can fail in any way
            raise self.model.unusable(failure) from None

    def write_assets(self, folder: Path, dtype: str) -> None:
        """Adds the tokenizer and `config.json` to exported weights, so that `from_pretrained` loads them."""
        for name, content in self.assets.items():
            (folder / name).write_bytes(content)
        if hf_config.FILE not in self.assets:
            logger.warning("the run's --tokenizer-path has no config.json; add one to the export for transformers")
            return
        settings = json.loads(self.assets[hf_config.FILE]) | {"dtype": dtype, "torch_dtype": dtype}
        settings.pop("quantization_config", None)  # torchtitan has dequantized the weights
        (folder / hf_config.FILE).write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


def describe(config: Any, tokenizer: Any, resumed: str = "") -> Description:
    """Describes the model of a trainer's config. `resumed` is the run's last checkpoint, if it has one."""
    initial = config.checkpointer.initial_load_path if config.checkpointer.enable else ""
    inherited = _assets_of(resumed) or _assets_of(initial)
    assets = _assets_of(config.hf_assets_path)
    if inherited.get("tokenizer.json") in (None, assets.get("tokenizer.json")):  # so its chat template still applies
        assets = inherited | assets
    model = ConfigPickle(b"", {})
    try:
        start = json.loads((assets | inherited).get(hf_config.FILE, b"{}"))
        if settings := hf_config.settings_of(config, tokenizer, start):
            assets[hf_config.FILE] = json.dumps(settings).encode()
        model = ConfigPickle.of((config.model, upstream.state_dict_adapter(config)))
    except Exception as failure:  # a user's config can contain anything, and must still train
        logger.warning("`slurm-ft export` will not work, because the model cannot be described: %r", failure)
    return Description(assets, model, config.checkpointer.export_dtype)


def warn_of_other_torchtitan(resumed: str) -> None:
    """Warns if the run's last checkpoint is from another release, whose parameters and data positions may differ."""
    with contextlib.suppress(UsageError, OSError):  # its loader reports that
        described = stored(Path(resumed))
        if described is None:
            return
        writer = described.model.versions.get("torchtitan")
        installed = str(find_version("torchtitan"))
        if writer and writer.split(".")[:2] != installed.split(".")[:2]:
            text = f"this run began with torchtitan {writer}, so {installed} may be unable to continue it"
            warn("other_torchtitan", f"{text}; if so, run `pip install torchtitan=={writer}`")


def stored(folder: Path, save: OpenedSave | None = None) -> Description | None:
    """Returns the description in a checkpoint, which `save` may have open already. Raises UsageError."""
    data = _stored_archive(folder, save)
    if not data:
        return None
    try:
        return Description.from_bytes(data)
    except (zipfile.BadZipFile, ValueError) as failure:
        raise unreadable(folder, failure) from None


def _stored_archive(folder: Path, save: OpenedSave | None) -> bytes | None:
    if save is not None:
        return save.files[0].state.get(KEY)
    if is_save(folder):
        with contextlib.ExitStack() as stack:
            return RankFile(folder, 0, stack).state.get(KEY)
    file = folder / FILE
    return file.read_bytes() if lookup.exists(file) else None


def _assets_of(path: str | None) -> Files:
    """Returns the assets of a checkpoint or a Hugging Face folder. If it is unreadable, its loader reports that."""
    if not path:
        return {}
    try:
        if described := stored(Path(path)):
            return described.assets
        files = [file for pattern in ASSETS for file in lookup.glob(Path(path), pattern)]
        return {file.name: file.read_bytes() for file in files if lookup.is_file(file)}
    except (UsageError, OSError):
        return {}


class ConfigPickle(NamedTuple):
    """A pickled model config, which another Python or torchtitan may have to read.

    `versions` are those of the writer. Release 0.4.0 stored none.
    """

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
