"""Short documents fill their batches, although torchtitan 0.4's recipes limit their number."""

import pytest
from titan_workers import HAS_ENGINE

TOKENS = 128
LIMITED_TOKENS = 64
"""16 documents of three digits and an end mark."""
needs_limit = pytest.mark.skipif(not HAS_ENGINE, reason="needs torchtitan 0.4")


def _loader(folder, *options):
    from own_data_workers import SHAPE, Letters, configure, jsonl

    from slurm_ft.train.titan.replica import _ReplicaData

    (folder / "a.jsonl").write_bytes(jsonl(map(str, range(100, 999))))
    config = configure("llama3_8b_tiny", folder, *options).dataloader
    data = _ReplicaData(loader=config, replica=0, replicas=1, constant_batch=False)
    return data.build(dp_rank=0, dp_world_size=1, tokenizer=Letters(), **SHAPE)


def _next_text(loader):
    from own_data_workers import trained

    return trained([next(iter(loader))])


def _fills(folder, options, tokens):
    from slurm_ft.train import notices

    assert len(_next_text(_loader(folder, *options))) == tokens
    assert ("padding" in notices._warnings) == (tokens < TOKENS)


def test_short_documents_leave_no_padding(in_fork, tmp_path):
    in_fork(_fills, tmp_path, [], TOKENS)


@needs_limit
def test_a_given_limit_stays_and_gets_a_warning(in_fork, tmp_path):
    in_fork(_fills, tmp_path, ["--dataloader.max-num-documents=2"], 8)


def _resumes(folder):
    released = _loader(folder, "--dataloader.max_num_documents", "16")
    released.start_at([3])  # without a bookmark, so that only equal batches lead to the same place
    state = released.state_dict() | {"name": "FileLoader()"}
    expected = _next_text(released)
    assert len(expected) == LIMITED_TOKENS
    for _ in range(2):
        resumed = _loader(folder)
        resumed.load_state_dict(state)
        state = resumed.state_dict()
        assert _next_text(resumed) == expected


@needs_limit
def test_a_run_that_started_with_the_limit_keeps_its_batches(in_fork, tmp_path):
    in_fork(_resumes, tmp_path)
