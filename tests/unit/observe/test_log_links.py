"""Following a wrapper script's log while its launcher renumbers the ranks."""

import io

from slurm_ft.observe.logs import LogTarget, follow
from slurm_ft.run_folder.paths import RunPaths


def test_renumbered_log_is_printed_once(tmp_path):
    paths = RunPaths(tmp_path)
    out = io.BytesIO()
    one = paths.rank_log(0, 1, 1)
    two = paths.rank_log(0, 1, 2)
    node = one.with_name("node_1.log")
    node.parent.mkdir(parents=True)
    node.write_text("wrapper\n")
    one.symlink_to(node.name)
    changes = [
        lambda: (one.unlink(), one.write_text("one\n")),
        lambda: (two.symlink_to(node.name), node.write_text("wrapper\ntwo\n")),
    ]
    follow(paths, LogTarget(), out, lambda: not changes, wait=lambda _: changes.pop(0)())
    assert out.getvalue() == b"0/1 | wrapper\n0/1 | one\n0/2 | two\n"
