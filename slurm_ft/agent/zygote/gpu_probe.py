"""Asks the GPU driver in a forked child, so that the zygote itself does not initialize it.

Like preloader.py, this module needs only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import Any

MASKS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
IDENTITY = ("uuid", "pci_")
"""Properties that name a single GPU, and so differ between ranks."""


class GpuProbe:
    """Looks up facts about the node's GPUs, each only once. torch must be imported by then.

    Args:
        prepare_child: Runs in each child before its question, to give it torch's real functions.
    """

    def __init__(self, prepare_child: Callable[[], None]) -> None:
        self._prepare_child = prepare_child
        self._count_by_masks: dict[tuple[str | None, ...], int] = {}
        self._shared_properties: dict[str, Any] | None = None

    def count(self) -> int:
        """Returns the number of GPUs that the current MASKS leave visible, or -1 if the driver fails."""
        masks = tuple(map(os.environ.get, MASKS))
        if masks not in self._count_by_masks:
            count = self._ask_in_child(sys.modules["torch"]._C._cuda_getDeviceCount)
            self._count_by_masks[masks] = -1 if count is None else int(count)
        return self._count_by_masks[masks]

    def shared_properties(self) -> dict[str, Any]:
        """Returns the properties that are equal in all GPUs of the node. There are none if the driver fails."""
        if self._shared_properties is None:
            self._shared_properties = self._ask_in_child(_read_shared_properties) or {}
        return self._shared_properties

    def _ask_in_child(self, question: Callable[[], Any]) -> Any:
        """Returns the result of `question` in a child process, or None if the driver fails."""
        reader, writer = os.pipe()
        pid = os.fork()
        if not pid:
            try:
                self._prepare_child()
                os.write(writer, json.dumps(question()).encode())
            finally:
                os._exit(0)
        os.close(writer)
        with open(reader, "rb") as pipe:
            answer = pipe.read()
        os.waitpid(pid, 0)
        return json.loads(answer or "null")


def _read_shared_properties() -> dict[str, Any]:
    for name in MASKS:  # the zygote has the mask of the first rank
        os.environ.pop(name, None)
    cuda = sys.modules["torch.cuda"]
    cuda.init()
    first, *others = (cuda.get_device_properties(index) for index in range(cuda.device_count()))
    values = {name: getattr(first, name) for name in dir(first) if not name.startswith(("_", *IDENTITY))}
    return {
        name: value
        for name, value in values.items()
        if isinstance(value, (str, int, float)) and all(getattr(other, name) == value for other in others)
    }
