"""torch's DTensor. A torch without it gets no protection of the state, but a script with `keep` must still run."""

__all__ = ["DTensor"]

try:
    from torch.distributed.tensor import DTensor
except ImportError:
    DTensor = type("DTensor", (), {})
