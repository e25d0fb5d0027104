"""Tiny models whose shards are uneven, ranks that save them, and judges of their exports."""

import contextlib
import json
import os
import shutil
from pathlib import Path

import titan_workers
import train_workers

CONTEXT_LENGTH = 777
ROPE = {"rope_type": "llama3", "rope_theta": 123.0, "factor": 4.0, "low_freq_factor": 1.0, "high_freq_factor": 2.0,
        "original_max_position_embeddings": 16}  # fmt: skip


def make_model(folder, tied):
    """A model of transformers, with weights so large that every setting shows in the logits."""
    import transformers

    from slurm_ft.train.config_registry import ASSETS

    is_0_4 = titan_workers.HAS_ENGINE and not titan_workers.HAS_PRECISION
    width = 24 if is_0_4 else 22  # that release cannot shard a feed-forward layer unevenly
    config = transformers.LlamaConfig(
        vocab_size=2050, hidden_size=32, intermediate_size=width, num_hidden_layers=2, num_attention_heads=4,
        num_key_value_heads=2, max_position_embeddings=CONTEXT_LENGTH, rope_parameters=dict(ROPE), rms_norm_eps=1e-2,
        tie_word_embeddings=tied, initializer_range=0.3,
    )  # fmt: skip
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    for file in ASSETS.glob("tokenizer*"):
        shutil.copy(file, folder)
    (folder / "chat_template.jinja").write_text("{{ messages }}")


def llama():
    """It has the architecture of $MODEL, but neither its weights nor its config.json."""
    from slurm_ft.train.config_registry import for_cpu
    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.titan import hf_config

    config = titan_workers.llama()
    model = upstream.model_config(for_cpu(hf_config.pretrained(Path(os.environ["MODEL"]), 16)))
    (config if titan_workers.HAS_ENGINE else config.model_spec).model = model
    config.loss.loss_fn.global_vocab_size = model.vocab_size
    return config


def qwen(flavor="debugmodel", expert_parallel_degree=1):
    from torchtitan.models import qwen3

    config = titan_workers.llama()
    config.parallelism.expert_parallel_degree = expert_parallel_degree
    if titan_workers.HAS_ENGINE:
        model = config.model = qwen3.build_model_config(flavor, seq_len=16, parallelism=config.parallelism)
    else:
        config.model_spec = qwen3.model_registry(flavor)
        model = config.model_spec.model
    model.layers = model.layers[:1]
    if flavor == "debugmodel_moe":  # transformers has no expert bias
        (model.layers[0].feed_forward or model.layers[0].moe).load_balance_coeff = None
    return config


def qwen_moe():
    titan_workers.allow_uneven_all_to_all()
    return qwen("debugmodel_moe", 2)


def _record(trainer, name):
    """Leaves the whole tensors in the run folder, as torch's collectives gather them."""
    import torch

    from slurm_ft.train.titan import verification

    tensors = verification.tensors(trainer, with_shared=False) | trainer.state.named_weights()
    whole = {key: (t.full_tensor() if hasattr(t, "full_tensor") else t).detach() for key, t in tensors.items()}
    torch.save(whole, trainer.info.run / f"{name}.{trainer.info.rank}.pt")


def titan(save_at, config, *arguments):
    """Records the state after loading. At step `save_at`, saves and records DiLoCo's agreed state."""
    from slurm_ft.train.patches.torchft_internals import fragments
    from slurm_ft.train.titan import saves
    from slurm_ft.train.titan.restorer import Restorer
    from slurm_ft.train.titan.trainer import Trainer

    load = Restorer._load
    after_commit = Trainer._after_commit

    def loading(restorer, *args):
        load(restorer, *args)
        _record(restorer._trainer, "loaded")

    def saving(trainer, *args):
        if trainer.step == save_at:
            path = trainer._storage._writer.start_own(saves.stage(saves.capture(trainer)))()
            (trainer.info.run / "saved.json").write_text(
                json.dumps({"saves": [{"step": save_at, "path": path, "t": 0}]})
            )
            for fragment in fragments(trainer.sync):
                fragment.restore_parameters()
            _record(trainer, "saved")
        after_commit(trainer, *args)

    Restorer._load = loading
    Trainer._after_commit = saving
    titan_workers._observe("0")
    train_workers.titan("--config", config, *arguments)


def _recorded(run, name):
    import torch

    return {key: tensor for file in run.glob(f"{name}.*.pt") for key, tensor in torch.load(file).items()}


def assert_loaded(first, second, with_optimizers):
    import torch

    saved = _recorded(first, "saved")
    for name in () if with_optimizers else saved:
        if name.startswith("optimizer."):
            saved[name] = torch.zeros_like(saved[name])
    assert saved
    torch.testing.assert_close(_recorded(second, "loaded"), saved, rtol=0, atol=0)


def _export(source, output, *options):
    from slurm_ft.cli.export import export_command

    export_command.main([str(source), str(output), *options], standalone_mode=False)


def assert_metadata_is_parsed_once(folder):
    import pickle
    from types import SimpleNamespace
    from unittest import mock

    import torch
    import torch.distributed.checkpoint as dcp

    from slurm_ft.train.titan import export

    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(3)))
    saved = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    dcp.save(saved, checkpoint_id=folder, no_dist=True)
    described = SimpleNamespace(build=lambda: (model, SimpleNamespace(to_hf=dict)))
    exported = {}
    with mock.patch.object(pickle, "load", wraps=pickle.load) as parse:
        for layer in export._converted(described, folder, None, torch.float32):
            exported |= layer
    assert parse.call_count == 1
    torch.testing.assert_close(exported, saved, rtol=0, atol=0)


