"""Replays a per-step run of recorded_titan.py in plain PyTorch, and compares the weights of every update.

It must import nothing of slurm-ft, torchft or torchtitan. From the run it takes the initial weights, the batches that
were read in each try of a step, and which tries committed. An update is one step of AdamW on all batches of its try.
"""

from collections import Counter, defaultdict

import plain_llama
import titan_records
import torch


class Judge:
    """The reference training.

    Attributes:
        weights: The weights after each number of steps.
        contributors: For each step, the replicas whose batches it has trained.
        sequences: For each step, how many sequences it has trained.
    """

    def __init__(self, initial, steps, skipped):
        self.steps = steps
        self.skipped = skipped
        self.parameters = {name: tensor.requires_grad_() for name, tensor in titan_records.cloned(initial).items()}
        self.adamw = plain_llama.adamw(self.parameters)
        self.weights = [initial]
        self.contributors = []
        self.sequences = []
        self.largest_difference = 0.0
        self._reads = defaultdict(list)  # by try
        self._committed = []  # the try of each step
        self._trained = Counter()

    def read(self, record):
        self._reads[record["try_id"]].append(record)

    def update(self, record):
        step = record["step"]
        assert step not in self.skipped, f"step {step} has made an update"
        while len(self.weights) in self.skipped:
            self.weights.append(self.weights[-1])
            self._committed.append(None)
        if step == len(self.weights):
            self._train(step, record["try_id"])
        what = f"replica {record['replica']} after step {step}"
        assert step < len(self.weights), f"{what}: nobody has applied the step before"
        assert record["try_id"] == self._committed[step - 1], f"{what}: another try of this step has committed"
        difference = titan_records.compare(record["weights"], self.weights[step], what)
        self.largest_difference = max(self.largest_difference, difference)

    def _train(self, step, try_id):
        reads = self._reads[try_id]
        batches = [batch for read in reads for batch in read["batches"]]
        self._trained.update(tuple(row) for tokens, *_ in batches for row in tokens.tolist())
        assert max(self._trained.values()) == 1, f"step {step} trains a sequence again"
        plain_llama.train_step(self.parameters, self.adamw, batches, plain_llama.learning_rate(step, self.steps))
        self.weights.append(titan_records.cloned(self.parameters))
        self.contributors.append({read["replica"] for read in reads})
        self.sequences.append(sum(len(tokens) for tokens, *_ in batches))
        self._committed.append(try_id)


def replay(folder, steps, skipped=()):
    """Raises AssertionError unless each update in the run folder has the reference's weights. Returns the Judge."""
    torch.set_num_threads(1)
    records = titan_records.read_run(folder)
    result = Judge(records[0]["weights"], steps, skipped)
    for record in records:
        if record["kind"] == "read":
            result.read(record)
        elif record["kind"] == "update":
            result.update(record)
    print(f"largest difference {result.largest_difference:.1e} in steps of {result.contributors}")
    return result
