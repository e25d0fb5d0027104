"""The event log of a healthy training, and rank failures to add to it."""

from tests.support.histories import TRACEBACK, History

BUG = {"what": "rank 0 exited with code 1", "code": 1, "signal": None, "traceback": TRACEBACK}
ECC = BUG | {"traceback": "RuntimeError: CUDA error: uncorrectable ECC error encountered"}


def training(replicas=3):
    history = History(replicas)
    for replica in range(replicas):
        history.launch(0.1, replica).ranks(1, replica).progressed(5, replica)
    return history
