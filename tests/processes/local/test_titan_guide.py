"""The first example of docs/titan.md, with its commands as they are written."""

import os
import re
import shlex
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.run_records import healed
from tests.processes.local.running import PYTHON, Run, run_command

PAGE = (Path(__file__).parents[3] / "docs" / "titan.md").read_text()
SECTION = PAGE.partition("## A small run on CPUs")[2].partition("\n## ")[0]


@pytest.mark.long
@pytest.mark.compares
def test_the_exported_model_has_learned_its_text_despite_a_kill(run: Run) -> None:
    commands = SECTION.replace("\\\n", "").replace("runs/small", shlex.quote(str(run.paths.root)))
    _install, make_data, train, export, generate = re.findall(r"^    (.+)", commands, re.MULTILINE)
    run.environment |= {"PATH": f"{Path(PYTHON).parent}:{os.environ['PATH']}", "HF_HUB_OFFLINE": "1"}

    def shell(command: str) -> str:
        result = run_command(["sh", "-c", command], env=run.environment, cwd=run.folder)
        assert result.returncode == 0, result.stderr
        return result.stdout

    shell(make_data)
    options, _, titan = train.removeprefix("slurm-ft run").partition(" -- ")
    # With this minimum, the training cannot end before the killed replica is back.
    run.start(*shlex.split(options), "--min-replicas=2", command=shlex.split(titan))
    run.until(Kind.COMMIT, 1)
    run.inject(1, "kill")
    code, stderr = run.ended()
    assert code == 0, stderr
    assert healed(run, 1, attempt=2)

    shell(export)
    assert "This is line" in shell(generate)
