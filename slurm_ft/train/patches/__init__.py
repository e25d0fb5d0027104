"""Everything that depends on the internals of torch, torchft, torchtitan, datasets and W&B.

    registry.py         every patch with its reason, and the warnings
    versions.py         the supported versions
    <package>.py        monkey patches
    *_internals.py      accessors for private attributes
    *_bases.py          base classes that map private methods to public ones
    titan/              one interface to the supported versions of torchtitan

This package imports nothing else from slurm-ft: callers pass callbacks. The bootstrap loads it before the training
script starts, so only `*_bases.py`, `torchtitan_compat.py` and `titan/` import other packages at module level.
"""
