"""Searches for a second history or a second final model. A seed draws the replicas, their script and their faults.

    python -m tests.simulations.virtual.replicas.search FIRST_SEED COUNT [--story]

It prints each violation (judge.py) with its seed, and exits with 1 if there is one. It also counts the runs that have
needed each exemption (exemptions.py). To see what has happened in a run, pass its seed, the count 1 and --story.
Seeds from 1,000,000 to 1,999,999 also draw jobs that join and leave (jobs.py, job_judge.py). Those from 2,000,000 to
2,999,999 draw a job array that shares the run (arrays.py, array_judge.py). Those from 3,000,000 to 3,999,999 draw any
of the three kinds, and roll it back (rollbacks.py).
"""

import argparse
import gc
import random
import sys
import time
from collections import Counter, defaultdict
from dataclasses import replace
from typing import NamedTuple

from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.array_judge import ArrayJudge
from tests.simulations.virtual.replicas.arrays import ENDING, NEW_HEAD, ArrayQueue
from tests.simulations.virtual.replicas.faults import Faults
from tests.simulations.virtual.replicas.job_judge import JobJudge
from tests.simulations.virtual.replicas.jobs import ABRUPT, ANNOUNCED, FAULT, Moment, Queue, Visit
from tests.simulations.virtual.replicas.judge import AWAITED
from tests.simulations.virtual.replicas.loops import LOOPS
from tests.simulations.virtual.replicas.training import FOR_GOOD, OUTAGE_TIMEOUT, Delay, Script, replicating

SEEDS_WITH_JOBS = range(1_000_000, 2_000_000)
SEEDS_WITH_ARRAYS = range(2_000_000, 3_000_000)
SEEDS_WITH_ROLLBACKS = range(3_000_000, 4_000_000)
MAX_ARRAY_NODES = 8
HANG_PERIOD = 7
LINK_PERIOD = 17
HEALTHY_PERIOD = 6
LONGEST_PAUSE = 1200.0
GROUP_TIMEOUT = 600.0  # for which the other ranks of a replica wait in a collective
WEIGHTS = {
    "kill rank": 8,
    "kill peers": 4,
    "kill node": 4,
    "kill controller": 3,
    "kill lighthouse": 1,
    "freeze rank": 3,
    "freeze node": 1,
    "freeze controller": 1,
    "cut": 3,
    "link-error": 2,
    "link-silent": 2,
    "all-links-error": 0.5,
    "all-links-silent": 0.5,
    "failed-writes": 1,
    "stop": 2,
}


class Plan(NamedTuple):
    script: Script
    strikes: list[Strike]


def plan_of(seed):
    """Returns the plan of a seed. The search adds `comparing_weights`, and to an odd seed `using_steps`."""
    plan = draw(seed)
    if seed in SEEDS_WITH_JOBS:
        return with_jobs(seed, plan)
    if seed in SEEDS_WITH_ARRAYS:
        return with_array(seed, plan)
    if seed in SEEDS_WITH_ROLLBACKS:
        return with_rollbacks(seed, plan)
    if seed % HANG_PERIOD == 0:
        return with_hangs(seed, plan)
    if seed % LINK_PERIOD == 0:
        return with_silent_link(seed, plan)
    if seed % HEALTHY_PERIOD == 0:
        return without_faults(seed, plan)
    return with_bad_mount(seed, plan)


def comparing_weights(plan):
    """Adds the fingerprints. Their messages change the course of a seed, so a story that replays one must call this."""
    return Plan(replace(plan.script, compares_weights=True), plan.strikes)


def using_steps(plan):
    """Adds the copy of the weights and the early pause of `optimizer.steps`. They change the course of a seed too."""
    return Plan(replace(plan.script, uses_steps=True), plan.strikes)


