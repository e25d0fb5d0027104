"""A replica with an outdated state does not train alone while a peer has a newer one."""

import os
import signal

import pytest

from slurm_ft.core.events import Kind

pytest.importorskip("torchft")
pytestmark = pytest.mark.compares

# Replica 1 freezes after three sync steps. Replica 0 trains ten, leaves the quorum, and exports until the test ends.
PROGRAM = """
import os, signal, time
from pathlib import Path
import torch, torchft

replica, attempt = int(os.environ["SLURM_FT_REPLICA"]), int(os.environ["SLURM_FT_ATTEMPT"])
state = {"weight": torch.zeros(1)}
manager = torchft.Manager(
    pg=torchft.ProcessGroupGloo(), state_dict=state.copy, load_state_dict=state.update, use_async_quorum=False,
    min_replica_size=1, replica_id=f"replica_{replica}",
)
together = 0
while (step := manager.current_step()) < 10:
    if (replica, attempt, together) == (1, 1, 3):
        Path("frozen").write_text(str(os.getpid()))
        together += 1
        os.kill(os.getpid(), signal.SIGSTOP)
    manager.start_quorum()
    manager.allreduce(torch.ones(1)).wait()
    if manager.num_participants() < 2 and not Path("frozen").exists():
        manager.reject("waiting for the peer to start")
        time.sleep(0.1)
    together += manager.should_commit()
manager.shutdown(wait=False)
while not Path("finish").exists():
    time.sleep(0.05)
"""


def votes(run, replica):
    return [(event.data["step"], event.data["committed"]) for event in run.events(Kind.COMMIT, replica)]


@pytest.mark.parametrize("fault", [signal.SIGCONT, signal.SIGKILL], ids=["thawed", "restarted"])
def test_no_step_is_committed_again_while_the_peer_exports(run, fault):
    run.program.write_text(PROGRAM)
    run.start("--replicas=2")
    run.wait_until(lambda: (9, True) in votes(run, 0))
    before = len(votes(run, 1))
    os.kill(int((run.folder / "frozen").read_text()), fault)

    run.wait_until(lambda: run.events(Kind.HELD_BACK, 0) or any(committed for _, committed in votes(run, 1)[before:]))
    assert run.finished() == 0
    assert [step for step, committed in votes(run, 1) if committed] == [0, 1, 2]
