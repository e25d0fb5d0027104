"""The directory of records, in which every file may be hostile."""

import json
import os
import time

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.node_records import store
from slurm_ft.node_records.record import DAY, parse
from tests.unit.node_records.samples import ALICE, MALLORY, YESTERDAY, needs_root, plant, record

ME = os.geteuid()
GOOD = record(failed="b")


def read(directory, since=0.0):
    reader = store.RecordReader(directory, since, time.time())
    return list(reader.read()), dict(reader.ignored)


def test_writing_again_replaces_the_record_and_others_can_read_it(tmp_path):
    umask = os.umask(0o077)
    try:
        store.write(tmp_path, "0" * 16, record())
        store.write(tmp_path, "0" * 16, GOOD)
    finally:
        os.umask(umask)
    assert read(tmp_path) == ([(ME, GOOD)], {})
    assert [path.stat().st_mode & 0o777 for path in sorted(tmp_path.rglob("*"))] == [0o755, 0o755, 0o644]


def test_days_outside_the_range_are_not_opened(tmp_path):
    plant(tmp_path, ME, GOOD)
    for days in (3, 40):
        plant(tmp_path, ME, record(start=YESTERDAY - days * DAY), "damaged")
    assert read(tmp_path, since=YESTERDAY - DAY) == ([(ME, GOOD)], {})


def altered(**fields):
    return json.dumps(json.loads(GOOD.to_text()) | fields)


def with_failure(**fields):
    return altered(failures=[GOOD.failures[0]._asdict() | fields])


INVALID = {
    "empty": "",
    "not an object": "[]",
    "nested": "[" * 100_000,
    "newer": altered(schema=2),
    "escape": with_failure(node="b\x1b[2J"),
    "newline": with_failure(node="b\n"),
    "shell": with_failure(node="b;reboot"),
    "label": with_failure(node='b"} 1'),
    "hostlist": with_failure(node="b[1-9]"),
    "all nodes": with_failure(node="aLL"),
    "option": with_failure(node="--help"),
    "no node": with_failure(node=""),
    "node of a bug": with_failure(cause="program"),
    "cause": with_failure(cause="$(id)"),
    "job": altered(job="1\x1b[2J"),
    "run": altered(run=7),
    "usage name": altered(usage={"n[1-65536]": 1}),
    "too many nodes": altered(usage={",".join(["n"] * 20_000): 1}),
    "more hours than it lasted": altered(usage={"a": DAY}),
    "longer than a day": altered(end=YESTERDAY + 2 * DAY),
    "gpus": altered(gpus=10**6),
    "not a number": with_failure(lost=float("nan")),
    "negative": with_failure(times=-1),
    "count": with_failure(times=10**9),
    "loss": with_failure(lost=4 * DAY),
    "later than the record": with_failure(at=YESTERDAY + 9 * DAY),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_record_is_rejected(name):
    assert parse(altered(later_field=1).encode()) == GOOD
    with pytest.raises(ValueError):
        parse(INVALID[name].encode())


def replace_by_symlink(path):
    path.rename(path.with_name("target"))
    path.symlink_to("target")


def replace_by_fifo(path):
    path.unlink()
    os.mkfifo(path, 0o644)


@pytest.mark.parametrize(
    "spoil",
    [
        replace_by_symlink,
        replace_by_fifo,
        lambda path: path.chmod(0o666),
        lambda path: path.write_text(path.read_text() + " " * store.MAX_BYTES),
        lambda path: path.write_text(record(start=YESTERDAY + 30 * DAY).to_text()),
        lambda path: path.write_text(record(start=2**39).to_text()),
    ],
    ids=["symlink", "fifo", "writable by others", "too large", "future", "beyond the calendar"],
)
def test_bad_file_is_counted_and_hides_no_other(tmp_path, spoil):
    plant(tmp_path, ME, GOOD)
    spoil(plant(tmp_path, ME, record(run=2)))
    assert read(tmp_path) == ([(ME, GOOD)], {ME: 1})


@needs_root
def test_links_to_another_users_records_neither_copy_nor_hide_them(tmp_path):
    original = plant(tmp_path, ALICE, GOOD)
    link = plant(tmp_path, MALLORY, record(run=2))
    link.unlink()
    link.hardlink_to(original)
    (tmp_path / f"{ALICE}.link").symlink_to(tmp_path / str(ALICE))
    assert read(tmp_path) == ([(ALICE, GOOD)], {MALLORY: 1})


@needs_root
def test_folder_with_another_users_name_neither_forges_nor_blocks_their_records(tmp_path):
    plant(tmp_path, MALLORY, record(run=2))
    (tmp_path / str(MALLORY)).rename(tmp_path / str(ME))
    for _ in range(2):
        store.write(tmp_path, GOOD.run, GOOD)
    assert read(tmp_path) == ([(ME, GOOD)], {})
    assert len(list(tmp_path.iterdir())) == 2


@needs_root
def test_ids_of_rootless_containers_are_no_users(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "SUBORDINATE_IDS", tmp_path / "subuid")
    store.SUBORDINATE_IDS.write_text("mallory:100000:65536\n")
    plant(tmp_path, 100_007, record(run=2))
    plant(tmp_path, ALICE, GOOD)
    assert read(tmp_path)[0] == [(ALICE, GOOD)]


@needs_root
def test_flood_is_cut_off_and_does_not_delay_other_users(tmp_path):
    flooder = ALICE - 1
    for run in range(12):
        plant(tmp_path, flooder, record(run=run), record(run=run).to_text().ljust(store.MAX_BYTES))
    plant(tmp_path, ALICE, GOOD)
    records, ignored = read(tmp_path)
    assert records[1] == (ALICE, GOOD)
    assert (len(records), ignored) == (9, {flooder: 4})


def test_directory_without_sticky_bit_is_refused(tmp_path):
    tmp_path.chmod(0o777)
    with pytest.raises(UsageError, match="remove each other's records"):
        store.write(tmp_path, GOOD.run, GOOD)
    with pytest.raises(UsageError, match="remove each other's records"):
        read(tmp_path)
    tmp_path.chmod(0o1777)
    assert read(tmp_path) == ([], {})