def draw(seed):
    """Returns the plan of `draw_faults` with any loop, and often with steps that are slow enough for a prefetch."""
    script, strikes = draw_faults(seed)
    rng = random.Random(f"loop {seed}")
    script = replace(
        script,
        loop=rng.choice(["optimizer", *LOOPS]),
        compile_seconds=rng.choice([0.0, 0.0, 2.0]),
        transfer_latency=rng.choice([0.0, 0.02, 0.15]),
    )
    other = random.Random(f"ending {seed}")
    script = replace(script, peers_write=other.random() < 0.4, has_short_join=other.random() < 0.6)
    if script.has_intervals:
        script = replace(script, fragments=rng.choice([1, 1, 2]), delay=rng.choice([0, 0, 1]))
    if rng.random() < 0.4:
        script = replace(script, step_seconds=0.8 if script.has_intervals else 2.2)
    if rng.random() < 0.25:  # the first fault then strikes during the all-reduces
        anchor = f"has the quorum of step {rng.randint(1, script.steps)}"
        strikes = [strikes[0]._replace(anchor=anchor, skips=rng.randrange(12)), *strikes[1:]]
    elif rng.random() < 0.4:  # the faults then strike while a replica joins
        restart = Strike("kill rank", "begins step 2", skips=rng.randrange(20))
        strikes = [restart, strikes[0]._replace(anchor=rng.choice(["resumes", "is being healed"])), *strikes[1:]]
    return Plan(script, [strike._replace(skips=strike.skips * rng.choice([1, 1, 5])) for strike in strikes])


def with_bad_mount(seed, plan):
    """Often gives a writer of ReplicatedOptimizer a mount that hangs or returns errors, at the end or at a stop."""
    rng = random.Random(f"mount {seed}")
    if plan.script.has_own_manager or rng.random() > 0.4:
        return plan
    kind = rng.choice(["hung-mount", "broken-mount"])
    host = f"node{rng.randrange(plan.script.nodes)}"
    strikes = [Strike(kind, "begins step 1", host=host, seconds=rng.choice([30.0, 45.0, FOR_GOOD]))]
    if rng.random() < 0.5:
        strikes.append(Strike("stop", rng.choice(["begins step 3", "writes the final model"])))
    return Plan(plan.script, strikes + plan.strikes[: rng.choice([0, 1, 3])])


def with_hangs(seed, plan):
    """Returns a longer training in which replicas hang or pause, and the plan's faults follow that, if at all."""
    rng = random.Random(f"hangs {seed}")
    steps = rng.choice([10, 20, 40])
    step = rng.randint(6, 9)
    stalled = rng.sample(range(plan.script.replicas), rng.choice([1, 1, 2]) if plan.script.replicas > 2 else 1)
    delays = [
        Delay(replica, step, rng.choice([FOR_GOOD, rng.uniform(6.0, 22.0)]), in_passes=rng.random() < 0.5)
        for replica in stalled
    ]
    script = replace(plan.script, steps=steps, delays=tuple(delays), min_wait=8.0, counts_updates=True)
    script = replace(script, step_seconds=0.13 if script.has_intervals else 0.4)
    first, *others = plan.strikes
    strikes = [first._replace(anchor="is delayed", skips=rng.randrange(300)), *others]
    return Plan(script, strikes[: rng.choice([0, 1, 1, 3])])


def with_silent_link(seed, plan):
    """Returns a training with the default timeouts, whose only fault is a silent link."""
    rng = random.Random(f"link {seed}")
    replicas = max(3, plan.script.replicas)
    script = replace(plan.script, replicas=replicas, min_replicas=rng.randrange(1, replicas), default_timeouts=True)
    script = replace(script, steps=rng.choice([9, 30]), step_seconds=0.8 if script.has_intervals else 2.2, delays=())
    anchor = rng.choice(["begins step 6", "has the quorum of step 6", "votes on step 6"])
    host = f"node{rng.randrange(replicas * script.nodes)}"
    seconds = rng.choice([FOR_GOOD, rng.uniform(50.0, 130.0)])
    return Plan(script, [Strike("link-silent", anchor, rng.randrange(20), host, seconds)])


