"""`titan --dataset-path`, without a model."""

from __future__ import annotations

import os
import pkgutil

import pytest

from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.submit.titan_check import check_titan
from slurm_ft.train.titan import cli


def _call(name, *arguments):
    pkgutil.resolve_name(f"own_data_workers:{name}")(*arguments)


@pytest.fixture
def check(in_fork, tmp_path):
    return lambda name, file="", *arguments: in_fork(_call, name, tmp_path / file, *arguments)


@pytest.mark.parametrize(
    "file",
    ["a.jsonl", "a.json.gz", "a.jsonl.xz", "a.jsonl.bz2", "a.jsonl.zst", "a.parquet", "windows.JSONL", "mac.jsonl",
     "wide.jsonl", "array.json", "a.csv"],
)  # fmt: skip
def test_each_document_goes_to_one_rank(check, file):
    check("each_document_once", file)


def test_long_text_is_cut_without_loss(check):
    check("text_is_cut_without_loss")


@pytest.mark.parametrize("file", ["a.jsonl", "a.json.gz", "a.parquet", "a.txt", "a.txt.gz"])
def test_resume_after_any_batch_is_exact_and_tokenizes_little(check, file):
    check("resumes_exactly", file)


def test_batches_equal_those_of_torchtitan(check):
    check("same_batches_as_torchtitan")


@pytest.mark.parametrize("config", ["llama3_debugmodel", "llama3_8b_tiny"])
def test_positions_of_the_replaced_loader_resume(check, config):
    check("earlier_positions_resume", "", config)


LAYOUTS = [  # what is trained, what validates, and the rest
    (["a.jsonl", "more/b.txt"], ["val-0.jsonl"], ["README.md", "LICENSE", "README_zh.md", ".cache/c.txt"]),
    (["blood-test.txt", "cooking.jsonl", "dog-training.jsonl", "license-plates.jsonl"], [], []),
    (["article.md", "notes.txt"], [], ["run/run.json", "run/events.jsonl"]),
    (["train/test-drive.txt", "train_more/a.jsonl"], ["val_data/a.jsonl"], ["test/train.jsonl", "test/a.png"]),
    (
        ["data/train-00000-of-00002.parquet", "data/train-00001-of-00002.parquet"],
        ["data/validation-00000-of-00001.parquet"],
        ["README.md", "dataset_info.json", ".gitattributes", "data/test-00000-of-00001-9f3a.parquet"],
    ),
    (["en/c4-train.00000-of-01024.json.gz"], ["en/c4-validation.00000-of-00008.json.gz"], []),
    (["wiki.train.txt"], ["wiki.valid.txt"], ["wiki.test.txt"]),
    (["test.txt"], [], []),
]
IN_DOUBT = [
    (["train-0.jsonl", "more.jsonl", "val.jsonl"], r"for more\.jsonl, unlike for train-0\.jsonl\n"),
    (["emma.txt", "test-drive.txt"], r"for emma\.txt, unlike for test-drive\.txt\n"),
    (["training-tips/a.txt", *(f"{number}.txt" for number in range(7))], r"4\.txt and 2 more, unlike"),
    (["a.txt", "b.pdf", "c"], r"the format of b\.pdf, c is unknown"),
]


def test_training_files_of_a_folder(check):
    check("folder_layouts", "", LAYOUTS)


def test_files_in_doubt_are_named(check):
    check("folders_in_doubt", "", IN_DOUBT)


def test_header_of_a_readme_selects_the_files(check):
    check("card_selects_the_files")


def test_checkpoint_of_an_earlier_release_keeps_its_files_and_rows(check):
    check("earlier_checkpoint_keeps_its_data")


def test_only_a_run_of_an_earlier_release_is_spared_the_refusal(check):
    check("only_an_earlier_run_keeps_its_files")


