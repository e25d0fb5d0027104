"""The lines of the run's job log that `slurm-ft join` prints."""

from slurm_ft.core.events import Kind
from slurm_ft.join.event_copy import copying_events
from tests.support.histories import write_run
from tests.support.joined_world import JoinedWorld


def test_a_job_prints_only_what_concerns_it_while_it_is_in_the_run(tmp_path):
    world = JoinedWorld(vacant=2)
    paths = write_run(tmp_path / "run", world.recorded)
    files = set(paths.root.rglob("*"))
    known = len(world.recorded)
    world.offer("4712", "extra0")
    world.offer("4713", "other0")
    world.heal(2)
    world.heal(3)
    world.train(1)
    world.take(Kind.PROGRESS, 0, attempt=1, step=2)
    world.fail(0, "the head's rank has failed")
    world.leave("4712", 2)
    world.stop()

    said = []
    with copying_events(paths, "stay-4712", said.append), paths.events.open("a") as log:
        log.writelines(event.to_line() for event in world.recorded[known:])
    assert [" ".join(line.split()[1:]) for line in said if "slurm-ft" not in line] == [  # without the advice
        "job 4712 has joined with extra0",
        "replica 2 starting on extra0 in job 4712",
        "replica 2 training resumed from a peer (sync step 1)",
        "replica 0 training step 2",
        "job 4712 leaves: its time limit is near",
        "replica 2 released extra0; absent until it gets other nodes",
        "job 4712 has left",
    ]
    assert set(paths.root.rglob("*")) == files