def without_faults(seed, plan):
    """Returns a training with the default timeouts, in which replicas pause together, evaluate, or save slowly."""
    rng = random.Random(f"healthy {seed}")
    steps = rng.choice([9, 12, 24])
    script = replace(plan.script, steps=steps, default_timeouts=True, is_healthy=True, save_every=0, delays=())
    script = replace(script, counts_updates=True, reports_total=rng.random() < 0.5)
    step = rng.choice([rng.randint(4, steps), steps - 1, steps])
    replicas = range(script.replicas)
    pause = rng.choice([rng.uniform(0.0, 60.0), rng.uniform(280.0, 400.0), rng.uniform(0.0, LONGEST_PAUSE)])
    lag = rng.choice([AWAITED, AWAITED, rng.uniform(AWAITED, 280.0)])
    kind = rng.choice(["shared", "announced", "copy"])
    if kind == "copy":
        return Plan(replace(script, save_every=rng.choice([5, steps - 1]), write_seconds=lag), [])
    if kind == "shared":
        would_fail_without_us = script.nodes > 1 and pause + lag > GROUP_TIMEOUT - 10
        in_passes = rng.random() < 0.3 and step < steps and not would_fail_without_us
        skews = [0.0, lag, *(rng.uniform(0.0, lag) for _ in replicas[2:])]
        rng.shuffle(skews)
        delays = [Delay(each, step, round(pause) + skews[each], in_passes=in_passes) for each in replicas]
    else:
        evaluating = rng.choice([[0], rng.sample(replicas, rng.randint(1, script.replicas))])
        delays = [Delay(each, step, pause * rng.choice([1.0, rng.random()]), "eval") for each in evaluating]
    return Plan(replace(script, delays=tuple(delays)), [])


def with_jobs(seed, plan):
    """Returns a longer training that lacks replicas, with jobs that come and go. A third of these have no fault."""
    rng = random.Random(f"jobs {seed}")
    has_faults = rng.random() < 2 / 3
    replicas = min(plan.script.replicas, 4)
    vacant = rng.randrange(0 if has_faults else 1, replicas)
    script = replace(
        plan.script,
        replicas=replicas,
        vacant=vacant,
        spares=0 if vacant else plan.script.spares,
        min_replicas=rng.choice([1, 1, replicas - vacant]),
        steps=rng.choice([15, 25, 35]),
        step_seconds=0.7 if plan.script.has_intervals else rng.choice([1.5, 2.2]),
        delays=(),
    )
    strikes = [_draw_strike_with_jobs(rng, script) for _ in range(rng.choice([0, 1, 1, 2]) if has_faults else 0)]
    if not vacant:
        strikes.insert(0, Strike("kill node", "begins step 3", host=f"node{rng.randrange(replicas * script.nodes)}"))
    first = _draw_visit(rng, script, has_faults)._replace(arrives=Moment("", rng.uniform(0.0, 8.0)))
    others = [_draw_visit(rng, script, has_faults) for _ in range(rng.choice([0, 1, 1, 2, 3]))]
    if has_faults and rng.random() < 0.5:  # a fault then strikes just before or after a healed replica begins to leave
        step = rng.randint(10, script.steps)
        strikes[0 if vacant else 1 :] = [_draw_strike_with_jobs(rng, script)._replace(anchor=f"begins step {step}")]
        ending = rng.choice([kind for kind in ANNOUNCED if kind != "time-limit"])
        ends = Moment(f"begins step {step - 1}", rng.uniform(0.0, 5.0))
        first = first._replace(nodes=max(first.nodes, script.nodes), ending=ending, ends=ends)
    return Plan(replace(script, visits=(first, *others)), strikes)


def _draw_strike_with_jobs(rng, script):
    """Favors failovers, and the loss of the replicas in the head's job."""
    anchor = rng.choice([f"begins step {rng.randint(5, script.steps)}"] * 3 + ["is being healed"])
    strike = _draw_strike(rng, script, anchor)
    joined_node = f"node{(script.replicas - script.vacant) * script.nodes}"
    favored = [("kill node", "head"), ("kill controller", ""), ("kill peers", joined_node), ("time-limit", "")]
    if rng.random() < 0.5:
        ((kind, host),) = rng.choices(favored, [3, 2, 2, 1])
        return strike._replace(kind=kind, host=host)
    return strike


