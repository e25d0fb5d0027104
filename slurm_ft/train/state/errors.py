"""The errors of a training state."""


class InvalidState(ValueError):
    """A stored state is corrupt, inconsistent or otherwise unusable."""
