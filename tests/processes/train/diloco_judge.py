"""Replays the records of recorded_titan.py in plain PyTorch, and compares the weights of every commit.

It must import nothing of slurm-ft, torchft or torchtitan. From the run it takes the initial weights, the fragments, the
batches, the members of each quorum, which quorums committed, and whose AdamW state each heal brought. It computes all
later weights, both optimizers' states, the learning rates and the divisors itself, by these rules:

- A commit averages the work of its members, except those that have been healed and have not trained since.
- A heal gives the shared weights, and an AdamW state that one peer has had since the healed replica's last step.
- A resume gives the shared weights of a commit, and the AdamW state that one replica had then.
- A failed sync step is retried with the same work. After TRIES failures, the fragment's weights and the schedule go
  back to the last commit, and AdamW's state stays.
"""

import copy
import math
from dataclasses import dataclass
from typing import NamedTuple

import plain_llama
import titan_records
import torch
from titan_records import cloned

OUTER_RATE = 0.7
OUTER_MOMENTUM = 0.9
TRIES = 3


class Sync(NamedTuple):
    """What has happened in a committed sync step. The sets hold the numbers of replicas."""

    contributors: set[int]
    healed: set[int]
    retried: set[int]
    """The members whose previous try with the same work had failed."""


class Offer(NamedTuple):
    """What a replica brings to a quorum."""

    weights: dict[str, torch.Tensor]
    is_healed: bool
    is_retry: bool


@dataclass
class AdamWState:
    """The reference's state after one training step of a replica."""

    replica: int
    state: dict
    replaced_at: float = math.inf


class Replica:
    def __init__(self, number, weights):
        self.number = number
        self.weights = {name: tensor.requires_grad_() for name, tensor in cloned(weights).items()}
        self.adamw = plain_llama.adamw(self.weights)
        self.last_state = None
        self.stepped_at = 0
        self.quorum = None
        self.begin_interval(0, {})

    def begin_interval(self, syncs, weights):
        for name, tensor in weights.items():
            self.weights[name].detach().copy_(tensor)
        self.syncs = syncs
        self.local_steps = 0
        self.tries = 0
        self.is_healed = False


