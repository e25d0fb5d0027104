"""The errors of a training state."""


class InvalidState(ValueError):
    """A stored state is corrupt, inconsistent or otherwise unusable."""


class StateUnavailable(InvalidState):
    """A part of a stored state cannot be found now. It may be intact, in a keeper that does not answer."""


class Misfit(InvalidState):
    """A stored state is intact, but belongs to another model, optimizer or number of ranks."""
