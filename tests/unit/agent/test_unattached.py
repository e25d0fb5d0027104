"""The cause that the job log gives for a process without the hooks."""

from slurm_ft import env
from slurm_ft.agent import unattached
from slurm_ft.node.rank_command import HOOK_DIR
from slurm_ft.util import procfs


def test_worker_of_mp_spawn_is_named(monkeypatch):
    argv = ["python", "-c", "from multiprocessing.spawn import spawn_main", "--multiprocessing-fork"]
    monkeypatch.setattr(procfs, "descendants", lambda pid: [])
    monkeypatch.setattr(procfs, "argv", lambda pid: argv)
    monkeypatch.setattr(procfs, "thread_names", lambda pid: ["pt_gloo_runloop"])
    monkeypatch.setattr(procfs, "environ", lambda pid: {env.ATTACH: "0", "PYTHONPATH": HOOK_DIR, "RANK": "0"})
    (process,) = unattached.unattached_processes(1, connected=())
    assert process.trains and "mp.spawn" in process.cause
