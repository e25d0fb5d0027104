"""The errors of a training state."""


class InvalidState(ValueError):
    """A stored state is corrupt, inconsistent or otherwise unusable."""


class Misfit(InvalidState):
    """A stored state is intact, but belongs to another model, optimizer or number of ranks."""
