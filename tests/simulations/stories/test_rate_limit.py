"""Launching on a cluster whose slurmctld limits each user's requests (`rl_enable`)."""

from slurm_ft.core.events import Kind
from tests.simulations.virtual.cluster import running


def test_launches_stay_within_the_limit():
    with running(1, 24, launch_timeout=10.0) as cluster:
        cluster.slurm.has_rate_limit = True
        for replica in range(24):
            cluster.trains(replica)
        assert cluster.slurm.throttled == 0
        assert len(cluster.events(Kind.STEP_LAUNCHED)) == 24


def test_launch_that_the_users_other_jobs_starve_is_no_failure():
    with running(1, 1, hosts=2, spares=1, launch_timeout=20.0) as cluster:
        cluster.slurm.has_rate_limit = True
        cluster.until(lambda: cluster.paths.session.exists())
        cluster.slurm.tokens = -2.0 * 100  # no request gets through for 100 s
        cluster.trains(0, within=200.0)
        exits = cluster.events(Kind.STEP_EXITED)
        assert exits
        assert all(event.data["unanswered"] and "rl_enable" in event.data["what"] for event in exits)
        assert not cluster.events(Kind.STEP_ENDING) and not cluster.events(Kind.HOST_REPLACED)
        assert cluster.finish() == 0