def assert_logits(folder, run, record, config, start, tolerance=1e-4):
    """transformers computes from `folder` what torchtitan's model computes from the recorded weights."""
    import torch
    import transformers

    from slurm_ft.train.patches.titan import upstream

    os.environ["MODEL"] = str(start)
    model_config = upstream.model_config(qwen("debugmodel_moe") if config == "qwen_moe" else globals()[config]())
    upstream.use_sdpa(model_config)
    model = model_config.build().eval()
    weights = _recorded(run, record)
    exported, report = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values()), report
    tokens = torch.arange(16) * 131
    with torch.no_grad():
        model.init_weights(buffer_device=torch.device("cpu"))
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            tensor.copy_(weights.get(name, tensor))
        expected = _logits(model, tokens)
        torch.testing.assert_close(exported(tokens[None]).logits[0], expected, rtol=0, atol=tolerance)
    if config == "llama":
        assert exported.config.max_position_embeddings == CONTEXT_LENGTH
        assert exported.config.rope_parameters == ROPE
        assert transformers.AutoTokenizer.from_pretrained(folder).chat_template == "{{ messages }}"
        assert (folder / "tokenizer.json").read_bytes() == (start / "tokenizer.json").read_bytes()


def _logits(model, tokens):
    if not titan_workers.HAS_ENGINE:
        return model(tokens[None])[0]
    positions = tokens.argsort()
    return model(tokens, positions, model._get_attention_metadata(positions))


def assert_export(source, run, config, start, tolerance=1e-4):
    _export(source, run / "export")
    assert_logits(run / "export", run, "saved", config, start, tolerance)
    shutil.rmtree(run / "export")


def make_released(folder):
    """Removes what earlier releases did not store."""
    import torch

    for file in folder.glob("rank-*.pt"):
        state = torch.load(file)
        torch.save({key: state[key] for key in ("ranks", "user", "torchft", "slurm_ft_stamp")}, file)


def assert_bad_saves_are_refused(run, save):
    import pytest
    import torch

    from slurm_ft.errors import UsageError
    from slurm_ft.train.titan import export
    from slurm_ft.train.titan.save_reader import OpenedSave

    bad = shutil.copytree(save, save.with_name("step-99"))
    file = bad / "rank-1.pt"
    data = file.read_bytes()
    state = torch.load(file)
    agreed = state["user"]["StreamingDiLoCoFragment_0"]["original_parameters"]
    weight = next(reversed(agreed.values())).numpy().tobytes()
    damages = {
        "checksum": lambda: file.write_bytes(data.replace(weight, weight[::-1])),
        "different states": lambda: torch.save(state | {"slurm_ft_stamp": "{}"}, file),
        "rank-1.pt: File is not a zip": lambda: file.write_bytes(data[:1000]),
        "rank-1.pt: No such file": lambda: file.rename(bad / "rank-1.tmp"),
    }
    for message, damage in damages.items():
        damage()
        with pytest.raises(UsageError, match=message):
            _export(bad, run / "exports" / "model")
        assert not any(run.glob("exports/*"))
    assert export.newest_checkpoint(run).name == "step-3"
    with pytest.raises(UsageError, match="not empty"):
        _export(save, run)
    with contextlib.ExitStack() as stack, pytest.raises(UsageError, match=r"shape \[32\] in .*, and \[16\]"):
        OpenedSave(save, stack).fill(torch.empty(16), "norm.weight")


def assert_export_survives_deletion(save, run, start):
    from slurm_ft.train.titan import export

    copy = shutil.copytree(save, run.parent / "copy")
    export._require_private = shutil.rmtree  # the first call after the files are open
    assert_export(copy, run, "llama", start)
    assert not copy.exists()


def assert_other_versions_work_or_are_named():
    import pytest

    from slurm_ft.errors import UsageError
    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.titan.description import PYTHON, ConfigPickle, Description

    def stored(pickled):
        return Description.from_bytes(Description({}, pickled, "float32").to_bytes())

    def hint(pickled):
        with pytest.raises(UsageError, match=f"Python {PYTHON}") as refusal:
            stored(pickled).build()
        return refusal.value.hint

    config = titan_workers._config("--config", "titan_workers:llama")
    stock = ConfigPickle.of((config.model, upstream.state_dict_adapter(config)))
    model, _ = stored(stock._replace(versions={"Python": "3.9"})).build()
    assert len(model.layers) == 2

    with_code = ConfigPickle.of((config.model, lambda *_: "adapter"))
    assert stored(with_code).build()[1] == "adapter"
    assert "Python 3.9" in hint(with_code._replace(versions={"Python": "3.9"}))

    moved = stock.data.replace(b"torchtitan.models", b"torchtitan.former")
    assert "torchtitan 0.2.1" in hint(ConfigPickle(moved, {"torchtitan": "0.2.1"}))
    if not titan_workers.HAS_PRECISION:  # the release that stored no versions did not run a later torchtitan
        assert f"torchtitan {'0.4' if titan_workers.HAS_ENGINE else '0.3'}" in hint(ConfigPickle(moved, {}))