def test_submission_checks_the_data_as_its_run_reads_it(tmp_path, capsys):
    (tmp_path / "run" / "titan" / "saves" / "step-1").mkdir(parents=True)
    (tmp_path / "a.csv").write_text("text\n0,a\n1,b\n")
    check_titan(ReplicaSpec(("titan", "--dataset-path", str(tmp_path / "a.csv"))), 1, run_dir=tmp_path / "run")
    assert "takes for a row name" in capsys.readouterr().err


def test_validation_files_replace_c4(check):
    check("validates_on_own_files")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b'{"text": "cut', "invalid JSON"),
        (b'"text"', "the record is not a JSON object"),
        (b'{"body": "a"}', "there is no column 'text'"),
        (b'{"text": null}', "the column 'text' holds None"),
        (b'{"text": "caf\xe9"}', "the text is not valid UTF-8"),
    ],
)
def test_bad_record_is_refused_by_the_check_and_skipped_by_a_training(check, line, message):
    check("bad_record", "a.jsonl", line, message)


def test_upper_case_suffixes(check):
    check("upper_case_suffixes")


def test_valid_tables_keep_their_texts(check):
    check("valid_tables")


def test_none_and_numbers_are_texts(check):
    check("every_field_is_a_text")


def test_ordinary_tables_are_read(check):
    check("ordinary_tables")


def test_empty_cells_do_not_move_other_rows_to_another_rank(check):
    check("empty_cells_keep_their_place")


def test_misread_tables_are_refused_with_their_cause(check):
    check("misread_tables")


def test_stray_quotes_and_extra_fields_are_refused(check):
    check("invalid_tables")


def test_overlong_record_is_refused_without_being_loaded(check):
    check("overlong_records")


def test_wrong_data_is_not_retried(check):
    check("wrong_data_is_not_retried")


def test_columns_of_texts_and_chats(check):
    check("columns")


def test_saved_dataset_is_read_without_its_caches(check):
    check("saved_dataset")


@pytest.mark.parametrize("kind", ["zip", "gztar"])
def test_held_out_file_in_an_archive_warns(check, kind):
    check("held_out_in_archive", "splits", kind)


@pytest.mark.parametrize(
    ("names", "message"),
    [(["a.jsonl", "a.parquet"], "mixes json and parquet"), (["a.jsonl.zst"], "zstandard"), (["a.zip"], "the archive")],
)
def test_chat_config_refuses_formats_it_cannot_read(check, names, message):
    check("chat_formats", "", names, message)


def test_broken_link_is_named(check):
    check("broken_link")


def test_fewer_documents_than_ranks(check):
    check("fewer_documents_than_ranks", "a.jsonl")


def test_text_without_line_breaks_is_not_held_in_memory(check):
    check("memory_is_bounded", "a.txt")


MISSING = ReplicaSpec(("titan", "--tokenizer-path", "/no/model", "--dataset-path", "/no/data"))


@pytest.mark.parametrize("shell", ["", "#SBATCH -N2\nmodule load rocm # a; b\nexec slurm-ft run -- \\\n  titan"])
def test_missing_data_is_refused_before_the_queue(shell):
    with pytest.raises(UsageError, match="/no/data"):
        check_titan(MISSING, 2, shell)


@pytest.mark.parametrize("shell", ["module load rocm && python prepare.py", "cd /no", "#SBATCH --chdir=/no"])
def test_data_that_the_job_may_provide_only_warns(shell, capsys):
    check_titan(MISSING, 2, shell)
    assert "/no/data" in capsys.readouterr().err


def test_data_of_the_default_config_is_checked(tmp_path):
    assert cli.needs_check(["--dataset-path", str(tmp_path)])


@pytest.mark.parametrize(("is_writable", "cache"), [(True, None), (False, "/run/titan/hf/datasets")])
def test_default_cache_is_used_if_writable(monkeypatch, is_writable, cache):
    monkeypatch.setattr(os, "environ", {"SLURM_FT_RUN": "/run"})
    monkeypatch.setattr(os, "access", lambda *_: is_writable)
    monkeypatch.setattr(cli, "reload_settings", lambda _: None)
    cli.prepare_environment()
    assert os.environ.get("HF_DATASETS_CACHE") == cache
