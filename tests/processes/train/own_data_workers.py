"""The bodies of test_titan_own_data.py. Only the forked process imports this module, and with it torch."""

from __future__ import annotations

import bz2
import csv
import gzip
import itertools
import json
import lzma
import shutil
import tracemalloc
import zipfile
from unittest import mock

import datasets
import pyarrow
import pytest
from pyarrow import parquet

from slurm_ft.errors import UsageError
from slurm_ft.train import notices, titan
from slurm_ft.train.config_registry import ASSETS
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan import config as titan_config
from slurm_ft.train.titan.cli import prepare_environment
from slurm_ft.train.titan.own_data import files, loader, records, splits
from slurm_ft.train.titan.own_data.blocks import Block
from slurm_ft.train.titan.own_data.earlier import runs
from slurm_ft.train.titan.replica import _ReplicaData

TEXTS = [f"document {number} é" + " word" * (number % 13) for number in range(600)]
SHAPE = {"seq_len": 64, "local_batch_size": 2, "max_context_length": 64, "num_tokens_per_microbatch": 128}


class Letters:
    """One token per character. Like Llama's tokenizer, it always adds its BOS."""

    def encode(self, text, add_bos, add_eos):
        return list(map(ord, "^" + text + "$" * add_eos))


def jsonl(texts):
    return "".join(json.dumps({"id": 1, "text": text}, ensure_ascii=False) + "\n" for text in texts).encode()


def write(path):
    lines = jsonl(TEXTS)
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.table({"text": TEXTS}), path, row_group_size=250)
        return
    contents = {
        "a.jsonl": lines,
        "a.json.gz": gzip.compress(lines),
        "a.jsonl.xz": lzma.compress(lines, preset=0),
        "a.jsonl.bz2": bz2.compress(lines),
        "a.jsonl.zst": pyarrow.compress(lines, "zstd", asbytes=True),
        "windows.JSONL": lines.decode().replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        "mac.jsonl": lines.replace(b"\n", b"\r").strip(),
        "wide.jsonl": lines.decode().encode("utf-16"),
        "array.json": json.dumps([{"text": text} for text in TEXTS], indent=2).encode(),
        "a.csv": "\n".join(["text", *TEXTS]).encode(),
        "a.txt": "\r\n".join(TEXTS).encode("utf-8-sig"),
        "a.txt.gz": gzip.compress("\n".join(TEXTS).encode()),
    }
    path.write_bytes(contents[path.name])


def build(path, rank=0, ranks=1, infinite=False, **fields):
    config = loader.FileLoader.Config(dataset_path=str(path), infinite=infinite, **fields)
    return config.build(dp_rank=rank, dp_world_size=ranks, tokenizer=Letters(), **SHAPE)


def take(batches, count=None):
    """Returns the inputs, positions and labels of each batch."""
    parts = ({**b[0], "labels": b[1]} if isinstance(b, tuple | list) else b for b in itertools.islice(batches, count))
    names = ("input", "positions", "labels")
    return [[(b[n] if isinstance(b, dict) else getattr(b, n)).flatten().tolist() for n in names] for b in parts]


def trained(batches):
    return "".join(chr(token) for *_, labels in take(batches) for token in labels if token >= 0)


def configure(name, path, *arguments, run=None):
    prepare_environment()
    arguments = ["--config", name, "--dataset-path", str(path), *arguments]
    options = titan.command.make_context("titan", arguments).params
    return titan_config.build(options, options["rest"], RankInfo(run=run))


def each_document_once(path):
    prepare_environment()
    write(path)
    for ranks in (1, 7):
        shares = [trained(build(path, rank, ranks)) for rank in range(ranks)]
        assert sorted("".join(shares).split("$")[:-1]) == sorted(TEXTS)
        assert max(map(len, shares)) < 1.3 * min(map(len, shares))


