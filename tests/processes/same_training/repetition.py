"""Finds where a run has gone back to an earlier step, and decides how far its scenario allows that."""

from typing import NamedTuple


class Rollback(NamedTuple):
    training: str
    reached: int
    """The last step before it."""
    resumed: int
    earlier: list
    """The records before it."""

    def follows(self, kind):
        return any(row["kind"] == kind for row in self.earlier)


def rollbacks(records):
    reached = {}
    for number, row in enumerate(records):
        if row["kind"] == "update" and row["rank"] == 0:
            name = row["training"]
            if row["step"] <= reached.get(name, 0):
                yield Rollback(name, reached[name], row["step"] - 1, records[:number])
            reached[name] = row["step"]


def has_finished(scenario, rollback):
    ends = [row for row in rollback.earlier if row["kind"] == "finished" and row["training"] == rollback.training]
    return len({row["rank"] for row in ends}) == scenario.ranks


def may_start_over(scenario, rollback):
    """Returns whether slurm-ft need not have any state that it knows to be this training's."""
    is_rerun = rollback.follows("rerun")
    if scenario.scope == "none" and not is_rerun:
        return False
    if scenario.is_indistinguishable or (is_rerun and scenario.rerun == "edited"):
        return True
    if not has_finished(scenario, rollback):
        return False
    has_lost_its_copy = any(
        row["kind"] == "finished" and row["training"] > rollback.training  # the names sort in the order of the loop
        for row in rollback.earlier
    )
    faulty = scenario.trainings[scenario.training]
    precedes_result = not is_rerun and (scenario.phase, faulty, scenario.rank) == ("after", rollback.training, 0)
    return has_lost_its_copy or (scenario.is_unnamed and not precedes_result)


def saves_at_fault(scenario):
    """Returns whether the state of the last update outlasts the fault."""
    if scenario.callback != "none":  # these resume exactly only at some steps
        return False
    if scenario.fsdp:  # a stop takes a snapshot, if the ranks reach the end of a step
        return scenario.fault == "stop" and not scenario.stop_finds_rank_held
    is_stop = scenario.scope == "job" and scenario.fault != "kill"
    has_survivor = scenario.ranks > 1 and (is_stop or scenario.scope == "rank")
    framework_saves = is_stop and scenario.front != "keep" and not scenario.stop_finds_rank_held
    return has_survivor or framework_saves


def loses_at_most_one_update(scenario):
    """Only `every_step` promises that. By default, the interval of snapshots depends on the machine's load."""
    loses_keepers = scenario.scope == "job" and scenario.fault == "kill"
    return scenario.every_step and not loses_keepers and not scenario.other_ranks


def own_checkpoint(scenario, reached):
    """Returns the step of the script's last checkpoint that is certainly complete, usable and found."""
    is_usable = scenario.save_steps and not scenario.only_model and scenario.callback == "none"
    # A loop looks only in this attempt's directory, and last_save() may not have learned of the latest ones.
    is_found = scenario.front != "keep" or (scenario.resumes and scenario.directory == "fixed")
    return (reached - 1) // scenario.save_steps * scenario.save_steps if is_usable and is_found else 0


def is_overwritten_by_rerun(scenario, rollback):
    """Returns whether the rerun has repeated another training from its start, in the same directory."""
    others = (each for each in rollbacks(rollback.earlier) if each.training != rollback.training)
    return scenario.shared_directory and any(each.follows("rerun") and each.resumed == 0 for each in others)


def earliest_step(scenario, rollback):
    """Returns the earliest step from which this training may resume."""
    is_rerun = rollback.follows("rerun")
    if may_start_over(scenario, rollback):
        return 0
    if is_rerun and is_overwritten_by_rerun(scenario, rollback):
        return 0
    if is_rerun:  # a run that succeeds deletes slurm-ft's own copies, and has completed its last checkpoint
        return own_checkpoint(scenario, rollback.reached + 1)
    if scenario.scope == "none" or has_finished(scenario, rollback) or saves_at_fault(scenario):
        return rollback.reached
    if loses_at_most_one_update(scenario):
        return rollback.reached - 1
    return own_checkpoint(scenario, rollback.reached)
