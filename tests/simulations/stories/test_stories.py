"""Scripted scenarios for the real Supervisor.

`history` is a sequence of `World` method calls. `effects` lists the expected actions: `launch r.s` launches job step s
of replica r, `start r.a` starts the ranks of attempt a, `clear r.a` stops its remaining ranks, and `end r.s` stops a
job step.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import State
from slurm_ft.observe.ledger import Ledger
from tests.support.world import World

QUICK = Policy(in_place=Budget(1, 600.0), step=Budget(1, 1800.0), backoff=0.0)
MANY = Policy(in_place=Budget(99, 600.0), backoff=0.0)
DIED = "srun exited with code 137: srun: error: node1: task 1: Killed"
SEGV = "rank 0 was killed by SIGSEGV"


@dataclass(frozen=True)
class Story:
    """`ends` is the expected exit code, or None if the run continues. `because` must occur in a status message."""

    history: str
    effects: str
    ends: int | None
    because: str = ""
    replicas: int = 1
    hosts: int = 1
    ranks: int = 1
    policy: Policy = QUICK
    launcher_works: bool = True
    spares: int = 0


STORIES = {
    "all replicas finish": Story(
        replicas=2,
        history="up 0; up 1; done 0; exit 0; done 1; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=0,
        because="2 of 2 replicas finished",
    ),
    "a replica waits for all its agents, and is done when all its ranks are": Story(
        hosts=2,
        ranks=2,
        history="join 0 1; wait 5.0; join 0 0; done 0 3 1 0; wait 1.0; done 0 2; exit 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 30",
        ends=0,
    ),
    "a rank dies, its replica is restarted in place, and commits": Story(
        replicas=2,
        history="up 0; up 1; commit 0; fail 1; commit 0; cleared 1; commit 1; done 0; done 1; exit 0; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; clear 1.1; start 1.2; end 0.1 grace 30; "
                "end 1.1 grace 30",
        ends=0,
    ),
    "two hosts: the ranks start again when both are cleared": Story(
        hosts=2,
        history=f"up 0; fail 0 '{SEGV}' 1; cleared 0 1; wait 0.5; cleared 0 0",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2",
        ends=None,
    ),
    "cascading rank failures count once": Story(
        hosts=2,
        history=f"up 0; fail 0 '{SEGV}' 1; fail 0 'rank 0 exited with code 1' 0; cleared 0; "
                "progress 0; fail 0; cleared 0",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2; clear 0.2; end 0.1 grace 5",
        ends=None,
        because="stopping its job step: rank 0 was killed by SIGKILL",
    ),
    "concurrent launches are limited": Story(
        replicas=4,
        policy=replace(QUICK, launches_at_once=2),
        history="up 1; wait 1.0; exit 0; up 0; up 2",
        effects="launch 0.1; launch 1.1; start 1.1; launch 2.1; launch 0.2; start 0.1; launch 3.1; start 2.1",
        ends=None,
        because="job step launched",
    ),
    "a queued launch has a status message": Story(
        replicas=3,
        policy=replace(QUICK, launches_at_once=2),
        history="wait 1.0",
        effects="launch 0.1; launch 1.1",
        ends=None,
        because="its job step is queued behind 2 other launches",
    ),
    "a killed agent causes a new job step on the same nodes": Story(
        replicas=2,
        history="up 0; up 1; exit 1; up 1; done 1; exit 1; done 0; exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; launch 1.2; start 1.2; end 1.2 grace 30; "
                "end 0.1 grace 30",
        ends=0,
    ),
    "the job step of a lost agent is stopped before the relaunch": Story(
        hosts=2,
        history="up 0; silent 0 1; wait 3.0; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2; start 0.2",
        ends=None,
    ),
    "the agent of a broken replica dies too: one failure, a new step": Story(
        history="up 0; fail 0; silent 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5; launch 0.2; start 0.2",
        ends=None,
    ),
    "agents that do not clear in time are ended with their step": Story(
        history="up 0; fail 0; wait 19.0; wait 2.0; exit 0; up 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5; launch 0.2; start 0.2",
        ends=None,
    ),
    "the same replica is killed twice in a row: in-place restart, then a new job step": Story(
        replicas=2,
        history="up 0; up 1; fail 1; cleared 1; progress 1; fail 1; cleared 1; exit 1; up 1; done 1; done 0; exit 1; "
                "exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; clear 1.1; start 1.2; clear 1.2; end 1.1 grace 5; "
                "launch 1.2; start 1.3; end 1.2 grace 30; end 0.1 grace 30",
        ends=0,
    ),
    "the budget refills after its window": Story(
        history="up 0; fail 0; cleared 0; progress 0; wait 601.0; fail 0; cleared 0",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2; clear 0.2; start 0.3",
        ends=None,
    ),
    "a crash loop exhausts both restart levels": Story(
        history="join 0; fail 0; cleared 0; fail 0; cleared 0; exit 0; join 0; fail 0; cleared 0; exit 0",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2; clear 0.2; end 0.1 grace 5; launch 0.2; start 0.3; "
                "clear 0.3; end 0.2 grace 5",
        ends=93,
        because="crash loop: the program kept failing without making progress",
    ),
    "a failure after progress is not permanent": Story(
        policy=Policy(in_place=Budget(0, 1.0), step=Budget(0, 1.0)),
        history="up 0; fail 0; cleared 0; exit 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5",
        ends=1,
        because="restart budget exhausted",
    ),
    "the backoff grows without progress": Story(
        policy=Policy(in_place=Budget(9, 600.0), backoff=1.0),
        history="join 0; fail 0; cleared 0; fail 0; cleared 0; wait 0.9; restart; wait 0.2; fail 0; cleared 0; "
                "wait 1.9; wait 0.2",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2; clear 0.2; start 0.3; clear 0.3; start 0.4",
        ends=None,
    ),
    "launches back off during a Slurm outage and use no budget or spare": Story(
        policy=Policy(step=Budget(1, 1800.0), backoff=0.0),
        spares=1,
        history="up 0; exit 0; away 0; wait 1.9; wait 0.2; away 0; wait 3.9; wait 0.2; restart; up 0; exit 0",
        effects="launch 0.1; start 0.1; launch 0.2; launch 0.3; launch 0.4; start 0.2",
        ends=1,
        because="restart budget exhausted",
    ),
    "a refused launch right after a Slurm outage is free": Story(
        policy=Policy(step=Budget(1, 1800.0), backoff=0.0),
        history="up 0; exit 0; away 0; wait 2.1; refused 0; wait 4.1; up 0; exit 0",
        effects="launch 0.1; start 0.1; launch 0.2; launch 0.3; launch 0.4; start 0.2",
        ends=1,
    ),
    "a run that has trained waits for a host that refuses its step, until the outage timeout": Story(
        policy=Policy(step=Budget(1, 1800.0), backoff=0.0),
        history="up 0; exit 0; refused 0; wait 901.0",
        because="the missing node did not return",
        effects="launch 0.1; start 0.1; launch 0.2",
        ends=75,
    ),
    "Slurm is down when the run starts": Story(
        history="away 0; wait 2.1; up 0; done 0; exit 0",
        effects="launch 0.1; launch 0.2; start 0.1; end 0.2 grace 30",
        ends=0,
    ),
    "stop while all train": Story(
        replicas=2,
        history="up 0; up 1; stop 143; exit 1; exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=143,
        because="the user requested a stop",
    ),
    "the time limit is near: the run may be requeued": Story(
        history="up 0; stop 75 'the time limit is near'; stop 143 'it got SIGTERM'; exit 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 30",
        ends=75,
    ),
    "a user stop overrides the requeue at the time limit": Story(
        history="up 0; stop 75 'the time limit is near'; stop 143; exit 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 30",
        ends=143,
    ),
    "stop before the agents have reported": Story(
        history="stop 130; exit 0",
        effects="launch 0.1; end 0.1 grace 5",
        ends=130,
    ),
    "stop during a restart in place": Story(
        history="up 0; fail 0; stop 143; exit 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5",
        ends=143,
    ),
    "stop during a job step restart": Story(
        history="up 0; silent 0; stop 143; exit 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5",
        ends=143,
    ),
    "stop during backoff": Story(
        policy=Policy(in_place=Budget(0, 1.0), step=Budget(9, 600.0), backoff=10.0),
        history="join 0; exit 0; join 0; exit 0; wait 1.0; stop 143",
        effects="launch 0.1; start 0.1; launch 0.2; start 0.2",
        ends=143,
    ),
    "a stop comes when the last rank has just ended": Story(
        history="up 0; done 0; stop 143; exit 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 30",
        ends=0,
    ),
    "the peers have finished when a replica dies: it is not started again": Story(
        replicas=2,
        history="up 0; up 1; quorum 0; done 0; exit 0; fail 1; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 5",
        ends=0,
        because="1 of 2 replicas finished",
    ),
    "the peers finish before a restarted replica has rejoined": Story(
        replicas=2,
        history="up 0; up 1; quorum 0; fail 1; cleared 1; done 0; exit 1; exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; clear 1.1; start 1.2; end 0.1 grace 30; "
                "end 1.1 grace 30",
        ends=0,
    ),
    "a replica may finish within finish_grace": Story(
        replicas=2,
        history="up 0; up 1; quorum 0; done 0; exit 0; wait 59.0; done 1; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=0,
        because="2 of 2",
    ),
    "a replica is stopped after finish_grace": Story(
        replicas=2,
        history="up 0; up 1; quorum 0; done 0; exit 0; wait 59.0; wait 1.0; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=0,
        because="1 of 2",
    ),
    "a replica that missed the last sync step is stopped within seconds": Story(
        replicas=2,
        history="up 0; up 1; quorum 0; commit 0 4; commit 1 4; phase 1 train; commit 0 5; done 0; exit 0; wait 9.0; "
                "wait 1.0; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=0,
        because="1 of 2",
    ),
    "a replica that is saving or committed the last sync step is not stopped": Story(
        replicas=3,
        history="up 0; up 1; up 2; quorum 0; commit 0 4; commit 1 4; phase 1 train; phase 2 train; commit 0 5; done 0; "
                "phase 1 checkpoint; exit 0; commit 2 5; wait 500.0; done 1; done 2; exit 1; exit 2",
        effects="launch 0.1; launch 1.1; launch 2.1; start 0.1; start 1.1; start 2.1; end 0.1 grace 30; "
                "end 1.1 grace 30; end 2.1 grace 30",
        ends=0,
        because="3 of 3",
    ),
    "replicas without torchft restart independently": Story(
        replicas=2,
        history="up 0; up 1; done 0; exit 0; wait 100.0; fail 1; cleared 1; done 1; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; clear 1.1; start 1.2; "
                "end 1.1 grace 30",
        ends=0,
    ),
    "no step can be started": Story(
        launcher_works=False,
        history="wait 1.0",
        effects="launch 0.1 fails; launch 0.2 fails",
        ends=97,
        because="no job step could be launched",
    ),
    "the launcher itself fails: no spare is spent on that": Story(
        spares=2,
        launcher_works=False,
        history="wait 1.0; launcher fixed; wait 1.0",
        effects="launch 0.1 fails; launch 0.2 fails",
        ends=97,
    ),
    "the launcher works again after a while": Story(
        launcher_works=False,
        policy=Policy(step=Budget(9, 600.0), backoff=1.0),
        history="wait 1.0; wait 2.0; launcher fixed; wait 3.9; wait 0.1; up 0",
        effects="launch 0.1 fails; launch 0.2 fails; launch 0.3 fails; launch 0.4 fails; launch 0.5; start 0.1",
        ends=None,
    ),
    "the launch times out": Story(
        history="wait 119.0; wait 1.0; exit 0; wait 120.0; exit 0",
        effects="launch 0.1; end 0.1 grace 5; launch 0.2; end 0.2 grace 5",
        ends=97,
    ),
    "srun refuses at once, the second one comes up": Story(
        history="exit 0 'srun exited with code 97: srun: error: Unable to create step'; up 0",
        effects="launch 0.1; launch 0.2; start 0.1",
        ends=None,
    ),
    "a spare replaces a node without heartbeats at once": Story(
        hosts=2,
        spares=1,
        history="up 0; silent 0 1; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2 with spare0; start 0.2",
        ends=None,
    ),
    "a spare replaces the only node of a replica as soon as Slurm reports it as failed": Story(
        replicas=2,
        spares=1,
        history="up 0; up 1; exit 1 'srun exited with code 0: Node failure on node1'; up 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; launch 1.2 with spare0; start 1.2",
        ends=None,
    ),
    "a spare replaces the node that Slurm reports as failed": Story(
        hosts=2,
        spares=1,
        history="up 0; exit 0 'srun exited with code 0: srun: error: Node failure on node1'; up 0",
        effects="launch 0.1; start 0.1; launch 0.2 with spare0; start 0.2",
        ends=None,
    ),
    "without a spare the replica waits for its failed node": Story(
        replicas=2,
        hosts=2,
        history="up 0; up 1; exit 0 'srun exited with code 0: srun: error: Node failure on node1'; exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; launch 0.2",
        ends=None,
        because="waits for node1",
    ),
    "a spare replaces a node on which the job step died twice": Story(
        hosts=2,
        spares=2,
        policy=Policy(step=Budget(2, 1800.0), backoff=0.0),
        history=f"up 0; exit 0 '{DIED}'; up 0; fail 0 'rank 0 lost its peer'; exit 0 '{DIED}'; up 0",
        effects="launch 0.1; start 0.1; launch 0.2; start 0.2; clear 0.2; launch 0.3 with spare0; start 0.3",
        ends=None,
    ),
    "a step that died on a host long ago costs no spare": Story(
        hosts=2,
        spares=2,
        policy=Policy(step=Budget(2, 1800.0), backoff=0.0),
        history=f"up 0; exit 0 '{DIED}'; up 0; wait 1900.0; exit 0 '{DIED}'; up 0",
        effects="launch 0.1; start 0.1; launch 0.2; start 0.2; launch 0.3; start 0.3",
        ends=None,
    ),
    "two lost nodes of one replica each get a spare": Story(
        hosts=2,
        spares=2,
        history="up 0; silent 0 0; silent 0 1; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2 with spare0 with spare1; start 0.2",
        ends=None,
    ),
    "a busy Slurm refuses the first step: the second one comes up, and no spare is taken": Story(
        spares=1,
        history="exit 0 'srun exited with code 97'; up 0",
        effects="launch 0.1; launch 0.2; start 0.1",
        ends=None,
    ),
    "a spare replaces a node after two failed launches": Story(
        spares=1,
        history="exit 0 'srun exited with code 97'; exit 0 'srun exited with code 97'; up 0",
        effects="launch 0.1; launch 0.2; launch 0.3 with spare0; start 0.1",
        ends=None,
    ),
    "stop while an independent replica is unfinished": Story(
        replicas=2,
        history="up 0; up 1; done 0; exit 0; stop 75; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 30; end 1.1 grace 30",
        ends=75,
    ),
    "one spare is not assigned to two replicas": Story(
        replicas=2,
        spares=1,
        history="up 0; up 1; silent 0; silent 1; exit 0; exit 1; up 1; up 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; end 0.1 grace 5; end 1.1 grace 5; "
                "launch 0.2 with spare0; launch 1.2; start 1.2; start 0.2",
        ends=None,
    ),
    "on the spare all budgets are full again": Story(
        spares=1,
        history="up 0; silent 0; exit 0; up 0; fail 0; cleared 0; progress 0; fail 0; cleared 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2 with spare0; start 0.2; clear 0.2; start 0.3; "
                "clear 0.3; end 0.2 grace 5; launch 0.3 with spare0; start 0.4",
        ends=None,
    ),
    "a spare replaces a node that is unhealthy at launch": Story(
        replicas=2,
        spares=1,
        history="unhealthy 0; up 1; exit 0; up 0",
        effects="launch 0.1; launch 1.1; end 0.1 grace 5; start 1.1; launch 0.2 with spare0; start 0.1",
        ends=None,
    ),
    "a spare replaces an unhealthy node whether or not the other agent has connected": Story(
        hosts=2,
        spares=2,
        history="join 0 0; unhealthy 0 1; exit 0; unhealthy 0 0; exit 0; up 0",
        effects="launch 0.1; end 0.1 grace 5; launch 0.2 with spare0; end 0.2 grace 5; "
                "launch 0.3 with spare1 with spare0; start 0.1",
        ends=None,
    ),
    "a node fails its health check before an in-place restart": Story(
        spares=1,
        history="up 0; fail 0; unhealthy 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5; launch 0.2 with spare0; start 0.2",
        ends=None,
    ),
    "an unhealthy node without a spare leaves the run to another job": Story(
        policy=Policy(step=Budget(1, 1800.0), backoff=0.0),
        history="unhealthy 0; exit 0; unhealthy 0; exit 0",
        effects="launch 0.1; end 0.1 grace 5; launch 0.2; end 0.2 grace 5",
        ends=75,
        because="0 of 8 GPUs were found",
    ),
    "a spare that fails its check is not taken; the next one is": Story(
        spares=2,
        history="up 0; spare spare0 unhealthy; silent 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2 with spare1; start 0.2",
        ends=None,
    ),
    "the only spare is unhealthy: the replica is started again where it was": Story(
        spares=1,
        history="up 0; spare spare0 unhealthy; silent 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2; start 0.2",
        ends=None,
    ),
    "a spare that passes its check again is taken": Story(
        spares=1,
        history="up 0; spare spare0 unhealthy; spare spare0 healthy; silent 0; exit 0; up 0",
        effects="launch 0.1; start 0.1; end 0.1 grace 5; launch 0.2 with spare0; start 0.2",
        ends=None,
    ),
    "a program that crashes everywhere takes no spare": Story(
        spares=1,
        policy=Policy(in_place=Budget(0, 1.0), step=Budget(0, 1.0)),
        history="join 0; fail 0; cleared 0; exit 0",
        effects="launch 0.1; start 0.1; clear 0.1; end 0.1 grace 5",
        ends=93,
    ),
    "the run fails if an independent replica fails": Story(
        replicas=2,
        policy=Policy(in_place=Budget(0, 1.0), step=Budget(0, 1.0)),
        history="up 0; up 1; fail 1; cleared 1; exit 1; done 0; exit 0",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; clear 1.1; end 1.1 grace 5; end 0.1 grace 30",
        ends=1,
    ),
    "slow failures without progress exhaust the budget": Story(
        policy=Policy(in_place=Budget(1, 100.0), step=Budget(0, 1.0)),
        history="join 0; wait 200.0; fail 0; cleared 0; wait 200.0; fail 0; cleared 0; exit 0",
        effects="launch 0.1; start 0.1; clear 0.1; start 0.2; clear 0.2; end 0.1 grace 5",
        ends=93,
    ),
    "a refused multi-node launch takes no spare": Story(
        hosts=2,
        spares=1,
        history="exit 0; exit 0",
        effects="launch 0.1; launch 0.2",
        ends=97,
    ),
    "early crashes do not stop a replica after its peer has finished": Story(
        replicas=2,
        policy=MANY,
        history="up 0; join 1; crash 1; crash 1; crash 1; reach 1 9; done 0; exit 0; wait 5.0; done 1; exit 1",
        effects="launch 0.1; launch 1.1; start 0.1; start 1.1; clear 1.1; start 1.2; clear 1.2; start 1.3; clear 1.3; "
                "start 1.4; end 0.1 grace 30; end 1.1 grace 30",
        ends=0,
        because="2 of 2",
    ),
    "a crash loop does not end the run while one replica trains": Story(
        replicas=3,
        policy=MANY,
        history="up 0; up 1; up 2; crash 1 7; crash 2 7; crash 1 7; crash 2 7; crash 1 7; crash 2 7; wait 5.0",
        effects="launch 0.1; launch 1.1; launch 2.1; start 0.1; start 1.1; start 2.1; clear 1.1; start 1.2; clear 2.1; "
                "start 2.2; clear 1.2; start 1.3; clear 2.2; start 2.3; clear 1.3; start 1.4; clear 2.3; start 2.4",
        ends=None,
    ),
    "failures that were overcome do not count toward a crash loop": Story(
        replicas=3,
        policy=replace(MANY, min_replicas=3),
        history="up 0; up 1; up 2; crash 1 7; crash 1 7; crash 1 7; reach 1 8; crash 2 7; crash 2 7; crash 2 7",
        effects="launch 0.1; launch 1.1; launch 2.1; start 0.1; start 1.1; start 2.1; clear 1.1; start 1.2; clear 1.2; "
                "start 1.3; clear 1.3; start 1.4; clear 2.1; start 2.2; clear 2.2; start 2.3; clear 2.3; start 2.4",
        ends=None,
    ),
    "too few replicas are left": Story(
        replicas=3,
        policy=Policy(min_replicas=2, in_place=Budget(0, 1.0), step=Budget(0, 1.0)),
        history="up 0; up 1; up 2; fail 1; cleared 1; exit 1; fail 2; cleared 2; wait 600.0; exit 0; exit 2",
        effects="launch 0.1; launch 1.1; launch 2.1; start 0.1; start 1.1; start 2.1; clear 1.1; end 1.1 grace 5; "
                "clear 2.1; end 2.1 grace 5; end 0.1 grace 30",
        ends=1,
        because="only 1 of 3 replicas are left",
    ),
    "a replica is given up, the others finish": Story(
        replicas=3,
        policy=Policy(min_replicas=2, in_place=Budget(0, 1.0), step=Budget(0, 1.0)),
        history="up 0; up 1; up 2; quorum 0; fail 1; cleared 1; exit 1; done 0; done 2; exit 2; exit 0",
        effects="launch 0.1; launch 1.1; launch 2.1; start 0.1; start 1.1; start 2.1; clear 1.1; end 1.1 grace 5; "
                "end 0.1 grace 30; end 2.1 grace 30",
        ends=0,
        because="2 of 3 replicas finished",
    ),
}  # fmt: skip


def play(story: Story, until: int | None = None, restart_after: int | None = None) -> World:
    """Plays a story, or its first `until` entries. Restarts the controller after `restart_after` entries."""
    world = World(story.replicas, story.hosts, story.ranks, story.policy, story.launcher_works, story.spares)
    for number, line in enumerate(story.history.split("; ")[:until], 1):
        name, *args = shlex.split(line)
        getattr(world, name)(*map(_argument, args))
        if number == restart_after:
            world.restart()
    return world


def _argument(text: str) -> int | float | str:
    if text.isdigit():
        return int(text)
    return float(text) if text.replace(".", "").isdigit() else text


@pytest.mark.parametrize("name", STORIES)
def test_the_story(name: str) -> None:
    story = STORIES[name]
    world = play(story)
    assert "; ".join(world.effects) == story.effects
    assert world.code == story.ends
    reasons = [*world.supervisor.reasons.values(), *(str(e.data.get("why")) for e in world.recorded)]
    assert any(story.because in reason for reason in reasons)


@pytest.mark.parametrize("name", STORIES)
def test_story_survives_a_controller_crash_at_any_point(name: str) -> None:
    story = STORIES[name]
    for moment in range(1, len(story.history.split("; ")) + 1):
        world = play(story, restart_after=moment)
        assert ("; ".join(world.effects), world.code) == (story.effects, story.ends), f"it died after {moment} events"


@pytest.mark.parametrize("name", STORIES)
def test_every_story_can_be_stopped_at_any_moment(name: str) -> None:
    story = STORIES[name]
    for moment in range(len(story.history.split("; "))):
        world = play(story, until=moment)
        world.stop()
        world.settle()
        assert world.code in (143, 0, story.ends)
        assert not world.steps and not world.running


# --- The resulting log and state ------------------------------------------------------------------------------------


def test_in_place_restart_logs_its_level_and_attempt() -> None:
    world = play(STORIES["a rank dies, its replica is restarted in place, and commits"])
    starts = [event.data for event in world.recorded if event.kind is Kind.RANKS_STARTED and event.replica == 1]
    assert starts == [{"attempt": 1, "rung": "", "ranks": 1}, {"attempt": 2, "rung": "in place", "ranks": 1}]
    assert [level for _, level in world.replica(1).restarts] == ["in place"]


def test_job_step_restart_is_counted_once() -> None:
    world = play(STORIES["the same replica is killed twice in a row: in-place restart, then a new job step"])
    assert [level for _, level in world.replica(1).restarts] == ["in place", "by step"]
    assert world.replica(1).attempt == 3
    assert world.replica(0).restarts == ()


def test_first_failure_is_preserved() -> None:
    world = play(STORIES["cascading rank failures count once"])
    first = Ledger(world.recorded).incidents.all[0]
    last = world.replica(0).failure
    assert first is not None and last is not None
    assert (first.what, first.rank, last.what) == (SEGV, 1, "rank 0 was killed by SIGKILL")


def test_failure_time_excludes_the_message_delay() -> None:
    world = World()
    world.up(0)
    world.take(Kind.RANK_FAILED, 0, attempt=1, rank=0, what="x", age=2.5)
    failure = world.replica(0).failure
    assert failure is not None and failure.t == world.now - 2.5


def test_requeued_run_continues_numbering() -> None:
    world = World()
    world.supervisor.record(
        Kind.RUN_STARTED, session="next", replicas=[["a"]], ranks_per_host=1, attempts={"0": 4}, steps={"0": 2}
    )
    world.steps.clear()
    world.supervisor.act()
    world.join(0)
    assert world.effects[-2:] == ["launch 0.3", "start 0.5"]
    assert world.replica(0).restarts == ()


def test_backoff_message_has_cause_and_delay() -> None:
    world = World(policy=Policy(in_place=Budget(3, 600.0), backoff=8.0))
    world.join(0)
    for _ in range(2):
        world.fail(0)
        world.cleared(0)
    world.wait(1.0)
    assert (
        world.supervisor.reasons[0]
        == "rank 0 was killed by SIGKILL; restarting in place in 7.0 s (1 of 3 restarts used)"
    )


def test_the_reason_of_a_failed_replica_stays_when_the_run_is_over() -> None:
    world = play(STORIES["a crash loop exhausts both restart levels"])
    assert world.replica(0).state is State.FAILED
    assert world.supervisor.reasons[0] == "rank 0 was killed by SIGKILL; restart budget exhausted after 2 restarts"