def text_is_cut_without_loss(folder):
    records.PIECE_LENGTH = 100
    text = "".join(map(chr, range(0x4E00, 0x6E00)))  # no spaces, and each character has three bytes
    (folder / "a.txt").write_text(text, encoding="utf-8")
    (folder / "a.jsonl").write_bytes(jsonl([text]))
    assert trained(build(folder / "a.jsonl")) == text + "$"
    loaders = [build(folder / "a.txt", rank, 3) for rank in range(3)]
    pieces = [piece for each in loaders for block in each._blocks for piece in each._read(block, None)]
    assert "".join(sorted(piece.text for piece in pieces)) == text
    labels = "".join(map(trained, loaders))
    cuts = sum(not piece.follows for piece in pieces) - 1  # the first token after a cut is only an input
    assert len(set(labels)) == len(labels) == len(text + "$") - cuts


def resumes_exactly(path):
    records.PIECE_LENGTH = 50
    write(path)
    expected = take(build(path, 1, 8, infinite=True), 70)
    resumed = build(path, 1, 8, infinite=True)
    for batch in expected:
        state = resumed.state_dict()
        resumed = build(path, 1, 8, infinite=True)
        resumed.load_state_dict(state)
        with mock.patch.object(resumed, "_encode", wraps=resumed._encode) as encode:
            assert take(resumed, 1) == [batch]
        assert encode.call_count < 15
    assert state["epoch"] >= 1


def same_batches_as_torchtitan(folder):
    (folder / "data.jsonl").write_bytes(jsonl(TEXTS))
    (folder / "validation.ndjson").write_bytes(jsonl(["held out"]))
    (folder / "README.md").write_bytes((ASSETS / "README.md").read_bytes())
    own = configure("llama3_8b_tiny", folder).dataloader
    own.seed = None
    if hasattr(own.replaced, "shuffle"):
        own.replaced.shuffle = False
    loaders = [each.build(dp_rank=0, dp_world_size=1, tokenizer=Letters(), **SHAPE) for each in (own, own.replaced)]
    assert take(loaders[0], 50) == take(loaders[1], 50)


def earlier_positions_resume(_, name):
    def replica(config):
        data = _ReplicaData(loader=config, replica=1, replicas=2, constant_batch=False)
        return data.build(dp_rank=0, dp_world_size=1, tokenizer=Letters(), **SHAPE)

    own = configure(name, ASSETS).dataloader
    earlier = replica(own.replaced)
    take(earlier, 3)
    earlier.commit({1: earlier.end_step()})
    resumed = replica(own)
    resumed.load_state_dict(earlier.state_dict())
    assert resumed.state_dict()["name"] == earlier.state_dict()["name"]
    assert take(resumed, 5) == take(earlier, 5)


def fill(folder, names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"{}" if name.endswith(".json") else jsonl([name]))


def folder_layouts(folder, layouts):
    for number, (train, validation, others) in enumerate(layouts):
        fill(folder / str(number), train + validation + others)
        found = splits.find(folder / str(number))
        assert [file.name for file in found.train] == train
        assert [file.name for file in found.validation] == validation
    assert "blood-test.txt" in notices._warnings["held_out_names"]


def folders_in_doubt(folder, layouts):
    for number, (names, message) in enumerate(layouts):
        corpus = folder / str(number)
        fill(corpus, names)
        with pytest.raises(UsageError, match=message) as refusal:
            splits.find(corpus)
        if "subfolder `train`" in refusal.value.hint:  # the cure must work
            fill(corpus / "cured" / "train", names)
            assert len(splits.find(corpus / "cured").train) == len(names)


def card_selects_the_files(folder):
    fill(folder, ["a.jsonl", "more/b.md", "LICENSE"])
    (folder / "README.md").write_text("---\nconfigs:\n- {config_name: a, data_files: '**'}\n---\n")
    assert [file.name for file in splits.find(folder).train] == ["a.jsonl", "more/b.md"]


