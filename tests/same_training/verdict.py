"""Compares a disturbed run with the undisturbed one."""

import re
from collections import Counter

from tests.same_training.project import GUARD_MESSAGE

MISMATCH = r"cannot continue the training: .*(differs? from|has changed)"


def updates(outcome):
    return [row for row in outcome.records if row["kind"] == "update"]


def place(update):
    return update["training"], update["rank"], update["step"]


def repeated_updates(outcome):
    counts = Counter(place(update) for update in updates(outcome) if update["rank"] == 0)
    return counts.total() - len(counts)


def trained_again(scenario, outcome):
    """Returns the trainings that made an update after all their ranks had finished."""
    finished = set()
    names = set()
    for row in outcome.records:
        if row["kind"] == "finished":
            finished.add((row["training"], row["rank"]))
        elif row["kind"] == "update" and all((row["training"], rank) in finished for rank in range(scenario.ranks)):
            names.add(row["training"])
    return sorted(names)


def has_advanced(outcome):
    """Returns whether the run got further than the fault. It may then have replaced its older checkpoints."""
    fault = next(number for number, row in enumerate(outcome.records) if row["kind"] == "fault")
    before = {place(row) for row in outcome.records[:fault] if row["kind"] == "update"}
    return any(place(update) not in before for update in updates(outcome))


def causes(scenario):
    """Returns a pattern for each reason that this scenario gives a restart to stop."""
    patterns = {
        re.escape(scenario.config_file): scenario.edited_config,
        r"No such file or directory: .*best-": scenario.front == "keep" and scenario.directory != "fixed",
        GUARD_MESSAGE: scenario.guard,
        MISMATCH: scenario.unseeded,
        "another training": scenario.shared_directory,
    }
    return [pattern for pattern, applies in patterns.items() if applies]


def problems(scenario, expected, actual):
    """Returns one line for each way in which `actual` is neither the undisturbed outcome nor a harmless stop."""
    found = []
    examples = {place(update): update["examples"] for update in updates(expected)}
    if wrong := [update for update in updates(actual) if update["examples"] != examples.get(place(update))]:
        first = wrong[0]
        found.append(
            f"{len(wrong)} updates trained other examples, first (training, rank, step) {place(first)}: "
            f"{first['examples']} instead of {examples.get(place(first))}"
        )
    if names := trained_again(scenario, actual):
        found.append(f"a finished training was trained again: {', '.join(names)}")
    for path, contents in actual.results.items():
        if contents != expected.results.get(path):
            found.append(f"{path} is {contents} instead of {expected.results.get(path)}")
    if scenario.scope == "none" and repeated_updates(actual):
        found.append("updates were repeated without a fault")
    found += problems_of_stop(scenario, actual) if actual.code else problems_of_success(expected, actual)
    return found


def problems_of_success(expected, actual):
    if skipped := set(map(place, updates(expected))) - set(map(place, updates(actual))):
        yield f"{len(skipped)} updates were never made, first (training, rank, step) {min(skipped)}"
    for path in expected.results.keys() - actual.results.keys():
        yield f"{path} is missing"
    for directory in sorted(expected.logs.keys() | actual.logs.keys()):
        wanted = Counter(expected.logs.get(directory, []))
        logged = Counter(actual.logs.get(directory, []))
        if logged != wanted:
            lacking = [step for step, _ in wanted - logged]
            extra = [step for step, _ in logged - wanted]
            yield f"the CSV log in {directory} lacks the steps {lacking}, and has wrong or repeated rows for {extra}"


def problems_of_stop(scenario, actual):
    if scenario.scope == "none":
        yield f"an undisturbed run was stopped, with exit code {actual.code}"
    elif not any(re.search(pattern, actual.output) for pattern in causes(scenario)):
        yield f"the run exited with {actual.code}, and named none of the possible causes {causes(scenario)}"
    destroyed = [path for path in actual.destroyed if "/result-" in path or not has_advanced(actual)]
    if destroyed:
        yield f"the run stopped, but had destroyed {', '.join(destroyed)}"
