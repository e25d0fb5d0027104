"""A rank's debug lines depend on SLURM_FT_LOG_LEVEL alone."""

import io
import logging
import sys

import pytest

from slurm_ft import env
from slurm_ft.run_folder.postmortem import tail
from slurm_ft.util.debug_log import debug, suppress_logged


@pytest.mark.parametrize("root_level", [logging.DEBUG, logging.CRITICAL])
@pytest.mark.parametrize("level", ["debug", "DEBUG", "info", "loud", ""])
def test_programs_logging_has_no_say_and_sees_nothing(monkeypatch, capsys, caplog, level, root_level):
    monkeypatch.setenv(env.LOG_LEVEL, level)
    caplog.set_level(root_level)
    with suppress_logged("a copy is lost", OSError):
        raise TimeoutError("late")
    line = "slurm-ft: debug: a copy is lost: TimeoutError('late')\n"
    assert capsys.readouterr() == ("", line if level.lower() == "debug" else "")
    assert not caplog.records


def test_other_errors_propagate():
    with pytest.raises(KeyError), suppress_logged("a copy is lost", OSError):
        raise KeyError


def test_closed_log_does_not_fail_the_rank(monkeypatch):
    monkeypatch.setenv(env.LOG_LEVEL, "debug")
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    sys.stderr.close()
    debug("lost")


def test_a_debug_line_is_no_evidence_of_a_failure(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(env.LOG_LEVEL, "debug")
    debug("skipped a keeper: Connection reset by peer")
    (tmp_path / "log").write_text("step 1\n" + capsys.readouterr().err)
    assert tail(tmp_path / "log") == "step 1"
