"""The result of `Kept.restore`. It must stay in this module, because programs have pickled it under this path."""

from __future__ import annotations

from typing import NamedTuple


class Restored(NamedTuple):
    """The result of `Kept.restore`.

    Attributes:
        source: `live`, `snapshot` (from this node or another), `jit` (a just-in-time checkpoint), or `none` if
            nothing was restored.
        step: The number of completed training steps.
        pending: Whether the state was committed with `pending=True`, so that its sync step is still to be run.
        why: Why no better state was available, or "".
    """

    source: str
    step: int
    pending: bool = False
    why: str = ""