class Judge:
    """The reference training.

    Attributes:
        syncs: The committed sync steps.
        dropped: The sync steps whose interval was trained again.
        skipped: The training steps in which a replica has read its batches, and made no update.
    """

    def __init__(self, records, steps, sync_steps):
        initial = records[0]["weights"]
        self.fragments = list(dict.fromkeys(tuple(record["fragment"]) for record in records if "fragment" in record))
        assert sorted(name for fragment in self.fragments for name in fragment) == sorted(initial)
        self.steps = steps
        self.interval = sync_steps // len(self.fragments)
        self.shared = [initial]  # by the number of commits
        self.momentum = {name: torch.zeros_like(tensor) for name, tensor in initial.items()}
        self.replicas = {}
        self.adamw_states = {}  # by the digest of the run's own state
        self.offers = {}
        self.syncs = []
        self.dropped = set()
        self.skipped = set()
        self.largest_difference = 0.0

    def replay(self, record):
        number = record["replica"]
        if record["kind"] == "start":
            self.replicas[number] = Replica(number, self.shared[0])
        elif record["kind"] == "skip":
            replica = self.replicas[number]
            replica.local_steps += 1
            self.skipped.add(replica.syncs * self.interval + replica.local_steps)
        else:
            handlers = {"step": self.train, "quorum": self.enter_quorum, "commit": self.commit, "resume": self.resume}
            handlers[record["kind"]](self.replicas[number], record)

    def fragment_of(self, weights, sync):
        return {name: weights[name] for name in self.fragments[sync % len(self.fragments)]}

    def train(self, replica, record):
        if replica.tries:
            assert replica.tries == TRIES, f"replica {replica.number} dropped its work after {replica.tries} tries"
            self.dropped.add(replica.syncs)
            replica.begin_interval(replica.syncs, self.fragment_of(self.shared[replica.syncs], replica.syncs))
        replica.local_steps += 1
        rate = plain_llama.learning_rate(replica.syncs * self.interval + replica.local_steps, self.steps)
        plain_llama.train_step(replica.weights, replica.adamw, record["batches"], rate)
        if replica.last_state:
            replica.last_state.replaced_at = record["time"]
        replica.stepped_at = record["time"]
        replica.last_state = AdamWState(replica.number, copy.deepcopy(replica.adamw.state_dict()))
        self.adamw_states[record["adamw"]] = replica.last_state

    def enter_quorum(self, replica, record):
        tries = replica.tries + 1
        if record["syncs"] != replica.syncs:
            self.heal(replica, record)
        may_be_short = replica.is_healed or replica.syncs == 0  # a late replica asks for a quorum after one step
        is_whole = replica.local_steps == self.interval
        assert may_be_short or is_whole, f"replica {replica.number} synchronizes after {replica.local_steps} steps"
        replica.tries = tries
        replica.quorum = record
        offer = Offer(cloned(replica.weights), replica.is_healed, is_retry=tries > 1)
        self.offers[record["id"], replica.syncs, replica.number] = offer

    def heal(self, replica, record):
        donor = self.adamw_states.get(record["adamw"])
        assert donor and donor.replica != replica.number, f"replica {replica.number} got no peer's AdamW state"
        assert donor.replaced_at > replica.stepped_at, f"replica {replica.number} got an outdated AdamW state"
        replica.adamw.load_state_dict(copy.deepcopy(donor.state))
        replica.begin_interval(record["syncs"], self.shared[record["syncs"]])
        replica.is_healed = True

    def resume(self, replica, record):
        writer = self.adamw_states.get(record["adamw"])
        assert writer, f"replica {replica.number} resumed with an AdamW state that no replica has had"
        assert record["syncs"] == len(self.syncs), f"replica {replica.number} resumed without the last commits"
        replica.adamw.load_state_dict(copy.deepcopy(writer.state))
        replica.begin_interval(record["syncs"], self.shared[record["syncs"]])

    def commit(self, replica, record):
        sync = replica.syncs
        if sync == len(self.syncs):  # whoever commits it later must get the same result
            self.outer_step(sync, replica.quorum)
        replica.begin_interval(sync + 1, self.fragment_of(self.shared[sync + 1], sync))
        self.compare(record["weights"], replica.weights, f"replica {replica.number} after sync step {sync}")

    def outer_step(self, sync, quorum):
        offers = {member: self.offers[quorum["id"], sync, member] for member in quorum["members"]}
        healed = {member for member, offer in offers.items() if offer.is_healed}
        retried = {member for member, offer in offers.items() if offer.is_retry}
        contributors = offers.keys() - healed
        shared = dict(self.shared[sync])
        for name, before in self.fragment_of(shared, sync).items():
            gradient = sum(before - offers[member].weights[name] for member in contributors) / len(contributors)
            self.momentum[name] = OUTER_MOMENTUM * self.momentum[name] + gradient
            shared[name] = before - OUTER_RATE * (gradient + OUTER_MOMENTUM * self.momentum[name])
        self.shared.append(shared)
        self.syncs.append(Sync(contributors, healed, retried))

    def compare(self, actual, expected, what):
        difference = titan_records.compare(actual, expected, f"{what}, after {self.syncs}")
        self.largest_difference = max(self.largest_difference, difference)

    def compare_final_model(self, folder):
        assert len(self.syncs) * self.interval == self.steps, f"the run ended after {self.syncs}"
        weights = self.shared[-1]
        expected = weights if titan_records.has_fused_weights(folder) else plain_llama.unfused(weights)
        self.compare(titan_records.read_checkpoint(folder, expected), expected, "the final model")


def replay(folder, steps, sync_steps):
    """Raises AssertionError unless each commit in the run folder has the reference's weights. Returns the Judge."""
    torch.set_num_threads(1)
    records = titan_records.read_run(folder)
    result = Judge(records, steps, sync_steps)
    for record in records:
        result.replay(record)
    print(f"largest difference {result.largest_difference:.1e} in {result.syncs}")
    return result


def judge(folder, steps, sync_steps):
    """Like `replay`, for a finished run. Also compares its final model."""
    result = replay(folder, steps, sync_steps)
    result.compare_final_model(folder / "titan" / "final" / f"step-{steps}")
    return result
