"""Searches for faults in the path of the training state. A seed draws a script, its hardware and its faults.

    python -m tests.simulations.virtual.search FIRST_SEED COUNT [--story]

It prints each violation (judge.py) with its seed, and exits with 1 if there is one. To see what has happened in such a
run, pass its seed, the count 1 and --story.
"""

from __future__ import annotations

import argparse
import gc
import random
import sys
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_FAILED, EXIT_PERMANENT, EXIT_TRY_AGAIN
from tests.simulations.virtual.faults import Faults, Strike
from tests.simulations.virtual.keep_loop import KeepLoop, Script, keeping

STOPPED = 143
MAX_JOBS = 6
JOB_SECONDS = 2500.0
DEAD_LINK_SECONDS = 70.0, 160.0, 300.0, 600.0
WEIGHTS = {
    "kill rank": 6,
    "kill keeper": 3,
    "kill agent": 2,
    "kill node": 4,
    "kill controller": 2,
    "kill deputy": 1,
    "freeze rank": 1,
    "freeze keeper": 2,
    "freeze node": 1,
    "freeze controller": 1,
    "cut": 3,
    "sick": 1,
    "full-disk": 1,
    "full-quota": 1,
    "no-memory": 1,
    "slurmctld": 1,
    "stop": 4,
    "preempt": 2,
}


class Plan(NamedTuple):
    script: Script
    strikes: list[Strike]
    network_delay: float = 0.0
    flush_seconds: float = 0.0
    copy_seconds: float = 0.0


def draw(seed: int) -> Plan:
    rng = random.Random(seed)
    is_sharded = rng.random() < 0.55
    nodes, ranks_per_node = rng.choice([(2, 1), (2, 1), (2, 1), (3, 1), (3, 1), (1, 2), (2, 2), (1, 1)])
    script = Script(
        is_sharded=is_sharded and nodes * ranks_per_node > 1,
        every_step=rng.random() < (0.6 if is_sharded else 0.15),
        nodes=nodes,
        ranks_per_node=ranks_per_node,
        spares=rng.choice([0, 1, 1]),
        steps=rng.choice([8, 8, 14]),
        step_seconds=rng.choice([0.1, 0.5, 0.5, 2.0]),
        save_every=rng.choice([0, 0, 0, 2, 5]),
        is_gloo=rng.random() < 0.5,
    )

    def strike(anchor: str, most_skips: int) -> Strike:
        (kind,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        host = rng.choice(["", "", f"node{rng.randrange(nodes)}"])
        skips = int(most_skips ** rng.random()) - 1
        return Strike(kind, anchor, skips, host, seconds=rng.choice([0.3, 3.0, 7.0, 15.0, 45.0]))

    update = rng.choice([1, 2, 3, 4, 5, 5, 6, 6, script.steps - 1, script.steps, script.steps])
    strikes = [strike(f"{rng.choice(['begins', 'begins', 'makes', 'has made'])} update {update}", 150)]
    for _ in range(rng.choice([0, 1, 1, 1, 1, 2, 3])):
        later = f"begins update {update + 5}" if update + 5 <= script.steps else "has finished"
        anchor = rng.choice(["", "", "", "restores", "resumes", later])
        strikes.append(strike(anchor, 200))
    delays = rng.choice([0.0, 0.0, 0.02]), rng.choice([0.0, 0.02, 0.3]), rng.choice([0.0, 0.03])
    has_past = script.spares and update >= 5 and rng.random() < 0.3
    past = _draw_past(rng, nodes) if has_past else []
    if nodes > 1 and rng.random() > 0.95:  # rare, because its timeouts take long to simulate
        script = replace(script, collective_timeout=60.0, outage_timeout=240.0)
        strikes[0] = strikes[0]._replace(kind="dead-link", seconds=rng.choice(DEAD_LINK_SECONDS))
    return Plan(script, [*past, *strikes], *delays)


def _draw_past(rng: random.Random, nodes: int) -> list[Strike]:
    """Returns faults after which the run has standby agents as its job steps, and perhaps a new controller."""
    failover = Strike("kill node", "has made update 2", host=f"node{rng.randrange(nodes)}")
    return [failover, *rng.choice([[], [Strike("kill controller", "has made update 3")]])]


def _is_crash_loop(loop: KeepLoop) -> bool:
    """Returns whether three attempts were killed at the same step, as the OOM killer would do it."""
    failures = loop.cluster.events(Kind.RANK_FAILED, signal="SIGKILL")
    attempts = {event.data["attempt"]: event.data["train_step"] for event in failures}
    return 3 in Counter(attempts.values()).values()


def _network_has_never_worked(loop: KeepLoop) -> bool:
    """Returns whether no node has reached another since before the first report. Wrong settings look the same."""
    has_reported = any(event.data.get("train_step") for event in loop.cluster.events(Kind.RANK_FAILED))
    return bool(loop.cluster.events(Kind.NETWORK_TESTED, all_fail=True)) and not has_reported


def run_to_the_end(loop: KeepLoop) -> list[int]:
    """Resubmits the run until it has finished. Returns the exit code of each job."""
    cluster = loop.cluster
    codes = []

    def has_ended() -> bool:
        loop.judge.check()
        return cluster.slurm.state != "RUNNING"

    while True:
        cluster.until(has_ended, within=JOB_SECONDS)
        codes.append(cluster.ended())
        loop.judge.job_ended()
        if codes[-1] == 0:
            return codes
        may_go_on = codes[-1] in (STOPPED, EXIT_TRY_AGAIN) or loop.sick  # another fault may have taken the spare
        may_go_on = may_go_on or (codes[-1] == EXIT_PERMANENT and _is_crash_loop(loop))
        may_go_on = may_go_on or (codes[-1] == EXIT_FAILED and _network_has_never_worked(loop))
        assert may_go_on and len(codes) < MAX_JOBS, f"the jobs end with {codes}"
        cluster.until(lambda: not any(fault.is_active for fault in loop.judge.faults), within=JOB_SECONDS)
        loop.sick.clear()
        cluster.resubmit()


def play(seed: int, plan: Plan) -> KeepLoop:
    with keeping(seed, plan.script) as loop:
        loop.cluster.kernel.trace(str(plan))
        loop.cluster.sockets.delay = plan.network_delay
        loop.hardware.flush_seconds = plan.flush_seconds
        loop.hardware.copy_seconds = plan.copy_seconds
        loop.faults = Faults(loop, plan.strikes)
        run_to_the_end(loop)
        return loop


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--story", action="store_true", help="show the traceback and the story of a violation")
    options = parser.parse_args()
    gc.freeze()  # or each collection visits all of torch
    gc.disable()
    injected: Counter[str] = Counter()
    violations = 0
    for seed in range(options.first, options.first + options.count):
        # A killed process's file objects close their descriptors once more, which the next run may have reused.
        gc.collect()
        plan = draw(seed)
        try:
            injected.update(play(seed, plan).faults.injected)
        except Exception as error:
            if options.story:
                print(plan)
                raise
            violations += 1
            kinds = ", ".join(each.kind for each in plan.strikes)
            print(f"seed {seed} ({kinds}): {error!r}", flush=True)
    print(f"{options.count} runs, {violations} violations, {injected.total()} faults: {dict(injected.most_common())}")
    return int(violations > 0)


if __name__ == "__main__":
    sys.exit(main())
