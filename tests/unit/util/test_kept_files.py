"""What happens to a checkpoint that is torn more than once."""

from slurm_ft.util import kept_files


def torn(folder, name):
    (folder / name).mkdir()
    (folder / name / "optimizer.pt").write_bytes(b"PK")
    return folder / name


def test_only_the_copies_of_a_directory_that_is_torn_again_are_deleted(tmp_path):
    other = kept_files.set_torn_aside(torn(tmp_path, "checkpoint-4"))
    first = kept_files.set_torn_aside(torn(tmp_path, "checkpoint-40"))
    assert (first / "optimizer.pt").read_bytes() == b"PK"

    assert kept_files.set_torn_aside(torn(tmp_path, "checkpoint-40")) is None
    assert list(tmp_path.rglob("optimizer.pt")) == [other / "optimizer.pt"]
