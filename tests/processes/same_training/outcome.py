"""Reads what a run has trained and left on disk."""

import csv
import hashlib
import json
import re
import zipfile
from collections import defaultdict
from dataclasses import dataclass, field

DATE = re.compile(r"\d{8}-\d{6}-\d{6}|\d{4}-\d\d-\d\d/\d\d-\d\d-\d\d-\d{6}")
LOG_VERSION = re.compile(r"/version_\d+")


@dataclass
class Outcome:
    records: list
    """The probe's records, in the order in which they were written."""
    results: dict
    """The contents of the result files, by their path without its date."""
    logs: dict
    """The sorted (step, loss) of the CSV logs, by their directory without its date and version."""
    code: int = 0
    output: str = ""
    destroyed: list = field(default_factory=list)
    """The files that were complete at the fault, and whose contents are nowhere now."""
    refusals: list = field(default_factory=list)
    """The exit code and output of each job that slurm-ft has refused, and after which the user went on."""


def updates(outcome):
    return [row for row in outcome.records if row["kind"] == "update"]


def trainings(scenario, outcome):
    """Returns the names of the trainings, with the trials of a search that were killed."""
    if not scenario.search:
        return scenario.trainings
    numbers = [int(row["training"].removeprefix("trial-")) for row in outcome.records if row["kind"] == "start"]
    return [f"trial-{number}" for number in range(1, max(2, *numbers) + 1)]


def last_seeds(outcome):
    """Returns the name of the random states with which each (training, rank) has last started from step 0."""
    return {(row["training"], row["rank"]): row["seeds"] for row in updates(outcome) if row["step"] == 1}


def read_records(path):
    text = path.read_text() if path.exists() else ""
    return [json.loads(line) for line in text.split("\n")[:-1]]  # the last line may be incomplete


def add_record(path, kind):
    with path.open("a") as file:
        print(json.dumps({"kind": kind}), file=file)


def output_files(folder, pattern):
    """Returns each file once, however many symbolic links lead to it."""
    paths = {path.resolve() for path in folder.glob(f"out*/**/{pattern}") if path.is_file()}
    return sorted(path for path in paths if "set-aside" not in path.parts)


def undated(path, folder):
    return DATE.sub("DATE", str(path).removeprefix(f"{folder.resolve()}/"))


def read(folder, records_file):
    records = read_records(records_file)
    results = defaultdict(list)
    for path in output_files(folder, "result-*.json"):
        # A restart with a new dated directory writes the results of finished trainings there again.
        if path.read_text() not in results[undated(path, folder)]:
            results[undated(path, folder)].append(path.read_text())
    logs = defaultdict(list)
    for path in output_files(folder, "metrics*.csv"):
        rows = csv.DictReader(path.read_text().splitlines())
        losses = logs[LOG_VERSION.sub("", undated(path.parent, folder))]
        logged = [(int(row["step"]), row["train_loss"]) for row in rows if row.get("train_loss")]
        is_dated = DATE.search(str(path))  # then each attempt has its own log, with the steps that it repeats
        losses += [row for row in logged if not (is_dated and row in losses)]
        losses.sort()
    return Outcome(records, dict(results), dict(logs))


def digest(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def valuable_files(folder):
    """Returns the digests of the results and of the complete files of checkpoints."""
    digests = {}
    for path in output_files(folder, "*"):
        is_archive = path.suffix in (".pt", ".ckpt") and zipfile.is_zipfile(path)
        if is_archive or path.suffix in (".safetensors", ".distcp") or path.name.startswith("result-"):
            try:
                digests[path] = digest(path)
            except FileNotFoundError:  # another rank is still running
                continue
    return digests


def missing(digests, folder):
    """Returns the files whose contents are gone. A file may have been moved."""
    present = {digest(path) for path in folder.rglob("*") if path.is_file()}
    return [str(path) for path, value in digests.items() if value not in present]
