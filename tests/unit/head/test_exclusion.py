"""Which nodes a run's next job excludes."""

import subprocess

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.head import exclusion
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.hostlist import expand

GPU = "64|1000|gpu:8|"


class Slurm:
    """A pending job of two nodes. `nodes` maps hostlists to their two states and hardware."""

    def __init__(self, nodes, excluded="", required="", reservation=""):
        self.nodes = nodes
        self.excluded = excluded
        self.required = required
        self.reservation = reservation

    def __call__(self, argv, **options):
        out = ""
        if argv[0] == "squeue":
            out = f"2|gpu|{self.excluded}|{self.required}|{'ours' if self.reservation else '(null)'}|(null)\n"
        elif argv[0] == "sinfo":
            out = "".join(f"{host}|{row}\n" for hosts, row in self.nodes.items() for host in expand(hosts))
        elif "reservation" in argv:
            out = f"ReservationName=ours Nodes={self.reservation} NodeCnt=2\n"
        elif "update" in argv:
            self.excluded = argv[-1].removeprefix("ExcNodeList=")
        return subprocess.CompletedProcess(argv, 0, out.encode(), b"")


def lose(folder, slurm, host, hosts=("n1", "n2"), bad_hosts=()):
    """Ends a job that has lost `host`, and returns what the next one excludes."""
    paths = RunPaths(folder / "run")
    paths.create()
    log = EventLog(paths.events)
    started = {"session": host, "replicas": [hosts], "ranks_per_host": 1, "bad_hosts": bad_hosts}
    log.append(Event(1.0, Kind.RUN_STARTED, None, started))
    log.append(Event(2.0, Kind.HOST_REMOVED, None, {"host": host}))
    log.close()
    exclusion.exclude(paths, ["12"], SlurmClient(run=slurm))
    return slurm.excluded


@pytest.mark.parametrize(
    ("third", "job", "expected"),
    [
        (f"allocated|allocated|{GPU}", {}, "n2"),
        (f"idle~|idle+powered_down|{GPU}", {"excluded": "n9"}, "n[2,9]"),
        (f"idle|idle|{GPU}", {"reservation": "n[1-3]"}, "n2"),
        (f"idle|idle|{GPU}", {"reservation": "n[1-2]"}, ""),
        (f"idle|idle|{GPU}", {"excluded": "n3"}, "n3"),
        (f"idle|idle|{GPU}", {"required": "n2"}, ""),
        (f"drained|idle+drain|{GPU}", {}, ""),
        (f"idle*|idle+not_responding|{GPU}", {}, ""),
        (f"degraded|idle+degraded|{GPU}", {}, ""),
        (f"mixed-|mixed+degraded+planned|{GPU}", {}, ""),
        ("idle|idle|64|1000|(null)|", {}, ""),
    ],
)
@pytest.mark.parametrize("lost_state", ["down*|down+not_responding", "allocated|allocated"])
def test_lost_node_is_excluded_if_another_can_take_its_place(tmp_path, lost_state, third, job, expected):
    slurm = Slurm({"n1": f"allocated|allocated|{GPU}", "n2": f"{lost_state}|{GPU}", "n3": third}, **job)
    assert lose(tmp_path, slurm, "n2") == expected


def test_own_exclusion_is_lifted_when_the_job_needs_the_node_but_not_the_users(tmp_path):
    slurm = Slurm({"n[1-4]": f"idle|idle|{GPU}"}, excluded="n4")
    assert lose(tmp_path, slurm, "n2") == "n[2,4]"
    assert lose(tmp_path, slurm, "n3", ("n1", "n3"), bad_hosts=("n2", "n4")) == "n[3-4]"


def test_requeue_and_exclusion_are_one_command():
    """Without `exec`, Slurm kills the head before a second command has started."""
    calls = []

    def run(argv, input=b"", **options):
        calls.append(input)
        return subprocess.CompletedProcess(argv, 0, b"", b"")

    SlurmClient(run=run).requeue_excluding("12_3", {"n1", "n2"}, has_shrunk=False)
    assert b"requeue 12_3\nupdate JobId=12_3 ExcNodeList=n[1-2]\n" in calls
