"""Starts the programs in programs/, and judges their results."""

import json
import sys
from pathlib import Path

NINE_FAULTS = (
    "1:2:forward 0:3:update 2:4:after 0:5:save 0:7:update 0:9:backward 2:10:forward:raise 0:11:backward:term 1:12:eval"
)
OPTIONS = ("--replicas=1", "--restarts-in-place=12")
ALL_RECIPES_SECONDS = 550
"""One run trains several recipes, each with and without faults, and can take longer than the common deadline."""


def command(program, python=sys.executable, /, **recipes):
    return [python, str(Path(__file__).with_name("programs") / f"with_{program}.py"), json.dumps(recipes)]


def records(folder, kind):
    rows = map(json.loads, (folder / "log.jsonl").read_text().splitlines())
    return [row for row in rows if row["kind"] == kind]


def results(folder):
    return {row["rank"]: (row["weights"], row["other"]) for row in records(folder, "result")}


def repeated_updates(folder):
    """Returns the steps whose update was made in more than one attempt."""
    attempts = {}
    for row in records(folder / "protected", "update"):
        attempts.setdefault(row["step"], set()).add(row["attempt"])
    return sorted(step for step in attempts if len(attempts[step]) > 1)


def added_waits(folder, step, attempt=None):
    """Returns how many more times than without slurm-ft rank 0 waits for the GPU between two updates."""

    def waits(variant):
        rows = [row for row in records(folder / variant, "update") if row["rank"] == 0]
        if attempt and variant == "protected":
            rows = [row for row in rows if row["attempt"] == attempt]
        before, after = ([row for row in rows if row["step"] == each][-1] for each in (step - 1, step))
        assert before["attempt"] == after["attempt"]
        return after["waits"] - before["waits"]

    return waits("protected") - waits("plain")


def assert_identical(folder, faults):
    """Checks that every fault happened, and that each rank ended exactly as without faults and without slurm-ft."""
    assert len(list(folder.glob("protected/fault-*"))) == len(faults.split()), folder.name
    assert results(folder / "protected") == results(folder / "plain") != {}, folder.name


def assert_no_loss(folder, faults):
    assert_identical(folder, faults)
    updates = records(folder / "protected", "update")
    for step in repeated_updates(folder):
        # A rank that dies just after its update may be the only one that has made it.
        first = min(row["attempt"] for row in updates if row["step"] == step)
        (rank,) = {row["rank"] for row in updates if (row["step"], row["attempt"]) == (step, first)}
        assert {f"{rank}:{step}:after", f"{rank}:{step}:save"} & set(faults.split()), (folder.name, step)
