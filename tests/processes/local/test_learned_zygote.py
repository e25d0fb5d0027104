"""Restarts behind wrappers and launchers are forked from zygotes that have the first attempt's imports."""

import json
import os
import signal
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.support.processes import lives

pytestmark = [
    pytest.mark.cold,
    pytest.mark.skipif(not all(map(find_spec, ("torch", "pandas", "rich"))), reason="needs the training frameworks"),
]

TRAIN = """
import json, os, random, resource, sys, time
preloaded = [name for name in ("torch", "rich.style", "pandas", "helper") if name in sys.modules]
os.environ["TORCH_SHOW_CPP_STACKTRACES"] = "0"
import helper
from slurm_ft.train import report

def main():
    import rich.style
    helper.torch.manual_seed = lambda seed: None
    import pandas
    record = {
        "preloaded": preloaded,
        "random": [random.random(), helper.torch.rand(1).item()],
        "surroundings": [sys.argv, os.getcwd(), os.environ["WRAPPED"], resource.getrlimit(resource.RLIMIT_NOFILE)],
        "rank": helper.RANK,
        "pid": os.getpid(),
    }
    print("a line of attempt", os.environ["SLURM_FT_ATTEMPT"])
    with open(f"{os.environ['SLURM_FT_ATTEMPT']}-{helper.RANK}.json", "w") as file:
        json.dump(record, file)
    step = 0
    while not os.path.exists("../finish"):
        step += 1
        report(step=step)
        time.sleep(0.05)

from slurm_ft.train.world import seeds
seeds.restores_state()
main()
"""
HELPER = "import os, torch\nRANK = os.environ['RANK']"
STANDBY = ("--ranks-per-node", "2", "--standby", "all")


def listening(pid):
    """Returns how many zygotes of the agent of this rank accept requests."""
    variables = dict(entry.partition("=")[::2] for entry in Path(f"/proc/{pid}/environ").read_text().split("\0"))
    return Path("/proc/net/unix").read_text().count(variables["SLURM_FT_ZYGOTES"])


@pytest.mark.compares
@pytest.mark.parametrize(
    ("line", "options", "zygotes"),
    [
        ("torchrun --nproc-per-node 2 train.py 'a b'", (), 2),
        pytest.param("python train.py 'a b'", STANDBY, 1, marks=pytest.mark.long),
    ],
)
def test_restart_is_forked_and_does_what_the_first_attempt_did(run, line, options, zygotes):
    project = run.folder / "project"
    project.mkdir()
    (project / "train.py").write_text(TRAIN)
    (project / "helper.py").write_text(HELPER)
    run.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    script = f"cd project; ulimit -n 777; export WRAPPED=yes; {line} && touch done"
    run.start("--replicas", "1", *options, command=["bash", "-c", script])

    def records(attempt):
        files = [project / f"{attempt}-{rank}.json" for rank in range(2)]
        run.wait_until(lambda: all(file.exists() and file.read_text() for file in files))
        return [json.loads(file.read_text()) for file in files]

    first = records(1)
    run.wait_until(lambda: listening(first[0]["pid"]) == zygotes, "the zygotes are ready")
    os.kill(first[1]["pid"], signal.SIGKILL)
    second = records(2)
    if options == STANDBY:  # another agent takes over, as on a spare node
        logs = partial(run.paths.root.rglob, "*.log")
        run.wait_until(lambda: sum(log.read_text().count("ready for restarts") for log in logs()) == 2)
        os.kill(run.agent(0), signal.SIGKILL)
    else:
        os.kill(second[1]["pid"], signal.SIGKILL)
    third = records(3)

    for cold, forked in zip(first + first, second + third, strict=True):
        assert (cold["preloaded"], forked["preloaded"]) == ([], ["torch", "rich.style"])  # pandas follows a patch
        for name in ("random", "surroundings", "rank"):
            assert forked[name] == cold[name]
    assert first[0]["random"] != first[1]["random"]
    run.wait_until(lambda: not any(lives(record["pid"]) for record in second))
    assert run.finished() == 0
    assert (project / "done").exists()
    assert "a line of attempt 3" in run.paths.rank_log(0, 3, 1).read_text()
    assert run.events(Kind.RANK_FAILED)[0].data["rank"] == 1
