"""The plugin that forks the zygotes of tests from processes that have imported torch."""

import importlib
import os
import signal
import sysconfig
from pathlib import Path

import pytest

from tests.support.plugins.tiers import TESTS
from tests.support.processes import lives
from tests.support.waiting import wait_until

RANK = """
import os, sys, time
import torch
print(os.getpid(), "_warm_server" in sys.modules, os.environ["COLOR"], torch.rand(1).item(), flush=True)
time.sleep(600)
"""


@pytest.mark.skipif(
    not Path(sysconfig.get_path("purelib"), "warm_start.pth").exists(), reason="scripts/test installs warm_start.pth"
)
def test_warm_ranks_have_their_own_variables_and_seeds_and_die_with_their_agent(run):
    run.program.write_text(RANK)
    run.environment["COLOR"] = "red"
    run.start("--replicas=2", "--restarts-by-step=0")
    logs = [run.paths.rank_log(replica, 1, 0) for replica in (0, 1)]
    run.wait_until(lambda: all(log.exists() and log.read_text().endswith("\n") for log in logs))
    first, second = (log.read_text().split()[-4:] for log in logs)
    assert first[1:3] == second[1:3] == ["True", "red"]
    assert first[3] != second[3]
    assert {int(first[0]), int(second[0])} <= {pid for pid, _ in run.ours()}

    os.kill(run.agent(0), signal.SIGKILL)
    wait_until(lambda: not lives(int(first[0])))
    run.head.terminate()
    run.ended()


def test_runs_with_different_hash_seeds_share_a_template(monkeypatch):
    """Each run has its own seed, and would otherwise import torch again."""
    monkeypatch.syspath_prepend(TESTS / "support" / "plugins" / "warm")
    server = importlib.import_module("tests.support.plugins.warm.server")

    def request(**environment):
        return server.Request({"environment": environment}, [])

    template = server.Template(None, server.TORCH, [], request(PYTHONHASHSEED="1").values([]))
    assert template.fits(server.TORCH, request(PYTHONHASHSEED="2"))
    assert not template.fits(server.TORCH, request(PYTHONHASHSEED="1", EMULATED_GPU="rocm"))
