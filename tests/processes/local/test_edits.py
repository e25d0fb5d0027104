"""The user edits the checkout while a run trains."""

from tests.processes.local.running import PYTHON

PROGRAM = """
import os, time
from pathlib import Path
Path(f"read-{os.environ['SLURM_FT_ATTEMPT']}-{Path('config.yaml').read_text()}").touch()
while not Path("finish").exists():
    time.sleep(0.02)
"""


def test_restarts_keep_the_config_and_warn_of_an_edited_wrapper(run):
    (run.folder / "train.py").write_text(PROGRAM)
    (run.folder / "config.yaml").write_text("a")
    (run.folder / "train.sh").write_text(f"{PYTHON} train.py\n")
    run.start("--replicas=1", command=("bash", "train.sh"))
    run.wait_until((run.folder / "read-1-a").exists)
    (run.folder / "config.yaml").write_text("b")
    run.inject(0, "kill")
    run.wait_until((run.folder / "read-2-a").exists)
    with open(run.folder / "train.sh", "a") as script:
        script.write("# the next experiment\n")
    run.inject(0, "kill")
    run.wait_until((run.folder / "read-3-a").exists)
    run.finish()
    code, log = run.ended()
    assert code == 0, log
    assert "config.yaml has changed: this restart uses" in log
    assert "train.sh has changed since the first attempt" in log

    assert run.start("--replicas=1", command=("bash", "train.sh")).finished() == 0
    assert list(run.folder.glob("read-*-b"))
