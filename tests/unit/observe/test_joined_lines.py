"""The job log and `--on-event` while jobs join and leave a run."""

from slurm_ft.controller.services.notify import notice
from slurm_ft.core.events import Kind
from slurm_ft.core.transitions import fold
from slurm_ft.observe.event_lines import EventFormatter
from tests.support.joined_world import JoinedWorld


def messages(world, verbose=False):
    formatter = EventFormatter(verbose)
    lines = [line for event in world.recorded for line in (formatter.line(event) or "").splitlines()]
    return [" ".join(line.split()[1:]) for line in lines]


def joined_and_left():
    world = JoinedWorld()
    world.take(Kind.JOB_REFUSED, job_id="4712", why="it has 2 GPUs", hint="ask for 8")
    world.offer("4713", "extra1")
    world.heal(2)
    world.train(2)
    world.leave("4713", 2)
    world.finish()
    return world


def test_the_job_log_tells_a_stay_in_few_lines():
    lines = [line for line in messages(joined_and_left()) if "slurm-ft" not in line]  # without the advice
    assert lines[:-1] == [
        "run titan in job 4711 started: 2 of 3 replicas on 2 nodes",
        "job 4712 cannot join: it has 2 GPUs; ask for 8",
        "job 4713 has joined with extra1",
        "replica 2 starting on extra1 in job 4713",
        "replica 2 training resumed from a peer (sync step 1)",
        "job 4713 leaves: its time limit is near",
        "replica 2 released extra1; absent until it gets other nodes",
        "job 4713 has left",
    ]
    assert lines[-1].startswith("run ended with exit code 0")


def test_the_pause_is_shown_on_request():
    assert "replica 2 paused after sync step 4, to leave with its job" in messages(joined_and_left(), verbose=True)


def test_a_lost_job_is_not_said_to_have_left():
    world = JoinedWorld()
    world.offer("4713", "extra1")
    world.heal(2)
    world.lose("4713", 2)
    assert [line for line in messages(world) if line.startswith("job")] == [
        "job 4713 has joined with extra1",
        "job 4713 is lost: it has not responded for 15 s",
    ]


def test_a_replica_that_is_still_joining_does_not_report_the_progress_of_the_run():
    world = JoinedWorld()
    world.offer("4713", "extra1")
    world.join(2)
    world.take(Kind.PROGRESS, 2, attempt=1, step=1)
    world.take(Kind.PROGRESS, 0, attempt=1, step=500)
    assert [line for line in messages(world) if "training step" in line] == ["replica 0 training step 500"]


def test_on_event_gets_a_refusal_a_join_and_a_leave():
    events = joined_and_left().recorded
    notices = [notice(event, fold(events[:index])) for index, event in enumerate(events)]
    assert [each for each in notices if each][:-1] == [
        ("job_refused", "job 4712 cannot join: it has 2 GPUs"),
        ("job_joined", "job 4713 has joined with extra1"),
        ("job_left", "job 4713 leaves: its time limit is near"),
    ]
