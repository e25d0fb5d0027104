from slurm_ft.agent.attempt import WorkerLoopWatch
from slurm_ft.core.spec import Policy


def watching(**policy):
    watch = WorkerLoopWatch(Policy(**policy))
    watch.on_packet({"runs": True}, 0.0)
    return watch


def test_a_silent_loop_fails_once():
    assert list(filter(None, map(watching().check, range(30)))) == [13]


def test_a_suspension_of_the_whole_node_is_no_failure():
    watch = watching()
    for now in (1000, 2000, 3000):
        assert not watch.check(now)
        watch.on_packet({"runs": True}, now)


def test_only_a_running_loop_is_watched():
    ended = watching()
    ended.on_packet({"runs": False}, 1.0)
    for watch in (ended, watching(hang_after=0), WorkerLoopWatch(Policy())):
        assert not any(map(watch.check, range(30)))
