"""Compares a disturbed run with the undisturbed one."""

import re
from collections import Counter

from tests.processes.same_training import repetition
from tests.processes.same_training.outcome import last_seeds, trainings, updates
from tests.processes.same_training.project import GUARD_MESSAGE

REFUSED = 93
CANNOT_CONTINUE = "cannot continue the training: .*"
REMEDY = "--force-resume"


def place(update):
    return update["training"], update["rank"], update["step"]


def repeated_updates(outcome):
    counts = Counter(place(update) for update in updates(outcome) if update["rank"] == 0)
    return counts.total() - len(counts)


def harmless_outcome(scenario, actual):
    """Names an outcome without problems. The updates that any fault may cost are not repeated work."""
    if actual.code:
        return "stopped"
    for rollback in repetition.rollbacks(actual.records):
        if repetition.may_start_over(scenario, rollback) or rollback.follows("rerun"):
            return "repeated work"
    return "same"


def since(kind, outcome):
    """Returns the records from the first of this kind on."""
    kinds = [row["kind"] for row in outcome.records]
    return outcome.records[kinds.index(kind) :] if kind in kinds else []


def has_advanced(outcome):
    """Returns whether the run got further than the fault. It may then have replaced its older checkpoints."""
    fault = len(outcome.records) - len(since("rerun", outcome) or since("fault", outcome))
    before = {place(row) for row in outcome.records[:fault] if row["kind"] == "update"}
    return any(place(update) not in before for update in updates(outcome))


def discarded_updates(scenario, actual):
    """Returns the updates that a later start from step 0 with new seeds has replaced, where the seeds may be new."""
    is_edited = scenario.rerun == "edited" and since("rerun", actual)
    # slurm-ft cannot tell a loop that repeats its first training from one that has skipped it and repeats its draws.
    may_skip_draws = scenario.is_indistinguishable or (scenario.several == "loop" and scenario.skips_finished)
    # A first training that is repeated with more epochs leaves the second other draws, as without slurm-ft.
    follows_longer = scenario.several == "loop" and scenario.rerun == "longer" and since("rerun", actual)
    if not (scenario.unseeded and (may_skip_draws or is_edited or follows_longer)):
        return []
    last = last_seeds(actual)
    current = {}
    discarded = []
    for update in updates(actual):
        key = update["training"], update["rank"]
        if update["step"] == 1:
            current[key] = update["seeds"]
        if current.get(key) != last.get(key):
            discarded.append(update)
    return discarded


def abandoned_trials(scenario, actual):
    """Returns the trials of a search that have no result."""
    names = trainings(scenario, actual) if scenario.search else []
    return [name for name in names if not any(path.endswith(f"/result-{name}.json") for path in actual.results)]


def causes(scenario, actual):
    """Returns each reason that this scenario gives the run to stop, as a pattern and whether slurm-ft refuses."""
    if since("rerun", actual):
        return {REMEDY: True} if scenario.rerun == "edited" else {}
    skips_draws = scenario.several == "loop" and scenario.skips_finished and scenario.training == 1
    has_other_draws = scenario.unseeded and skips_draws
    has_checkpoints = scenario.save_steps or scenario.best_model or scenario.fault not in ("kill", "sick")
    trials_share_files = scenario.search and scenario.shared_directory
    may_overwrite = has_checkpoints and (scenario.is_indistinguishable or trials_share_files)
    refusals = {
        CANNOT_CONTINUE + "(has changed|has drawn other random numbers)": has_other_draws,
        CANNOT_CONTINUE + "frozen weights differ": has_other_draws and scenario.has_frozen_weights,
        CANNOT_CONTINUE + "differs from what this training saved": has_other_draws and scenario.tuning == "peft",
        CANNOT_CONTINUE + "would overwrite": may_overwrite,
    }
    loses_best = scenario.front == "keep" and scenario.best_model and scenario.directory != "fixed"
    errors_of_script = {
        r"No such file or directory: .*best-": loses_best,
        GUARD_MESSAGE: scenario.guard,
    }
    return {pattern: pattern in refusals for pattern, applies in (refusals | errors_of_script).items() if applies}


def problems(scenario, expected, actual):
    """Returns one line for each way in which `actual` is neither the undisturbed outcome nor a harmless stop."""
    found = [
        *problems_of_examples(scenario, expected, actual),
        *problems_of_seeds(scenario, actual),
        *problems_of_repetition(scenario, actual),
        *problems_of_resubmissions(scenario, actual),
        *problems_of_results(scenario, expected, actual),
    ]
    found += problems_of_stop(scenario, actual) if actual.code else problems_of_success(scenario, expected, actual)
    return found


def problems_of_results(scenario, expected, actual):
    reseeded = {f"result-{update['training']}.json" for update in discarded_updates(scenario, actual)}
    for path, contents in actual.results.items():
        # An earlier dated directory still has the result that the earlier seeds gave before the fault.
        current = contents[-1:] if path.rpartition("/")[2] in reseeded else contents
        if current != expected.results.get(path):
            yield f"{path} is {contents} instead of {expected.results.get(path)}"


def problems_of_examples(scenario, expected, actual):
    examples = {place(update): update["examples"] for update in updates(expected)}
    discarded = discarded_updates(scenario, actual)
    compared = [update for update in updates(actual) if update not in discarded]
    if wrong := [update for update in compared if update["examples"] != examples.get(place(update))]:
        first = wrong[0]
        yield (
            f"{len(wrong)} updates trained other examples, first (training, rank, step) {place(first)}: "
            f"{first['examples']} instead of {examples.get(place(first))}"
        )


