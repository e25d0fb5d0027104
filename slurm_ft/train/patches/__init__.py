"""Everything that depends on the internals of Python and of the training libraries.

    registry.py         every patch with its reason
    observer.py         the hooks that several features share, as events
    versions.py         the supported versions
    <package>.py        monkey patches
    *_internals.py      accessors for private attributes
    *_bases.py          base classes that map private methods to public ones
    launchers/          patches of torchrun, accelerate and deepspeed
    titan/              one interface to the supported versions of torchtitan

This package knows nothing of slurm-ft's features: those subscribe to events, or pass callbacks. The bootstrap loads it
before the training script starts, so only `*_bases.py`, `torchtitan_compat.py` and `titan/` import other packages at
module level. The patches that only restarts without replicas need are in train/single_replica/patches/.
"""