def earlier_corpus(folder):
    """Writes files that 0.6.0 has chosen and read in another way, and returns the texts that it has trained."""
    fill(folder, ["cooking.jsonl", "notes.md", "stats.json", "dog-training.jsonl"])
    (folder / "train-a.csv").write_text('id,text\n1,a\n2,None\n3,"Yes" she said\n4,b\n')
    (folder / "train-b.csv").write_text("text\n1,000 people\n2,500 tickets\n")
    return "dog-training.jsonl$a$b$000 people$500 tickets$"


def earlier_checkpoint_keeps_its_data(folder):
    expected = earlier_corpus(folder)
    config = loader.FileLoader.Config(dataset_path=str(folder), seed=None, infinite=False)
    config.replaced = configure("llama3_8b_tiny", ASSETS).dataloader.replaced
    data = _ReplicaData(loader=config, replica=0, replicas=1, constant_batch=False)
    resumed = data.build(dp_rank=0, dp_world_size=1, tokenizer=Letters(), **SHAPE)
    name = "FileLoader(packed)" if upstream.LIMITS_DOCUMENTS else "FileLoader()"
    resumed.load_state_dict(resumed.state_dict() | {"name": name})
    assert trained(resumed) == expected
    assert resumed.state_dict()["name"] == name


def only_an_earlier_run_keeps_its_files(folder):
    corpus = folder / "corpus"
    fill(corpus, ["cooking.jsonl", "notes.md", "train.jsonl"])
    runs.mark_if_new(RankInfo(run=folder / "new"))
    for run in (folder / "new", folder / "old"):
        (run / "titan" / "saves" / "step-1").mkdir(parents=True)
        runs.mark_if_new(RankInfo(run=run))
    config = configure("llama3_8b_tiny", corpus, run=folder / "old").dataloader
    assert [file.name for file in config.data_files()] == ["train.jsonl"]
    assert "cooking.jsonl, notes.md" in notices._warnings["unused_files"]
    (corpus / "train.jsonl").write_text('{"question": "why", "answer": "because #### 1"}\n')
    assert "cooking" not in repr(configure("sft_debugmodel", corpus, run=folder / "old").dataloader)
    for name in ("llama3_8b_tiny", "sft_debugmodel"):
        with pytest.raises(UsageError, match=r"cooking\.jsonl, notes\.md"):
            configure(name, corpus, run=folder / "new")


def validates_on_own_files(folder):
    (folder / "train.jsonl").write_bytes(jsonl(TEXTS))
    (folder / "val.jsonl").write_bytes(jsonl(["held out"]))
    config = upstream.small_8b_config(32, str(ASSETS))
    if config.validator is None:
        from torchtitan.components.validator import Validator

        config.validator = Validator.Config()
    else:
        config.validator = type(config.validator)(enable=True)
    with mock.patch.object(upstream, "load_config", return_value=config):
        held_out = configure("llama3_8b_tiny", folder).validator.dataloader
    assert trained(held_out.build(dp_rank=0, dp_world_size=1, tokenizer=Letters(), **SHAPE)) == "held out$"


def bad_record(path, line, message):
    path.write_bytes(jsonl(TEXTS * 2) + line + b"\n" + jsonl(["last"]))
    expected = f"{path}, line 1201: {message}"
    with pytest.raises(UsageError) as refusal:
        configure("llama3_8b_tiny", path, "--check")
    assert refusal.value.message.startswith(expected)
    assert trained(build(path)).count("$") == 1201
    assert expected in notices._warnings["bad_record"]


def texts_of(path, on_bad=pytest.fail, column="text"):
    prepare_environment()
    blocks = [Block(file, file.size) for file in splits.find(path).train]
    return [piece.text for block in blocks for piece in records.read(block, column, None, on_bad)]