def problems_of_seeds(scenario, actual):
    """The oracle takes the run's random states, so it would not notice that they are not random."""
    if not scenario.unseeded:
        return
    # A restarted process has its earlier seeds, so the first training that its loop reaches has the draws of the first
    # one before. That is no duplicate if their hyperparameters differ.
    skips_to_other_rate = scenario.several == "loop" and scenario.skips_finished and scenario.differ == "lr"
    may_share = scenario.search or skips_to_other_rate
    users = {}
    for (name, rank), seeds in last_seeds(actual).items():
        if not may_share and users.setdefault((rank, seeds), name) != name:
            yield f"{users[rank, seeds]} and {name} started with the same random state in rank {rank}"
    discarded = discarded_updates(scenario, actual)
    starts = {(*place(row), row["seeds"]) for row in updates(actual) if row["step"] == 1 and row not in discarded}
    if len(starts) > len(last_seeds(actual)):
        yield "a training started again with new seeds, although its process was an earlier one"


def problems_of_repetition(scenario, actual):
    for rollback in repetition.rollbacks(actual.records):
        earliest = repetition.earliest_step(scenario, rollback)
        if rollback.resumed < earliest:
            state = "finished" if repetition.has_finished(scenario, rollback) else "interrupted"
            yield (
                f"the {state} training {rollback.training} was trained again from step {rollback.resumed}, "
                f"although step {earliest} was safe"
            )


def problems_of_resubmissions(scenario, actual):
    for code, output in actual.refusals:
        if code != REFUSED or REMEDY not in output:
            yield f"a resubmission neither resumed, nor was refused with {REFUSED} and {REMEDY}: it exited with {code}"
    resized = since("resized", actual)
    earlier = actual.records[: len(actual.records) - len(resized)]
    reached = max((row["step"] for row in earlier if row["kind"] == "update"), default=0)
    for hold in (row for row in resized if row["kind"] == "fault" and reached):
        rollback = repetition.Rollback(hold["training"], reached, hold["step"] - 1, earlier)
        # The held forward pass may be a replay of the last step.
        if hold["step"] < repetition.earliest_step(scenario, rollback):
            yield f"the job on other ranks began with step {hold['step']}, although the run had reached {reached}"


def problems_of_success(scenario, expected, actual):
    abandoned = abandoned_trials(scenario, actual)
    required = {place(update) for update in updates(expected) if update["training"] not in abandoned}
    if skipped := required - set(map(place, updates(actual))):
        yield f"{len(skipped)} updates were never made, first (training, rank, step) {min(skipped)}"
    for path in expected.results.keys() - actual.results.keys():
        if not any(path.endswith(f"/result-{name}.json") for name in abandoned):
            yield f"{path} is missing"
    if scenario.search and len(actual.results) < len(scenario.trainings):
        yield f"the search ended with {len(actual.results)} results"
    for directory in sorted(expected.logs.keys() | actual.logs.keys()):
        yield from problems_of_log(scenario, expected, actual, directory)


def problems_of_log(scenario, expected, actual, directory):
    def is_logged_here(name):
        named = re.search(r"/(first|second|trial-\d+)(/|$)", directory)
        return not named or named[1] == name

    def steps(rows):
        return Counter(row["step"] - offset for row in rows if row["rank"] == 0 and is_logged_here(row["training"]))

    offset = scenario.front == "lightning"  # it logs the number of completed steps
    wanted = Counter(expected.logs.get(directory, []))
    logged = Counter(actual.logs.get(directory, []))
    abandoned = abandoned_trials(scenario, actual)
    lacking = Counter(step for step, _ in (wanted - logged).elements())
    lacking -= steps(row for row in updates(expected) if row["training"] in abandoned)
    surplus = list((logged - wanted).elements())
    wrong = Counter(step for step, loss in surplus if (step, loss) not in wanted)
    repeated = Counter(step for step, loss in surplus if (step, loss) in wanted)
    # A training that starts over gets a new log, and its earlier one stays.
    if scenario.logs == "versioned" or scenario.directory != "fixed":
        wrong -= steps(discarded_updates(scenario, actual))
        for back in repetition.rollbacks(actual.records):
            is_new_start = repetition.may_start_over(scenario, back) or back.follows("rerun")
            if is_new_start and is_logged_here(back.training):
                repeated -= Counter(step + 1 - offset for step in range(back.resumed, back.reached))
    if lacking or wrong or repeated:
        yield (
            f"the CSV log in {directory} lacks the steps {sorted(lacking)}, "
            f"and has wrong or repeated rows for {sorted(wrong + repeated)}"
        )


def problems_of_stop(scenario, actual):
    possible = causes(scenario, actual)
    named = [is_refusal for pattern, is_refusal in possible.items() if re.search(pattern, actual.output)]
    if scenario.scope == "none" and not since("rerun", actual):
        yield f"an undisturbed run was stopped, with exit code {actual.code}"
    elif not named:
        yield f"the run exited with {actual.code}, and named none of the possible causes {list(possible)}"
    elif all(named) and actual.code != REFUSED:
        yield f"the run was refused with exit code {actual.code} instead of {REFUSED}"
    destroyed = [path for path in actual.destroyed if "/result-" in path or not has_advanced(actual)]
    if destroyed:
        yield f"the run stopped, but had destroyed {', '.join(destroyed)}"