def _draw_visit(rng, script, has_faults):
    ending = rng.choice(["", *ANNOUNCED, *(ABRUPT if has_faults else ())])
    return Visit(
        nodes=rng.choice([script.nodes] * 3 + [2 * script.nodes, script.nodes + 1, 1]),
        arrives=_draw_moment(rng, script, has_faults),
        ending=ending,
        ends=Moment("", rng.uniform(25.0, 40.0)) if ending == "time-limit" else _draw_moment(rng, script, has_faults),
        reuses_nodes=rng.random() < 0.6,
        returns=rng.random() < 0.5,
        survives_nodes=rng.random() < 0.5,
        seconds=rng.choice([7.0, 15.0, 45.0]),
    )


def _draw_moment(rng, script, has_faults):
    """A failover takes up to 20 s, and a job needs about ten to heal."""
    brief = ["is being healed", "resumes", f"votes on step {rng.randint(script.steps - 6, script.steps)}"]
    brief += ["writes a checkpoint"] * 2 if script.save_every else []
    moments = [Moment(rng.choice(brief), rng.choice([0.0, rng.random()])), Moment("", rng.uniform(0.0, 40.0))]
    return rng.choice(moments + [Moment(FAULT, 20.0 * rng.random() ** 2)] * has_faults)


def with_array(seed, plan):
    """Returns a training that two to four jobs share. Two in five of these have no fault."""
    rng = random.Random(f"array {seed}")
    has_faults = rng.random() < 0.6
    jobs = rng.choice([2, 2, 2, 3, 3, 4])
    nodes = rng.choice([1, 1, 2])
    replicas_per_job = rng.choice([1, 1, 2]) if 2 * jobs * nodes <= MAX_ARRAY_NODES else 1
    script = replace(
        plan.script,
        is_shared=True,
        replicas=jobs * replicas_per_job,
        vacant=jobs * replicas_per_job,
        nodes=nodes,
        spares=0,
        min_replicas=rng.choice([1, 1, replicas_per_job]),
        steps=rng.choice([12, 20, 30]),
        step_seconds=0.7 if plan.script.has_intervals else rng.choice([1.5, 2.2]),
        default_timeouts=not has_faults,  # a vote must outlast the move of the head
        time_limit=rng.choice([None, rng.randint(60, 90)]),
        delays=(),
    )
    spread = rng.choice([0.0, 0.0, 3.0, 40.0, 100.0])
    visits = []
    for index in range(jobs):
        first = _draw_task(rng, script, nodes * replicas_per_job, has_faults)
        second = _draw_task(rng, script, first.nodes, has_faults)
        if index == 0 or rng.random() < 0.7:
            first = first._replace(arrives=Moment("", rng.uniform(0.0, spread) if index else 0.0))
        if index and rng.random() < 0.2:  # Slurm preempts them together
            first = first._replace(ending=visits[0].ending, ends=visits[0].ends)
        visits.append(first._replace(then=second if rng.random() < 0.4 else second._replace(ending="")))
    strikes = [_draw_strike_in_array(rng, script) for _ in range(rng.choice([0, 1, 1, 2]) if has_faults else 0)]
    return Plan(replace(script, visits=tuple(visits)), strikes)


def _draw_task(rng, script, nodes, has_faults):
    endings = ["", "", *(kind for kind in ANNOUNCED if kind != "time-limit"), *(ABRUPT if has_faults else ())]
    arrivals = [Moment("", rng.uniform(0.0, 5.0)), _draw_moment_in_array(rng, script, has_faults)]
    return Visit(
        nodes=nodes,
        arrives=rng.choice(arrivals),
        ending=rng.choice(endings),
        ends=_draw_moment_in_array(rng, script, has_faults),
        reuses_nodes=rng.random() < 0.6,
        survives_nodes=rng.random() < 0.8,
        seconds=rng.choice([7.0, 15.0, 45.0]),
    )