def upper_case_suffixes(folder):
    contents = {
        "A.CSV": b"id,text\n1,a\n",
        "b.Tsv.GZ": gzip.compress(b"id\ttext\n1\tb\n"),
        "c.JSON": b'[{"text": "c"}]',
        "e.JSONL": jsonl(["e"]),
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    with zipfile.ZipFile(folder / "d.ZIP", "w") as archive:
        archive.writestr("D.JSONL", jsonl(["d"]))
    assert texts_of(folder) == list("abcde")


def valid_tables(folder):
    texts = ['"Yes", she said; twice', "two\r\n\nlines", " a\tb ", "é" * 200_000]
    records.PIECE_LENGTH = 200_000
    for name, separator in {"comma.csv": ",", "semicolon.csv": ";", "tab.tsv": "\t"}.items():
        with (folder / name).open("w", encoding="utf-8-sig", newline="") as file:
            rows = [["id, or not", "text"], [], *enumerate(texts)]
            csv.writer(file, delimiter=separator).writerows(rows)
        assert texts_of(folder / name) == texts
    (folder / "one.csv").write_text('a;b\n5" disk;c\n')
    assert texts_of(folder / "one.csv", column="a;b") == ['5" disk;c']
    (folder / "chat.csv").write_text("question;answer\nwhy;because #### 1\n")
    chat = repr(configure("sft_debugmodel", folder / "chat.csv").dataloader)
    assert "'sep': ';'" in chat
    assert "'na_filter': False" in chat


def every_field_is_a_text(folder):
    texts = ["None", "NA", "N/A", "null", "nan", "007", "1.50", "true"]
    content = "\n".join(["text", *texts])
    (folder / "a.csv").write_text(content)
    with zipfile.ZipFile(folder / "a.zip", "w") as archive:
        archive.writestr("README.md", "about")
        archive.writestr("data/a.csv", content)
    assert texts_of(folder / "a.csv") == texts_of(folder / "a.zip") == texts


def ordinary_tables(folder):
    tables = {
        "r.csv": '"","text"\n"Mazda RX4","a"\n"Valiant","b"\n',
        "pandas.csv": ",id,text\n5,7,a\n0,8,b\n",
        "empty.csv": '\nid,text\n1,a\n2,\n,\n\n3,""\n6,b\n',
        "case.csv": "\ufeffText;ID\na;1\nb;2\n",
        "tabs.csv": "id\ttext\n1,5\ta\n2\tb\n",
        "spaces.tsv": "id\t text \n1\ta\n2\tb\n",
        "exact.csv": "Text,text\nx,a\ny,b\n",
    }
    for name, content in tables.items():
        (folder / name).write_text(content)
        assert texts_of(folder / name) == ["a", "b"], name
    parquet.write_table(pyarrow.table({"text": ["a", None, "b"]}), folder / "null.parquet")
    assert trained(build(folder / "null.parquet", seed=None)) == "a$b$"


def empty_cells_keep_their_place(folder):
    path = folder / "a.csv"
    path.write_text("id,text\n0,a\n1,\n2,b\n3,c\n")
    assert [trained(build(path, rank, 2, seed=None)) for rank in range(2)] in (["a$b$", "c$"], ["c$", "a$b$"])


def misread_tables(folder):
    tables = {
        "text\n1,000 people\n2,500 tickets\n": "row 1: the number of fields is 2 in line 2, but 1 in the header",
        '"text"\n"1","a"\n': "fields is 2 in line 2",
        "id,text\n1,Hello\nworld\n": "row 2: the number of fields is 1 in line 3",
        "text,id\nHello\nworld,1\n": "fields is 1 in line 2",
        'id,text\n1,"Yes" she said\n': "row 1: in line 2, a field starts with a quote",
        'title,text\n"Heroes,a\nThe "best",b\n': "line 2: a field starts with a quote",
        'text\na\n"never closed\nb\n': "line 3: a field starts with a quote",
        "Text,TEXT\na,b\n": "there is no column 'text'",
        "id,text\n1,\n": "no text",
    }
    for number, (content, message) in enumerate(tables.items()):
        path = folder / f"{number}.csv"
        path.write_text(content)
        with pytest.raises(UsageError, match=message):
            configure("llama3_8b_tiny", path)


def invalid_tables(folder):
    path = folder / "a.csv"
    path.write_bytes(b'id,text\n1,first\n2,"Yes" she said\n3,Hello, world\n4,caf\xe9\n5,last\n')
    with pytest.raises(UsageError, match="row 2: in line 3"):
        configure("llama3_8b_tiny", path)
    skipped = []
    assert texts_of(path, on_bad=skipped.append) == ["first", "last"]
    assert len(skipped) == 3


def overlong_records(folder):
    files.MAX_RECORD_LENGTH = 1000
    contents = {
        "a.jsonl": jsonl(["a", "x" * 10_000_000]),
        "a.csv": b"text\n" + b"x" * 10_000_000,
        "unclosed.csv": b'text\n"' + b"x\n" * 5_000_000,
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
        tracemalloc.start()
        with pytest.raises(UsageError, match=r"line 2: .*(longer than 1,000 characters|limit \(1000\))"):
            texts_of(folder / name)
        assert tracemalloc.get_traced_memory()[1] < len(content)
        tracemalloc.stop()


def wrong_data_is_not_retried(folder):
    contents = {"a.jsonl": b"{}\n" * 200, "a.jsonl.gz": gzip.compress(jsonl(TEXTS))[:-99], "a.parquet": b"version 1\n"}
    loader.refuse = mock.Mock(side_effect=SystemExit)
    for name, content in contents.items():
        (folder / name).write_bytes(content)
        with pytest.raises(SystemExit):
            trained(build(folder / name))
        assert str(folder / name) in loader.refuse.call_args.args[0]


def columns(folder):
    path = folder / "a.parquet"
    parquet.write_table(pyarrow.table({"question": ["why"], "answer": ["because"]}), path)
    with pytest.raises(UsageError, match=r"row 1: there is no column 'text', only \['question', 'answer'\]"):
        configure("llama3_8b_tiny", path)
    own = configure("llama3_8b_tiny", path, "--dataset-column", "answer").dataloader
    assert trained(build(path, column=own.column)) == "because$"
    assert str(path) in repr(configure("sft_debugmodel", path).dataloader)
    with pytest.raises(UsageError, match="line 1: there is no column 'question'"):
        configure("sft_debugmodel", ASSETS / "data.jsonl")


def saved_dataset(folder):
    splits = {name: datasets.Dataset.from_dict({"text": [name]}) for name in ("train", "test")}
    datasets.DatasetDict(splits).save_to_disk(folder)
    datasets.load_from_disk(folder).map(lambda _: {"text": "cached"})
    assert trained(build(folder)) == trained(build(folder / "train")) == "train$"


def held_out_in_archive(folder, kind):
    folder.mkdir()
    for name in ("train.jsonl", "test.jsonl"):
        (folder / name).write_bytes(jsonl(["a"]))
    with mock.patch.object(records, "read", return_value=["a"]):
        configure("llama3_8b_tiny", shutil.make_archive(str(folder), kind, folder))
    assert "test.jsonl" in notices._warnings["held_out"]


def chat_formats(folder, names, message):
    for name in names:
        (folder / name).write_bytes(b"data")
    with mock.patch.dict("sys.modules", zstandard=None), pytest.raises(UsageError, match=message):
        configure("sft_debugmodel", folder)


def broken_link(folder):
    (folder / "a.jsonl").symlink_to("gone")
    with pytest.raises(UsageError, match=r"a\.jsonl: No such file"):
        configure("llama3_8b_tiny", folder)


def fewer_documents_than_ranks(path):
    path.write_bytes(jsonl(["only"]))
    for rank in range(3):
        assert trained(itertools.islice(build(path, rank, 3, infinite=True), 1)).startswith("only$only$")


def memory_is_bounded(path):
    path.write_bytes(b"x" * 30_000_000)
    tracemalloc.start()
    take(build(path), 3)
    assert tracemalloc.get_traced_memory()[1] < 3_000_000
