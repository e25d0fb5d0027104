"""Reads what recorded_titan.py has written, and compares weights, for the two judges."""

import math
import warnings

import torch
import torch.distributed.checkpoint as dcp

TOLERANCE = 1e-5


def read_run(folder):
    """Returns the records of a run in their order. All ranks share a clock, so causes precede their effects."""
    records = [record for attempt in (folder / "records").iterdir() for record in read_attempt(attempt)]
    return sorted(records, key=lambda record: record["time"])


def read_attempt(folder):
    """Yields the records of one start of a replica, each merged over its FSDP ranks."""
    ranks = [map(torch.load, sorted(rank.glob("*.pt"))) for rank in sorted(folder.iterdir())]
    for parts in zip(*ranks, strict=False):  # a kill may leave some ranks a record ahead
        record = parts[0] | {"time": max(part["time"] for part in parts)}
        assert all(part["kind"] == record["kind"] for part in parts), f"the ranks in {folder} took different paths"
        if "weights" in record:
            record["weights"] = {
                name: torch.cat([part["weights"][name] for part in parts], dimension)
                for name, dimension in record["sharded_along"].items()
            }
        if "batches" in record:
            record["batches"] = [batch for part in parts for batch in part["batches"]]
        if "adamw" in record:
            record["adamw"] = tuple(part["adamw"] for part in parts)
        yield record


def has_fused_weights(folder):
    """torchtitan 0.3 splits them when it saves."""
    names = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata
    return "layers.0.attention.qkv_linear.wqkv.weight" in names


def read_checkpoint(folder, like):
    """Returns those tensors of a distributed checkpoint that `like` names."""
    stored = {name: torch.full_like(tensor, math.nan) for name, tensor in like.items()}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")
        dcp.load(stored, checkpoint_id=folder, no_dist=True)
    return stored


def cloned(weights):
    return {name: tensor.detach().clone() for name, tensor in weights.items()}


def compare(actual, expected, what):
    """Asserts that the weights agree, and returns their largest difference."""
    largest = 0.0
    for name, tensor in expected.items():
        difference = float((actual[name] - tensor.detach()).abs().max())
        assert difference <= TOLERANCE, f"{what}: {name} is off by {difference:.1e}"
        largest = max(largest, difference)
    return largest