def _draw_moment_in_array(rng, script, has_faults):
    brief = Moment(rng.choice([ENDING, ENDING, NEW_HEAD, "writes a checkpoint"]), 8.0 * rng.random() ** 2)
    step = Moment(f"begins step {rng.randint(3, script.steps)}", rng.uniform(0.0, 2.0))
    return rng.choice([brief, step, _draw_moment(rng, script, has_faults)])


def _draw_strike_in_array(rng, script):
    """Favors the loss of the head. Nodes are not known in advance, so the others strike the node that acts."""
    step = f"begins step {rng.randint(3, script.steps)}"
    anchor = rng.choice([step, step, "is being healed", "writes a checkpoint", ENDING, NEW_HEAD, "has trained"])
    strike = _draw_strike(rng, script, anchor)._replace(host="")
    if rng.random() < 0.4:
        return strike._replace(
            kind=rng.choice(["kill node", "kill job", "cut", "freeze node"]),
            host="head",
            seconds=rng.choice([7.0, 15.0, 45.0]),
        )
    return strike


def with_rollbacks(seed, plan):
    """Returns a training that the user rolls back at any moment, or whose loss rises. Faults gather around that."""
    rng = random.Random(f"rollbacks {seed}")
    script = replace(plan.script, loop="optimizer", fragments=1, delay=0, save_every=rng.choice([2, 3, 5]))
    script = replace(script, steps=rng.choice([9, 12, 20]), step_seconds=rng.choice([0.5, 1.5]))
    plan = Plan(replace(script, rolls_back=True), plan.strikes)
    script, strikes = rng.choice([plan, plan, with_jobs(seed, plan), with_array(seed, plan)])
    if rng.random() < 0.4:
        script = replace(script, steps=max(script.steps, 20), poisoned=rng.randint(6, 12))
        strikes = [strike._replace(anchor=f"begins step {script.poisoned + rng.randint(1, 6)}") for strike in strikes]
        return Plan(script, strikes[:1] + [strike._replace(anchor="") for strike in strikes[1:]])
    moments = [f"begins step {rng.randint(2, script.steps)}", "writes a checkpoint", "is being healed"]
    moments += [f"votes on step {script.steps}", "writes the final model", "has written the final model"]
    request = Strike("rollback", rng.choices(moments, [6, 2, 1, 1, 1, 1])[0], rng.randrange(20))
    if strikes and rng.random() < 0.5:  # it follows the first fault
        strikes = [strikes[0], request._replace(anchor=""), *strikes[1:]]
    else:
        strikes = [request, *(strike._replace(anchor=rng.choice(["", "", "resumes"])) for strike in strikes)]
    if rng.random() < 0.3:
        strikes.append(request._replace(anchor=rng.choice(["", "resumes", request.anchor])))
    return Plan(script, strikes)


def draw_faults(seed):
    """Returns a plan with fast steps, whose faults gather around one of them."""
    rng = random.Random(seed)
    script = _draw_script(rng)
    last = script.steps
    step = rng.choice([rng.randint(1, last), last - 2, last - 1, last, last])
    delays = [_draw_delay(rng, script, step) for _ in range(rng.choice([0, 0, 1, 1, 1, 2]))]
    ending = ["has trained", "writes the final model", "has written the final model"]
    anchors = [f"begins step {step}", f"votes on step {step}"] + (ending if step == last else [])
    strikes = [_draw_strike(rng, script, rng.choice(anchors + ["is delayed"] * len(delays)))]
    if delays and rng.random() < 0.25:  # the delayed replica becomes the only holder
        strikes = [Strike("kill peers", "is delayed")]
    for _ in range(rng.choice([0, 0, 1, 1, 2, 3])):
        strikes.append(_draw_strike(rng, script, rng.choice(["", "", "", "", "resumes", *ending])))
    return Plan(replace(script, delays=tuple(delays)), strikes)


