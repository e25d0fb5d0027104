"""A tiny regression task, whose validation loss is lowest after the third epoch."""

import hashlib

import probe
import torch

BATCH_SIZE = 2
EPOCH_STEPS = 4
OVERFITTING = [90, 50, 30, 60, 70, 80]
"""Added to the validation loss of each epoch. With a patience of two, training stops after the fifth."""


class UpdateCounter(torch.nn.Module):
    """Its count is in `state_dict()`, but is neither a parameter nor a buffer."""

    count = 0

    def advance(self):
        self.count += 1

    def get_extra_state(self):
        return torch.tensor(self.count)

    def set_extra_state(self, state):
        self.count = int(state)


class Net(torch.nn.Module):
    def __init__(self, dropout, loss):
        super().__init__()
        self.loss = getattr(torch.nn.functional, loss)
        self.body = torch.nn.Linear(8, 16)
        self.dropout = torch.nn.Dropout(dropout)
        self.head = torch.nn.Linear(16, 1)

    def forward(self, x, labels, ids):
        prediction = self.head(self.dropout(self.body(x).tanh())).squeeze(-1)
        loss = self.loss(prediction, labels)
        if self.training:
            probe.trains_on(ids.tolist())
            return {"loss": loss}
        probe.reaches("evaluation")
        epoch = max(probe.completed_steps() - 1, 0) // EPOCH_STEPS
        return {"loss": loss + OVERFITTING[min(epoch, len(OVERFITTING) - 1)]}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows, shard=0, shards=1):
        self.rows = list(rows)[shard::shards]

    def __iter__(self):
        return iter(self.rows)


def rows(count, seed):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return [{"x": x, "labels": x.sum().sin(), "ids": 1000 * seed + number} for number, x in enumerate(inputs)]


def weights(model):
    """Returns the whole state dict. With FSDP, this is a collective."""
    state = model.state_dict()
    return {name: tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for name, tensor in state.items()}


def digest(state):
    return hashlib.sha256(b"".join(state[name].numpy().tobytes() for name in sorted(state))).hexdigest()[:16]
