"""The scheduler behind the replayed times in the queue."""

import pytest

from tests.gpus.native.toolchain import ROOT, load_file

replay = load_file(ROOT / "scripts" / "experiments" / "queue_replay", "queue_replay")
DAY = replay.DAY
LOG = replay.Log("test", "", nodes=8, processors_per_node=20, time_limit=30 * DAY, training_sizes=(8,), other_queue=2)


def test_backfill_never_delays_the_first_waiting_job():
    cluster = replay.Cluster(8)
    sizes_and_times = [(4, 10), (7, 10), (2, 11), (1, 99), (1, 99), (2, 10)]
    jobs = [replay.Job(0, nodes, time, time) for nodes, time in sizes_and_times]
    cluster.queue += jobs
    cluster.schedule(0)
    assert list(cluster.started) == [jobs[0], jobs[3], jobs[5]]


def test_a_reservation_counts_all_jobs_that_end_together():
    cluster = replay.Cluster(8)
    cluster.queue += [replay.Job(0, nodes, time, time) for nodes, time in [(3, 10), (3, 10), (5, 10), (2, 99)]]
    cluster.schedule(0)
    assert [job.nodes for job in cluster.queue] == [5]


@pytest.mark.parametrize(("jobs", "days"), [(1, 2 + 7), (8, 2 + 6)])
def test_small_jobs_train_while_half_of_the_cluster_is_taken(jobs, days):
    other = replay.Job(submitted=-DAY, nodes=4, duration=3 * DAY, time_limit=3 * DAY)
    assert replay.days_until_trained(LOG, [other], 0, 8, jobs) == pytest.approx(days + replay.OVERHEAD / DAY)


def test_a_log_gives_whole_nodes_and_leaves_out_the_other_queue():
    text = (
        "; a comment\n1 50 7 65 21 -1 -1 21 600 -1 1 4 4 -1 1 1 -1 -1\n2 60 7 65 1 -1 -1 1 600 -1 1 4 4 -1 2 2 -1 -1\n"
    )
    (job,) = replay.read_jobs(text, LOG)
    assert (job.submitted, job.nodes, job.duration, job.time_limit) == (50, 2, 65, 600)