def _draw_script(rng):
    replicas = rng.choice([2, 2, 3, 3, 3, 3, 4, 5])
    return Script(
        replicas=replicas,
        nodes=rng.choice([1, 1, 1, 1, 2]) if replicas < 4 else 1,
        spares=rng.choice([0, 0, 1]),
        min_replicas=rng.choice([1, 1, 1, 1, 2, replicas]),
        steps=rng.choice([4, 9, 9, 12]),
        step_seconds=rng.choice([0.2, 0.2, 0.5]),
        write_seconds=rng.choice([0.05, 0.5, 2.0]),
        save_every=rng.choice([0, 0, 4, 5]),
        loop="torchft" if rng.random() < 0.2 else "optimizer",
        is_gloo=rng.random() < 0.5,
        heals_over_link=rng.random() < 0.5,
        reports_failed_steps=rng.random() < 0.5,
    )


def _draw_delay(rng, script, step):
    phase = rng.choice(["", "eval"])
    seconds = rng.choice([2.0, 7.0, 7.0, 12.0, OUTAGE_TIMEOUT + 15.0 if phase else 5.0])
    return Delay(rng.randrange(script.replicas), rng.choice([step - 1, step - 1, step]), seconds, phase)


def _draw_strike(rng, script, anchor):
    (kind,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
    host = rng.choice(["", "", "head", f"node{rng.randrange(script.replicas * script.nodes)}"])
    seconds = rng.choice([0.3, 3.0, 7.0, 15.0, *([FOR_GOOD] * 3 if "link" in kind else [45.0])])
    return Strike(kind, anchor, skips=int(60 ** rng.random()) - 1, host=host, seconds=seconds)


def play(seed, plan, tells_story=False):
    """Returns the training, with the run's exit `code`."""
    with replicating(seed, plan.script) as training:
        cluster = training.cluster
        training.faults = Faults(training, plan.strikes)
        training.queue = ArrayQueue(training) if plan.script.is_shared else Queue(training)
        job_judge = ArrayJudge(training) if plan.script.is_shared else JobJudge(training)
        while cluster.slurm.state == "RUNNING":
            cluster.wait(1.0)
            training.rollbacks.follow()
            training.judge.check_progress()
            job_judge.check_progress()
        training.code = cluster.ended()
        training.judge.check_end(training.code)
        job_judge.check_end(training.code)
        story = cluster.story() if tells_story else []
    for line in story:
        print(line[:240])
    return training


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--story", action="store_true", help="show what has happened")
    options = parser.parse_args()
    gc.freeze()  # see tests/simulations/virtual/search.py
    gc.disable()
    injected = Counter()
    endings = Counter()
    codes = Counter()
    exempted = defaultdict(list)
    began = time.process_time()
    for seed in range(options.first, options.first + options.count):
        gc.collect()
        plan = comparing_weights(plan_of(seed))
        if seed % 2:
            plan = using_steps(plan)
        if options.story:
            print(plan, flush=True)
        try:
            training = play(seed, plan, options.story)
        except Exception as error:
            if options.story:
                raise
            jobs = (f"job: {visit.ending or 'stays'}" for visit in plan.script.visits)
            kinds = ", ".join([*(each.kind for each in plan.strikes), *jobs])
            print(f"seed {seed} ({plan.script.loop}; {kinds}): {error!r}", flush=True)
            continue
        injected.update(training.faults.injected)
        endings.update(training.queue.endings.get(job, "none") for job in training.queue.started)
        codes[training.code] += 1
        for name in training.judge.exempted:
            exempted[name].append(seed)
        del training  # so that it is collected before the next run
    violations = options.count - codes.total()
    print(f"{options.count} runs in {time.process_time() - began:.0f} CPU seconds, {violations} violations")
    print(f"exit codes: {dict(codes.most_common())}\n{injected.total()} faults: {dict(injected.most_common())}")
    if endings:
        print(f"{endings.total()} jobs, by their endings: {dict(endings.most_common())}")
    for name, seeds in sorted(exempted.items()):
        print(f"exemption {name}: {len(seeds)} runs, such as {seeds[:3]}")
    return int(violations > 0)


if __name__ == "__main__":
    sys.exit(main())
